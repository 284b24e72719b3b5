"""Trains ten epochs, perhaps with a handler for SIGTERM. At its first start, it gets that signal after three epochs."""

import signal
import sys
import threading
from pathlib import Path
from signal import signal as set_handler

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

how, notes = sys.argv[1], Path(sys.argv[2], "notes")
is_preempted = not notes.exists()


def note(word: str) -> None:
    with notes.open("a") as file:
        print(word, file=file)


def handle(*_: object) -> None:
    note("handled")
    if how.startswith("exits"):
        sys.exit(143 if how == "exits-143" else 0)


if how == "exits-early":
    signal.signal(signal.SIGTERM, handle)
x, model = torch.randn(32, 4), nn.Linear(4, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.05), DataLoader(TensorDataset(x), batch_size=8)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
if how not in ("exits-early", "no-handler"):
    set_handler(signal.SIGTERM, handle)
for epoch in range(10):
    for (inputs,) in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
    if is_preempted and epoch == 2:
        asked = threading.Event()
        request_exit = run._engine.request_exit
        run._engine.request_exit = lambda: (request_exit(), asked.set())  # noqa: B023
        note("signalled")
        signal.raise_signal(signal.SIGTERM)
        if how == "stops":
            break
        asked.wait(60)
else:
    note("trained")
