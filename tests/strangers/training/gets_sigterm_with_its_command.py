# run: plesio run --learners 1 --name r FILE; cat saved.txt
# prints: saved after 1 signal
"""systemd sends SIGTERM to the learner and to its command. The learner's handler must not get the signal a second time."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn

import plesio

signals = []


def save(number: int, frame: object) -> None:
    signals.append(number)
    if len(signals) == 1:
        command = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1]
        os.kill(int(command), signal.SIGTERM)
        time.sleep(3)  # saving takes a while
        Path("saved.txt").write_text(f"saved after {len(signals)} signal\n")
        sys.exit(0)


model = nn.Linear(4, 1)
model, optimizer = plesio.join().prepare(model, torch.optim.SGD(model.parameters(), lr=0.05))
signal.signal(signal.SIGTERM, save)
model(torch.randn(8, 4)).square().mean().backward()
optimizer.step()
signal.raise_signal(signal.SIGTERM)
