# run: python FILE both 127.0.0.1:FREE_PORT
# prints: records in the model: 120 of 120; trained 120 times
# never: another learner's part
# never: the wait has timed out
"""A second machine trains its part of a stream. It fails after the first one has ended, and returns with a new name."""

import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, IterableDataset

import plesio


class Records(IterableDataset):
    def __iter__(self):
        return iter(range(120))


def wait_until(condition):
    until_s = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < until_s, "the wait has timed out"
        time.sleep(0.05)


def train(role):
    model = torch.nn.Embedding(120, 1, _weight=torch.zeros(120, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = plesio.join()
    model, optimizer, loader = run.prepare(model, optimizer, DataLoader(Records()))
    for record in loader:
        assert record % run.learners == run.index
        if record == 41 and role == "fails":
            wait_until(lambda: "the other parts of the data" in Path("output").read_text())
            raise OSError("the data is gone")
        model(record).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if not run.replaying:
            with open("trained", "a") as file:
                print(int(record), file=file)


def start_both(address):
    script = ["--token-file", "token", __file__]
    words = ["--name", "r", "--learners", "1", "--total-learners", "2", "--listen", address, "--codec", "none"]
    with open("output", "w") as output:
        run = subprocess.Popen(["plesio", "run", *words, "--strategy", "async", *script, "own"], stderr=output)
    try:
        wait_until(lambda: "can join" in Path("output").read_text())
        subprocess.run(["plesio", "join", address, *script, "fails"], timeout=100)
        wait_until(lambda: "have no learner" in Path("output").read_text())
        subprocess.run(["plesio", "join", address, *script, "returned"], check=True, timeout=100)
        run.wait(100)
    finally:
        run.send_signal(signal.SIGINT)
        print(Path("output").read_text())
    changed = int(load_file("runs/r/model.safetensors")["weight"].count_nonzero())
    print(f"records in the model: {changed} of 120; trained {len(Path('trained').read_text().split())} times")


start_both(sys.argv[2]) if sys.argv[1] == "both" else train(sys.argv[1])
