"""Accumulate gradients, with one weight for each batch of each epoch. A weight that stays 0 was never trained.

Arguments: the number of batches in a step, and a path. If that file is missing, learner 1 dies once within a group.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

BATCHES, EPOCHS = 25, 3
group, mark = int(sys.argv[1]), Path(sys.argv[2])
model = torch.nn.Embedding.from_pretrained(torch.zeros(EPOCHS * BATCHES, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(list(range(BATCHES)), 1, shuffle=True))
for epoch in range(EPOCHS):
    optimizer.zero_grad()
    for count, batch in enumerate(loader, 1):
        time.sleep(0.01 * run.index)
        (-model(batch + epoch * BATCHES).sum()).backward()
        if run.index == 1 and count == group + 1 and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if count % group == 0:
            optimizer.step()
            optimizer.zero_grad()
