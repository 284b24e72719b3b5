# run: plesio run --learners 2 --strategy sync FILE
# prints: ...warning from learner-...: CosineAnnealingLR reached its end after 100 steps...make the scheduler afterwards...
# prints: ...the run is finished...
# never: Traceback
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
scheduler, step = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100), 0
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
while step < 100:
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
        step += 1
        if step == 100:
            break
assert scheduler.get_last_lr()[0] < 0.001, "the cosine has risen again"
