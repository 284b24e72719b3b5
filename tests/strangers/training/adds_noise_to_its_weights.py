# run: plesio run --learners 2 --name r --strategy sync FILE
# prints: ...the parameter 'weight' differs between this learner and another one...
# Langevin dynamics: each learner draws its own noise, so the learners' models differ.
import torch
from torch.utils.data import DataLoader

import plesio

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
*_, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.randn(400, 8)))
for x in loader:
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    model.weight.data += 0.05 * torch.randn(8)
