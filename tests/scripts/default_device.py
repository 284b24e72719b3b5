"""Train on the CPU, while torch's default device is one on which any use of a tensor's values fails."""

import torch

import plesio

model, x = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4)), torch.randn(100, 8, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
torch.set_default_device("meta")
run = plesio.join()
model, optimizer = run.prepare(model, optimizer)
best = run.shared("best", x[0, 0], consistency="eventual", merge="max")
best.set(x[1, 0])
assert (best.get() >= x[1, 0]).all()
for batch in x:
    optimizer.zero_grad()
    model(batch + run.index).square().mean().backward()
    optimizer.step()
