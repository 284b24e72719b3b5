# run: plesio run --learners 1 --name r FILE
# prints: the last rate was 0.001
# prints: 4096 tokens in...
# prints: warning: the first learner (`run.first`) or its successor died during the run; ...
# never: warning
import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True) + torch.randn(512, 1)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)  # without momentum, it has no state
scheduler, start = torch.optim.lr_scheduler.MultiStepLR(optimizer, [4, 7]), 0
if Path("every_third.pt").exists():
    start, *states = torch.load("every_third.pt")
    for part, state in zip((model, optimizer, scheduler), states, strict=True):
        part.load_state_dict(state)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch in range(start, 8):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    rate = scheduler.get_last_lr()[0]
    scheduler.step()
    if epoch % 3 == 2:
        torch.save([epoch + 1, *(part.state_dict() for part in (model, optimizer, scheduler))], "every_third.pt")
    if epoch == 4 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
print(f"the last rate was {rate:.3f}")
