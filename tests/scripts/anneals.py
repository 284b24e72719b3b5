"""Halves its learning rate by hand after each epoch, except in a replay. Each batch adds the rate to the weight.

Arguments: a folder, and a case. It dies once. 'no notes': it then acts like a learner on another machine.
'always': it also halves the rate in a replay, and there even twice.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

folder, case = Path(sys.argv[1]), sys.argv[2]
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
torch.nn.init.zeros_(model.weight)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.ones(4, 1), 1, shuffle=True))
if case == "no notes" and (folder / "died").exists():
    del os.environ["PLESIO_LOG"]
for epoch in range(5):
    for batch in loader:
        if epoch == 3 and not (folder / "died").exists():
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        (-model(batch).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
    if not run.replaying or case == "always":
        optimizer.param_groups[0]["lr"] /= 2 + 2 * run.replaying
