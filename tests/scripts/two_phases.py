"""Train in two phases, and check that the second schedule counts only its own phase, also after a restart.

Arguments: a folder, and when the second scheduler is made: 'before' `run.prepare`, or 'later', when its phase begins.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.optim.lr_scheduler import ConstantLR
from torch.utils.data import DataLoader

import plesio

killed, later = Path(sys.argv[1], "killed"), sys.argv[2] == "later"
model = torch.nn.Linear(1, 1)
first, second = (torch.optim.SGD(model.parameters(), lr=0.1) for _ in range(2))
schedule = None if later else ConstantLR(second)
large, small = (DataLoader(torch.ones(count, 1), 1, shuffle=True) for count in (30, 5))
run = plesio.join()
model, first, second, large, small = run.prepare(model, first, second, large, small)
for _ in range(2):
    for batch in large:
        first.zero_grad()
        (-model(batch).sum()).backward()
        first.step()

optimizer = first if later else second
schedule = schedule or ConstantLR(optimizer)
for epoch in range(4):
    for batch in small:
        if epoch == 2 and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        (-model(batch).sum()).backward()
        optimizer.step()
        schedule.step()
    assert epoch < 2 or abs(schedule.last_epoch - 5 * (epoch + 1)) <= 2, (epoch, schedule.last_epoch)
