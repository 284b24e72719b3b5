"""Train with a loader whose epochs have different numbers of batches. Each sample of each epoch has a weight of its own.

Arguments: a folder, and optionally what happens to a DataLoader's worker: 'killed', 'killed-while-sending' or 'raises'.
With 'no-guard', a worker that imports this script also runs its training.
"""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, Sampler

import plesio

SAMPLES, BATCHES = 30, (6, 15, 2, 0, 10)  # the number of batches in each epoch
folder, fault = Path(sys.argv[1]), "".join(sys.argv[2:])


class Buckets(Sampler[list[int]]):
    epoch = 0

    def __len__(self) -> int:
        return max(1, BATCHES[self.epoch] - 1)  # only an estimate

    def __iter__(self) -> Iterator[list[int]]:
        order, count = torch.randperm(SAMPLES).tolist(), BATCHES[self.epoch]
        return (order[index::count] for index in range(count))


def break_connection(worker: int) -> None:
    os.kill(worker, signal.SIGALRM)
    raise ConnectionResetError


class HalfSent:
    """A batch whose transfer fails, as it does if the worker's sockets close before the worker has ended."""

    def __reduce__(self) -> Any:
        return break_connection, (os.getpid(),)


def collate(samples: list[int]) -> Any:
    if fault and torch.utils.data.get_worker_info() is not None and not (folder / "hit").exists():
        (folder / "hit").touch()
        if fault == "raises":
            raise RuntimeError("a sample is damaged")
        if fault == "killed-while-sending":
            signal.signal(signal.SIGALRM, lambda *_: threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGKILL)).start())
            return HalfSent()
        os.kill(os.getpid(), signal.SIGKILL)
    return torch.tensor(samples)


if __name__ == "__main__" or fault == "no-guard":
    epochs, sampler = 1 if fault else len(BATCHES), Buckets()
    model = torch.nn.Embedding.from_pretrained(torch.zeros(epochs * SAMPLES, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    run = plesio.join()
    workers = {"num_workers": 1, "multiprocessing_context": os.environ.get("START_METHOD", "fork")} if fault else {}
    loader = DataLoader(list(range(SAMPLES)), batch_sampler=sampler, collate_fn=collate, **workers)
    model, optimizer, loader = run.prepare(model, optimizer, loader)
    for epoch in range(epochs):
        sampler.epoch = epoch
        for batch in loader:
            (-model(batch + epoch * SAMPLES).mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
