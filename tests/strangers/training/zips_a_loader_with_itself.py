# run: r="plesio run --learners 2"; $r FILE peek >log 2>&1 && ! grep "two iterators" log && $r FILE zip
# prints: ...the script takes batches from two iterators of one loader...
"""UniMatch takes its batches for CutMix from a second iterator. Another script only looks at a first batch in each step."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

import plesio

model = nn.Linear(4, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.01), DataLoader(torch.randn(64, 4), batch_size=4)
model, optimizer, loader = plesio.join().prepare(model, optimizer, loader)
for _ in range(2):
    for first, second in zip(loader, loader) if sys.argv[1] == "zip" else ((x, next(iter(loader))) for x in loader):  # noqa: B905
        optimizer.zero_grad()
        model(first + second).square().mean().backward()
        optimizer.step()
