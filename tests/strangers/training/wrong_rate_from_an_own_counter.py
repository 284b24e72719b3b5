# run: plesio run --learners 2 FILE
# prints: ...the script sets its learning rate by hand within the epochs, but reads neither...
"""YOLACT's habit: the number of epochs and the schedule follow from a number of steps, which the script counts itself."""

import torch
from torch import nn
from torch.utils.data import DataLoader

import plesio

STEPS, data = 120, torch.randn(160, 4)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(data, batch_size=4))
step = 0
for _ in range(STEPS // (len(data) // 4)):
    for x in loader:
        optimizer.param_groups[0]["lr"] = 0.01 * min(1, (step + 1) / 10) * 0.1 ** (step >= 0.75 * STEPS)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
