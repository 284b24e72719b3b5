"""Each step adds 1 to a weight. After the training, the script loads an early model, and measures it.

Argument: 'loader', or 'counter' for a loop without a DataLoader, which ends with unsent steps.
"""

import sys

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(1, 1, bias=False)
model.weight.data.zero_()
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run = plesio.join()
if sys.argv[1] == "loader":
    model, optimizer, batches = run.prepare(model, optimizer, DataLoader(torch.ones(7, 1)))
else:
    (model, optimizer), batches = run.prepare(model, optimizer), torch.ones(7, 1)
model.load_state_dict({"weight": torch.zeros(1, 1)})
for batch in batches:
    (-model(batch).sum()).backward()
    optimizer.step()
    optimizer.zero_grad()
for weight in (3.0, 2.0):
    model.load_state_dict({"weight": torch.full((1, 1), weight)})
print("measured", run.evaluate_on(DataLoader(torch.ones(4, 1)), lambda batch: model(batch).mean().item()))
