"""Resets its model before each of two stages, as in active learning. Each batch adds the stage's number to the weight.

Arguments: a folder, and the step before which the learner dies once.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

died, steps = Path(sys.argv[1], "died"), 0
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.ones(4, 1), 1, shuffle=True))
for stage in (1, 2):
    model.load_state_dict({"weight": torch.full((1, 1), 100.0)})
    for _ in range(2):
        for batch in loader:
            if steps == int(sys.argv[2]) and not died.exists():
                died.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            (-stage * model(batch).sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
