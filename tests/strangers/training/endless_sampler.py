# run: plesio run --learners 2 FILE
# prints: ...draws its samples without end...
# prints: learned: True
# never: Traceback
import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 4)
y = x.sum(1, keepdim=True)
loader = DataLoader(TensorDataset(x, y), batch_size=8, sampler=RandomSampler(x, replacement=True, num_samples=int(1e10)))
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
batches = iter(loader)
for _ in range(200):
    inputs, targets = next(batches)
    optimizer.zero_grad()
    nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()
print("learned:", bool(nn.functional.mse_loss(model(x), y) < 0.01 * y.var()))
