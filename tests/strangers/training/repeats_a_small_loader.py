# run: plesio run --learners 2 --name r FILE
# prints: ...trains with several DataLoaders in one loop, so all learners take equally many steps...
# prints: ...steps [32, 32, 32, 32]...
from itertools import cycle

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
few = DataLoader(TensorDataset(x[:96], y[:96]), batch_size=8, shuffle=True)
model, optimizer, few, loader = run.prepare(model, optimizer, few, loader)
steps = [0] * 4
for epoch in range(4):
    for (x1, y1), (x2, y2) in zip(cycle(few), loader):
        inputs, targets = torch.cat([x1, x2]), torch.cat([y1, y2])
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        steps[epoch] += 1
print("steps", steps)
