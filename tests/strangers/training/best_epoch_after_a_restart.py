# run: plesio run --learners 2 --name r FILE && cat best
# prints: ...the run is finished...
# prints: the best epoch is 1
# never: Traceback
# never: the script ended while it replayed
import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 4)
y = x.sum(1, keepdim=True)
loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
best, bad_epochs = float("inf"), 0
for epoch in range(10_000):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    if epoch == 2 and run.index == 0 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if run.replaying:
        continue
    loss = [2, 1][epoch] if epoch < 2 else 1 + 1 / epoch  # falls for ever, but never reaches the best one again
    best, bad_epochs = (loss, 0) if loss < best else (best, bad_epochs + 1)
    if run.first and not bad_epochs:
        Path("best").write_text(f"the best epoch is {epoch}\n")
    if bad_epochs == 8:
        break
