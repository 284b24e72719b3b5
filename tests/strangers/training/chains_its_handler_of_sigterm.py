# run: plesio run --learners 1 --name r FILE
# prints: ...the run is finished...
# never: restarting
"""A forked child inherits a handler that calls plesio's. SIGTERM to the child must not restart the learner."""

import multiprocessing
import signal
import sys

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.randn(32, 4), batch_size=8))
former = signal.signal(signal.SIGTERM, lambda *arguments: former(*arguments))
child = multiprocessing.get_context("fork").Process(target=signal.raise_signal, args=[signal.SIGTERM])
child.start()
child.join()
for inputs in loader:
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
sys.exit(0)
