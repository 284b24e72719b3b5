# run: plesio run --learners 1 FILE
# prints: steps that the buffer has lost: 0
# prints: ...the run is finished...
"""The script updates a buffer after each step, as the LitEma of latent-diffusion does."""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

x = torch.randn(960, 4)
model = nn.Linear(4, 1)
model.register_buffer("updates", torch.tensor(0.0))
optimizer, loader = torch.optim.Adam(model.parameters(), 0.05), DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 8)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
steps = lost = 0
for _ in range(3):
    for inputs, targets in loader:
        lost = max(lost, steps - int(model.updates))
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        time.sleep(0.005)
        optimizer.step()
        model.updates += 1
        steps += 1
print("steps that the buffer has lost:", lost)
