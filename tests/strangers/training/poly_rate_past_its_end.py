# run: plesio run --learners 2 FILE
# exit: 2
# prints: ...The learning rate is a complex number, so its formula has run past its end...
"""TransUNet's hand-written schedule. Its end is early here, so that a learner passes it at any speed."""

import torch
from torch import nn
from torch.utils.data import DataLoader

import plesio

model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.randn(160, 4), batch_size=4))
for step, x in enumerate(loader):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    optimizer.param_groups[0]["lr"] = rate = 0.01 * (1 - step / 10) ** 0.9
    print(float(rate))
