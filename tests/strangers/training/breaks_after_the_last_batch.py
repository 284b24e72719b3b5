# run: plesio run --learners 1 FILE
# prints: the epochs had [12, 12, 12, 12, 12] batches, and each sample was trained [5.0] times
# never: gone back
"""A `break` after the last batch leaves the learner's request for that epoch open."""

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Embedding(48, 1, _weight=torch.zeros(48, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(range(48), 4, shuffle=True))
lengths = []
for _ in range(5):
    for count, samples in enumerate(loader, 1):
        (-model(samples).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if count == len(loader):
            break
    lengths.append(count)
print(f"the epochs had {lengths} batches, and each sample was trained {model.weight.round().unique().tolist()} times")
