"""Train a model with a frozen layer on 600 units. Training is slow while the current folder holds a file `hold`."""

import time
from pathlib import Path

import torch
from torch import nn

import plesio

torch.manual_seed(0)
x = torch.randn(4800, 4)
y = x.sum(1, keepdim=True)
model = nn.Sequential(nn.Linear(4, 16).requires_grad_(False), nn.Linear(16, 1))
optimizer = torch.optim.SGD(model[1].parameters(), lr=3e-2)
run = plesio.join()
learner = run.learner(model, optimizer, evaluate=lambda m: nn.functional.mse_loss(m(x), y).item())
for step, unit in enumerate(run.units(4800, 8, epochs=1)):
    time.sleep(0.02 * step if Path("hold").exists() else 0.0)  # ever slower, so that the data outlasts any test
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(x[unit.samples]), y[unit.samples])
    loss.backward()
    optimizer.step()
    learner.step(tokens=len(unit), loss=loss.item())
