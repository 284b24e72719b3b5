# run: plesio run --learners 1 FILE
# prints: ...the script takes 4 optimizer steps on one batch...but as 4 steps without `plesio run`...
"""After FastSpeech 2: each item of the loader holds four batches, and `run.step` ends the training."""

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(320, 4), batch_size=16))
while run.step < 40:
    for group in loader:
        for x in group.split(4):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
