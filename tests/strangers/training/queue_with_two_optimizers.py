# run: plesio run --learners 2 --name r FILE
# prints: ...a step changes only a part of the buffer 'queue'...
import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 4)
model.register_buffer("queue", torch.zeros(16, 4))
optimizers = [torch.optim.SGD([parameter], 0.01) for parameter in model.parameters()]
*_, loader = plesio.join().prepare(model, *optimizers, DataLoader(torch.randn(16, 4)))
for number, x in enumerate(loader):
    model.zero_grad()
    model(x).square().mean().backward()
    model.queue[number] = x[0]
    for optimizer in optimizers:
        optimizer.step()
