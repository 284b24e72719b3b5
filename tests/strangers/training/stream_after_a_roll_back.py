# run: python FILE start
# prints: ...SIGKILL to synchronizer
# never: the wait has timed out
# prints: the summary counts the missing records: True
"""The synchronizer dies, so a stream's newest steps are lost. Each record changes its own weight."""

import re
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
        return iter(range(800))


if sys.argv[1:]:
    words = ["--name", "r", "--strategy", "async", "--codec", "none", "--chaos", "kill synchronizer at 50 tokens"]
    with open("output", "w") as output:
        subprocess.run(["plesio", "run", "--learners", "2", *words, __file__], stderr=output)
    print(said := Path("output").read_text())
    missing = int((load_file("runs/r/model.safetensors")["weight"] == 0).sum())
    print("the summary counts the missing records:", missing == sum(map(int, re.findall(r"batches of (\d+) step", said))))
else:
    model = torch.nn.Embedding(800, 1, _weight=torch.zeros(800, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(Records()))
    for record in loader:
        until_s = time.monotonic() + 100
        while record >= 400 and "synchronizer ended" not in Path("output").read_text():
            assert time.monotonic() < until_s, "the wait has timed out"
            time.sleep(0.05)
        model(record).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
