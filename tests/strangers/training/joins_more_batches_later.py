# run: plesio run --learners 2 FILE
# prints: ...the run is finished...
# never: has skipped
"""From its second epoch on, the script joins four batches for each step. It skips none."""

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.randn(512, 4), batch_size=8))
cached = []
for size in (1, 4, 4):
    for x in loader:
        cached.append(x)
        if len(cached) >= size:
            model(torch.cat(cached)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            cached = []
