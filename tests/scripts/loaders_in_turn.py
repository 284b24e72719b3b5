"""Train three tasks in turn, each with a loader of its own. Each sample of each epoch has a weight of its own.

Arguments: a folder, and a kind: 'together' prepares all loaders at once, 'later' prepares each one when its task begins, and
'streams' uses data that can only be read in order. One learner kills itself in the second task.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

import plesio

SAMPLES, EPOCHS, BATCH_SIZES = 24, 2, (3, 4, 2)
folder, kind = Path(sys.argv[1]), sys.argv[2]


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(SAMPLES))


data = Stream() if kind == "streams" else list(range(SAMPLES))
loaders = [DataLoader(data, size, shuffle=kind != "streams") for size in BATCH_SIZES]
model = torch.nn.Embedding.from_pretrained(torch.zeros(len(loaders) * EPOCHS * SAMPLES, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run = plesio.join()
if kind == "later":
    model, optimizer = run.prepare(model, optimizer)
else:
    model, optimizer, *loaders = run.prepare(model, optimizer, *loaders)
    next(iter(loaders[2]))  # a look at the data must cost no batch

for task, loader in enumerate(loaders):
    loader = run.prepare(loader) if kind == "later" else loader
    for epoch in range(EPOCHS):
        first = (task * EPOCHS + epoch) * SAMPLES
        for batch in loader:
            assert (model.weight[:first] > 0).all(), "this epoch began before the earlier ones were trained"
            if (task, epoch) == (1, 1):
                with suppress(FileExistsError):
                    (folder / "killed").touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)
            (-model(batch + first).mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
