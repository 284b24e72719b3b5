# run: plesio run --learners 2 --name r FILE && cat rate-0 rate-1
# prints: ...learned: True
# prints: ...the run is finished...
# prints: 0.0125
# prints: 0.0125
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
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
run = plesio.join()
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch, measured in enumerate([9, 9, 8, 8, 7, 6, 5, 4]):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    scheduler.step(1 if run.replaying else measured)  # a replay measures the newest model again and again
    if epoch == 5 and run.index == 1 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
Path(f"rate-{run.index}").write_text(f"{optimizer.param_groups[0]['lr']}\n")
print("learned:", bool(nn.functional.mse_loss(model(x), y) < 0.01 * y.var()))
