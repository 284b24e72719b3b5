# run: plesio run --learners 2 --name r FILE
# prints: ...the run is finished...
# prints: ...warning: the script has added or replaced 'weight_mask', 'weight_orig' in its model...lacks this change...
# never: replaced 'mean'
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader

import plesio

model = nn.Linear(4, 1)
model.register_buffer("mean", torch.zeros(4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(64, 4), batch_size=8, shuffle=True))
prune.l1_unstructured(model, "weight", 1)
for inputs in loader:
    optimizer.zero_grad()
    model.mean = 0.9 * model.mean + 0.1 * inputs.mean(0)
    model(inputs).square().mean().backward()
    optimizer.step()
