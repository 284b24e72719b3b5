# run: plesio run --learners 2 --name r --start-rounds 0 FILE
# prints: ...the run is finished...
# prints: ...96 units of data were merged...
# The script ends by `run.step`, and a learner dies in the last epoch. The other one must not take its batches for trained.
import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
run = plesio.join()
if run.index == 1 and Path("died").exists():
    Path("restarted").touch()
    raise SystemExit
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(48, 4), shuffle=True))
planned = 2 * len(loader)
for epoch in range(2):
    for x in loader:
        if epoch == 1 and run.index == 1:
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        deadline = time.monotonic() + 120
        while epoch == 1 and not Path("restarted").exists():
            assert time.monotonic() < deadline, "learner-1 was not restarted"
            time.sleep(0.05)
        optimizer.zero_grad()
        (model(x) - x.sum()).square().mean().backward()
        optimizer.step()
        time.sleep(0.02)
        if run.step >= planned:
            break
