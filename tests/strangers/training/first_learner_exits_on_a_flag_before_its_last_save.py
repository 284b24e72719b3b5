# run: plesio run --learners 2 FILE && cat saved
# prints: saved by learner 1
"""A handler of SIGTERM sets a flag, and the first learner's last validation exits on it. The second learner must save."""

import os
import signal
import sys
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
run, signals = plesio.join(), []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=4))
for x in loader:
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

if run.index == 1:
    Path("trained").touch()
    wait_for(lambda: run.first)
elif not Path("preempted").exists():
    wait_for(Path("trained").exists)
    Path("preempted").touch()
    os.kill(os.getpid(), signal.SIGTERM)
    wait_for(lambda: signals)
    sys.exit(0)
if run.first:
    Path("saved").write_text(f"saved by learner {run.index}\n")
