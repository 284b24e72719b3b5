# run: python FILE && plesio run --learners 2 FILE
# exit: 2
# prints: fold 1 took 64 steps
# prints: ...a run is one training...start one run for each training
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 4)
y = x.sum(1, keepdim=True)
loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
run = plesio.join()
for fold in range(2):
    model = nn.Linear(4, 1)
    model, optimizer, part = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05), loader)
    for inputs, targets in part:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    print(f"fold {fold} took {run.step} steps")
