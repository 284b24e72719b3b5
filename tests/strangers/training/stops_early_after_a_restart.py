# run: plesio run --learners 1 --name r FILE; echo "exit $?"; MEND=1 plesio resume runs/r
# prints: ...warning from learner-0: the script ended while it replayed epochs...`if not run.replaying:`...
# prints: plesio: the run is not finished: ...`plesio resume runs/r`
# prints: exit 2
# prints: the last epoch is 9
# prints: ...the run is finished...
# prints: 5120 tokens in...
# never: handed out again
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
optimizer = torch.optim.SGD(model.parameters(), lr=0.002)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
best, bad_epochs = float("inf"), 0
for epoch in range(10):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    if epoch == 6 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if run.replaying and "MEND" in os.environ:
        continue
    loss = nn.functional.mse_loss(model(x), y).item()
    best, bad_epochs = (loss, 0) if loss < best else (best, bad_epochs + 1)
    if bad_epochs == 3:
        break
print("the last epoch is", epoch)
