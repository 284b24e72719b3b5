# run: plesio run --learners 2 --name r FILE
# exit: 2
# prints: ...log(error=...) needs a number, but got a Tensor...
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
for _ in range(4):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        run.log(error=(model(inputs) - targets) ** 2)
