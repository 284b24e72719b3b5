# run: plesio run --learners 2 FILE && cat saved
# prints: saved by learner 1
"""The first learner gets SIGTERM after the training. The second one is past its last call of plesio, and must save."""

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
    wait_for(lambda: run.first)
    if run.first:
        Path("saved").write_text("saved by learner 1\n")
elif not Path("preempted").exists():
    wait_for(Path("trained").exists)
    Path("preempted").touch()
    os.kill(os.getpid(), signal.SIGTERM)
    run.evaluate_on(torch.utils.data.DataLoader(torch.randn(4, 4)), lambda x: 1.0)
