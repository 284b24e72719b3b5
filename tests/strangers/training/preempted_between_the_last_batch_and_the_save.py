# run: plesio run --learners 1 FILE
# prints: warning: the run continues at the end of an epoch, ...that epoch's checkpoint is missing...
# never: epoch 1 saved
"""The learner is preempted after its last epoch, before the save. Its successor only replays, and so skips that save."""

import os
import signal
from pathlib import Path

import torch

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=4))
for epoch in range(2):
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if epoch == 1 and not Path("preempted").exists():
        Path("preempted").touch()
        os.kill(os.getpid(), signal.SIGTERM)
        raise SystemExit
    if run.first and not run.replaying:
        print(f"epoch {epoch} saved")
