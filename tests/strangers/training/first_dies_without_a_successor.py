# run: plesio run --learners 1 --name r FILE
# prints: ...the run is finished...
# prints: warning: the first learner (`run.first`) or its successor died during the run; if it was saving a file, ...
# never: Traceback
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
for epoch in range(2):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    if run.first and not run.replaying:
        if epoch == 1 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        torch.save(model.state_dict(), f"checkpoint_{epoch}.pt")
