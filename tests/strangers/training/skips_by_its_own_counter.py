# run: plesio run --learners 2 --strategy sync FILE
# prints: ...the script has skipped the first ... batches of an epoch...remove those lines...
"""From its second epoch on, the script skips five batches. EfficientDet's loop does that in a fast learner."""

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(480, 4), batch_size=8))
for epoch in range(4):
    for i, x in enumerate(loader):
        if epoch and i < 5:
            continue
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
