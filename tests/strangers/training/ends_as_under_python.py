# run: cp FILE job.py; plesio run --learners 1 --name a job.py && plesio run --learners 1 --name b -m job
# prints: saved by a thread: 0.05
# prints: saved at the exit: 0.05
# prints: saved by a thread: 0.05
# prints: saved at the exit: 0.05
# never: Traceback
# never: restarting
"""A script sets the encoding of its output, and saves an object of its own class after its last line."""

import atexit
import dataclasses
import io
import itertools
import signal
import sys
import threading

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

sys.stdout = io.TextIOWrapper(sys.stdout.buffer, encoding="utf-8")


@dataclasses.dataclass
class Config:
    lr: float = 0.05


def save(who: str) -> None:
    torch.save({"config": Config(), "model": model.state_dict()}, "last.pt")
    print(f"saved {who}:", torch.load("last.pt", weights_only=False)["config"].lr, flush=True)


x = torch.randn(64, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=Config().lr)
model, optimizer, loader = plesio.join().prepare(model, optimizer, loader)
batches = (batch for _ in range(2) for batch in loader)  # still open when the interpreter ends
for inputs, targets in itertools.islice(batches, 12):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()
signal.raise_signal(signal.SIGTERM)  # too late to keep the script from finishing
atexit.register(save, "at the exit")
threading.Thread(target=lambda: (threading.main_thread().join(), save("by a thread"))).start()
