"""On a pool, the learner pool-0 cannot save its model. With an argument, it first waits until the run is finished."""

import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(256, 4), batch_size=8))
for batch in loader:
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
if os.environ["PLESIO_NAME"] == "pool-0":
    log = Path(os.environ["PLESIO_RUN_DIR"]).parent / "pool-0.log"
    while sys.argv[1:] and "finished" not in log.read_text():
        time.sleep(0.1)
    Path("no/such/best").write_text("")
