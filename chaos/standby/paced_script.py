"""A tiny training that goes as fast as a test wants. The argument names a file with the seconds for a step.

Without the file, the training runs at full speed.
"""

from __future__ import annotations

import contextlib
import sys
import time
from pathlib import Path

import torch

import plesio

SAMPLES, UNIT, EPOCHS = 1200, 4, 4


def step_s(pace: Path) -> float:
    with contextlib.suppress(FileNotFoundError):
        return float(pace.read_text() or 1)
    return 0.0


def main() -> None:
    torch.manual_seed(0)
    x, model = torch.randn(SAMPLES, 8), torch.nn.Linear(8, 1)
    y = x.sum(1, keepdim=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.002)
    run = plesio.join()
    learner = run.learner(model, optimizer, evaluate=lambda net: (net(x) - y).square().mean().item())
    for unit in run.units(SAMPLES, UNIT, epochs=EPOCHS):
        began_s = time.monotonic()
        slower = 10 if unit.epoch == EPOCHS - 1 else 1  # on a busy machine, the data must not end before the test does
        while time.monotonic() - began_s < min(5.0, slower * step_s(Path(sys.argv[1]))):
            time.sleep(0.05)
        optimizer.zero_grad()
        (model(x[unit.samples]) - y[unit.samples]).square().mean().backward()
        optimizer.step()
        learner.step(tokens=len(unit))
    print(f"saves for the run: {run.first}")


if __name__ == "__main__":
    main()
