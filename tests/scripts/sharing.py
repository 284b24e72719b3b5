"""Train, and use shared tensors at each step. Each call of the strong one is written to a file before and after it."""

import json
import os
import random
import time
from pathlib import Path

import torch

import plesio

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
learner = run.learner(model, optimizer)
strong, mean = run.shared("register", 0), run.shared("mean", consistency="eventual")
history, dice = Path(f"history-{os.getpid()}").open("a", buffering=1), random.Random(os.getpid())  # noqa: SIM115


def record(name, argument, call):
    print(json.dumps([time.monotonic(), name, argument]), file=history)
    print(json.dumps([result := call(), time.monotonic()]), file=history)
    return result


mean.set(torch.full((3,), 10.0 * (run.index + 1)))
for _ in run.units(int(os.environ.get("UNITS", 600)), 1):
    _, version = record("read", None, lambda: [int(x) for x in strong.read()])
    new = dice.randrange(1 << 40)
    if dice.random() < 0.2:
        record("swap", [None, new], lambda new=new: strong.set(new) or True)
    else:
        record("swap", [version, new], lambda new=new, version=version: strong.compare_and_set(version, new))
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    learner.step()
    time.sleep(0.01)
print("mean", mean.sync().tolist(), sorted(mean.versions), flush=True)
