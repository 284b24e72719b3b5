"""Leave each epoch after `len(loader)` batches, as DLRM does. Learner 1 is slow, so only learner 0 reaches the limit."""

import time

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.rand(40, 1), 1, shuffle=True))
batches = len(loader)
for _ in range(4):
    for index, batch in enumerate(loader):
        if index >= batches:
            break
        time.sleep(0.03 * run.index)
        model(batch).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
