# run: plesio run --learners 1 --name r FILE
# prints: the schedule is at step 512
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
y = x.sum(1, keepdim=True)
loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
scheduler, start = torch.optim.lr_scheduler.StepLR(optimizer, 100), 0
if Path("last.pt").exists():
    start, *states = torch.load("last.pt")
    for part, state in zip((model, optimizer, scheduler), states, strict=True):
        part.load_state_dict(state)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch in range(start, 8):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    torch.save([epoch + 1, *(part.state_dict() for part in (model, optimizer, scheduler))], "last.pt")
    if epoch == 4 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
print("the schedule is at step", scheduler.last_epoch)
