# run: plesio run --learners 2 --name r FILE
# prints: plesio: learner-1 is the first learner (`run.first`) from here on; its output follows:
# prints: learner 1 saves the result
# prints: ...the run is finished...
# prints: warning: the first learner (`run.first`) or its successor died during the run; ...
# never: Traceback
import os
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(128, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for _ in range(2):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
if run.index == 0 and not Path("killed").exists():
    while not Path("validates").exists():
        time.sleep(0.05)
    Path("killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)
if run.index == 1:  # a validation that lasts until the first learner's death is known
    Path("validates").touch()
    until_s = time.monotonic() + 60
    while not run.first and time.monotonic() < until_s:
        time.sleep(0.05)
if run.first:
    print(f"learner {run.index} saves the result")
