"""Trains a tiny language model slowly, until the file `stop` exists."""

import time
from pathlib import Path

import torch

import plesio
from tests.serving import tiny

model = tiny.model().train()
run = plesio.join()
model, optimizer = run.prepare(model, torch.optim.Adam(model.parameters(), 1e-3))
while not Path("stop").exists() and not run.finished:
    ids = torch.randint(256, (2, 16))
    model(ids, labels=ids).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
