# run: plesio run --learners 2 FILE
# prints: ...the script has skipped the first ... batches of an epoch...remove those lines...
"""After EfficientDet's loop, whose lines for a resume skip batches in a learner that has taken more than its share."""

import time

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(480, 4), batch_size=8))
step, per_epoch = 0, len(loader)
for _ in range(10):
    for i, x in enumerate(loader):
        if i < step % per_epoch:
            continue
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        time.sleep(0.002 + 0.03 * run.index)
