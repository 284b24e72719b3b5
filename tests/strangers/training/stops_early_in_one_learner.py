# run: plesio run --learners 2 --name r FILE && python -c "import torch; print(torch.load('runs/r/replaced/1-best.pt'))"
# prints: ...the run is finished...
# prints: ...this learner's script trained further epochs, and became the first...
# prints: saved by learner 0
"""The learners measure different losses, as with shuffled held-out data. So the first learner stops before the other."""

import itertools

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.ones(32, 1), 4, shuffle=True))
for epoch in itertools.count():
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if run.first and epoch > run.index:
        torch.save(f"saved by learner {run.index}", "best.pt")
        break
