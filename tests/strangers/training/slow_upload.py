# run: plesio run --learners 2 --name r --strategy sync FILE && cat runs/r/logs/learner-1.log
# prints: ...learner-1 has taken no step for ... s; the run goes on without it...
# prints: ...the run is finished...
# prints: learned: True
# never: plesio ends
# never: Traceback
import time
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
for epoch in range(4):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        if epoch == 1:
            Path("uploaded").touch()
        while run.index == 1 and not Path("uploaded").exists():  # waits for something that only comes in the next epoch
            time.sleep(0.1)
        time.sleep(0.05)
print("learned:", bool(nn.functional.mse_loss(model(x), y) < 0.01 * y.var()))
