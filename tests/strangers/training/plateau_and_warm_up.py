# run: plesio run --learners 2 --name r FILE && cat rate-0 rate-1
# prints: ...the run is finished...
# prints: 0.025
# prints: 0.025
"""A learner dies during a warm-up that is stepped in every batch. ReduceLROnPlateau has halved the rate before."""

import os
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
warm_up = torch.optim.lr_scheduler.LinearLR(optimizer, 0.01, 1, 4 * len(loader))
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch, measured in enumerate([9, 9, 8, 7, 6, 5, 4, 3]):
    for i, (inputs, targets) in enumerate(loader):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        warm_up.step()
        time.sleep(0.02)
        if epoch == 2 and i == 8 and run.index == 1 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    plateau.step(measured)
Path(f"rate-{run.index}").write_text(f"{optimizer.param_groups[0]['lr']:.4g}\n")
