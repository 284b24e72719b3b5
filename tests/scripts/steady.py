"""Train on 1,024 units with steps of at least 20 ms, which leaves a test time to interfere.

Steps are ten times slower while the file exists that the optional argument names.
"""

import os
import sys
import time

import torch
from torch import nn

import plesio

torch.set_num_threads(1)
torch.manual_seed(0)
x = torch.randn(2048, 4)
y = x.sum(1, keepdim=True)
model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
run = plesio.join()
learner = run.learner(model, optimizer, evaluate=lambda m: nn.functional.mse_loss(m(x), y).item())
for unit in run.units(2048, 8, epochs=4):
    time.sleep(0.2 if any(map(os.path.exists, sys.argv[1:])) else 0.02)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(x[unit.samples]), y[unit.samples])
    loss.backward()
    optimizer.step()
    learner.step(tokens=len(unit), loss=loss.item())
