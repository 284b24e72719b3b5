# run: plesio run --learners 1 FILE whole; plesio run --learners 1 FILE partial
# prints: whole: the rate at the end is 0.001
# prints: partial: the rate at the end is 0.01
# prints: ...the script continues from its checkpoint after 3 epochs, but its MultiStepLR counts from 0 again...
# never: after 3 epochs, but its StepLR
"""As in CGCNN, a checkpoint can lack the scheduler's state. A learner dies after its third epoch."""

import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.optim.lr_scheduler import MultiStepLR, StepLR
from torch.utils.data import DataLoader, TensorDataset

import plesio

kind = sys.argv[1]
x = torch.randn(128, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
scheduler = StepLR(optimizer, 5) if kind == "whole" else MultiStepLR(optimizer, [5])
start = 0
if Path(kind).exists():
    saved = torch.load(kind)
    start = saved["epoch"]
    optimizer.load_state_dict(saved["optimizer"])
    if kind == "whole":
        scheduler.load_state_dict(saved["scheduler"])
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch in range(start, 6):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    scheduler.step()
    torch.save({"epoch": epoch + 1, "optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}, kind)
    if epoch == 2:
        os.kill(os.getpid(), signal.SIGKILL)
print(f"{kind}: the rate at the end is {optimizer.param_groups[0]['lr']:.3g}")
