# run: plesio run --learners 2 FILE && cat saves
# prints: saved by learner 0
# never: saved by learner 1
"""The first learner gets SIGTERM, but its script still reaches its end. A slower learner must not overwrite its file."""

import os
import signal
import time
from pathlib import Path

import torch

import plesio


def wait_for(condition):
    until_s = time.monotonic() + 60
    while not condition() and time.monotonic() < until_s:
        time.sleep(0.05)


model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=4))
for x in loader:
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

if run.index == 1:
    Path("trained").touch()
    wait_for(lambda: Path("saves").exists() and not Path("/proc", Path("pid").read_text()).exists())
else:
    wait_for(Path("trained").exists)
    Path("pid").write_text(str(os.getpid()))
    os.kill(os.getpid(), signal.SIGTERM)
if run.first:
    with open("saves", "a") as file:
        print(f"saved by learner {run.index}", file=file)
