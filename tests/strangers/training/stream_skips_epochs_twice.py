# run: plesio run --learners 2 --strategy sync FILE
# prints: ...the parts of the data have had unequal numbers of steps: ...
"""The script skips its finished epochs in a way that plesio cannot see. The summary must say that steps are missing."""

import os
import signal
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

import plesio


class Records(IterableDataset):
    def __iter__(self):
        return iter(torch.linspace(0, 1, 40)[:, None])


model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(Records()))
progress = Path(f"epochs-{run.index}")
done = int(progress.read_text()) if progress.exists() else 0
while done < 4:
    for record in loader:
        model(record).pow(2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    done += 1
    progress.write_text(str(done))
    if done == 2 and run.index == 1:
        os.kill(os.getpid(), signal.SIGKILL)
