# run: plesio run --learners 1 FILE
# prints: ...learner-0 ended (signal SIGKILL); restarting it
# prints: ...the last batch is a Batch
"""The loader's workers start as in Python 3.14, and send objects of the script's class. They end with a killed learner."""

import dataclasses
import os
import signal
from pathlib import Path

import torch

import plesio


@dataclasses.dataclass
class Batch:
    x: torch.Tensor


def collate(rows):
    return Batch(torch.stack(rows))


if __name__ == "__main__":
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    workers = {"num_workers": 1, "multiprocessing_context": "forkserver"}
    loader = torch.utils.data.DataLoader(torch.ones(32, 4), batch_size=4, collate_fn=collate, **workers)
    model, optimizer, loader = plesio.join().prepare(model, optimizer, loader)
    for batch in loader:
        model(batch.x).pow(2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    print("the last batch is a", type(batch).__name__)
