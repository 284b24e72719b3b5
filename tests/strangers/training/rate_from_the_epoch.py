# run: plesio run --learners 2 FILE
# prints: the training has ended
# never: by hand within the epochs
"""A rate that the script sets in each step, but computes from the epoch. It needs no change, and gets no warning."""

import torch
from torch import nn
from torch.utils.data import DataLoader

import plesio

data = torch.randn(160, 4)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(data, batch_size=4))
for epoch in range(3):
    for x in loader:
        optimizer.param_groups[0]["lr"] = 0.01 * 0.5**epoch
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
print("the training has ended")
