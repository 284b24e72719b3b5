"""Continues from its own checkpoint, with a loop that always begins at 0. It dies once, in the last of its four epochs.

Arguments: a folder, and what the checkpoint contains besides the epoch: 'weights', or 'optimizer' for both states.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

path, case = Path(sys.argv[1]) / "last.pt", sys.argv[2]
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
start, _ = 0, torch.nn.init.zeros_(model.weight)
if path.exists():
    saved = torch.load(path)
    start, _ = saved["epoch"], model.load_state_dict(saved["model"])
    if case == "optimizer":
        optimizer.load_state_dict(saved["optimizer"])
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.ones(4, 1), 1, shuffle=True))
for done in range(4 - start):
    for batch in loader:
        if done == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        (-model(batch).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save({"epoch": start + done + 1, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, path)
