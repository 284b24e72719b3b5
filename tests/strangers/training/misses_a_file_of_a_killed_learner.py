# run: plesio run --learners 1 FILE
# exit: 2
# prints: plesio: warning: the first learner (`run.first`) or its successor died during the run...
# prints: ...the script raised FileNotFoundError...
"""As in AST, the script saves each epoch, and averages these files at its end. A learner dies before one save."""

import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

x = torch.randn(128, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch in range(5):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    if epoch == 2 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if run.first and not run.replaying and epoch != 2:  # a replay may or may not include the epoch of the kill
        torch.save(model.state_dict(), f"{epoch}.pt")
print(sum(torch.load(f"{epoch}.pt")["bias"] for epoch in range(5)) / 5)
