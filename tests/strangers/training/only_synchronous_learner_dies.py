# run: plesio run --learners 1 --strategy sync --name r FILE; grep -c "was lost" runs/r/report.html; true
# prints: ...1 fault survived...
# prints: 0
"""The newest versions of a synchronous run die with its only learner. That is one fault, and not the synchronizer's."""

import os
import signal
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.ones(60, 4)))
for step, x in enumerate(loader):
    if step == 30 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
