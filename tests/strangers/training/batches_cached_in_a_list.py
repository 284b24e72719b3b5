# The script reads its prepared loader once, and trains with the list. Every learner then trains on all batches.
# run: plesio run --learners 2 FILE
# prints: ...warning: ...the script trains outside of a loop over a prepared DataLoader...
import torch
from torch.utils.data import DataLoader, TensorDataset

import plesio

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.Adam(model.parameters())
loader = DataLoader(TensorDataset(torch.randn(640, 8)), batch_size=32, shuffle=True)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)

batches = [x.to("cpu") for (x,) in loader]
for x in batches:
    model(x).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
