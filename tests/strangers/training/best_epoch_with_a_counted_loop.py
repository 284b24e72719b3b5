# run: plesio run --learners 2 --name r FILE && grep -aho "saved by learner ." runs/r/replaced/1-best.pt best.pt
# prints: ...the run is finished...
# prints: warning: the script has left its loop after len(loader) batches...
# prints: warning: `run.first` moved to a restarted learner...runs/r/replaced
# prints: saved by learner 0
# prints: saved by learner 1
# never: Traceback
import os
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

run = plesio.join()
if run.index == 0:
    Path("pid").symlink_to(f"/proc/{os.getpid()}")
while run.index == 1 and Path("killed").exists() and Path("pid").exists():  # a slow restart, until learner 0 has ended
    time.sleep(0.1)
torch.manual_seed(0)
x = torch.randn(512, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
model, optimizer, loader = run.prepare(model, optimizer, loader)
losses = {}
for epoch in range(12):
    for _, (inputs, targets) in zip(range(len(loader)), loader, strict=False):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    if epoch == 2 and run.index == 1 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if not run.replaying:
        losses[epoch] = abs(epoch - 1)
if run.first:
    torch.save({"epoch": min(losses, key=losses.get), "note": f"saved by learner {run.index}"}, "best.pt")
