# run: plesio run --learners 1 FILE
# exit: 2
# prints: plesio: warning: the first learner (`run.first`) or its successor died during the run...
# prints: ...the script raised...(loads_a_file_of_a_killed_learner.py, line 22)...
"""The script saves into an open file, and loads that file at its start. A learner dies during a save."""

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
if Path("last.pt").exists():
    model.load_state_dict(torch.load("last.pt"))
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch in range(5):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    with open("last.pt", "wb") as file:
        if epoch == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        torch.save(model.state_dict(), file)
