# run: plesio run --learners 2 --strategy sync FILE
# prints: warning: ...ReduceLROnPlateau has lowered the rate in one learner but not in another...run.evaluate_on...
"""Each learner gives the scheduler a loss of its own, as with the mean of its training losses."""

import torch

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.9, patience=0)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.randn(32, 4), batch_size=4))
for epoch in range(12):
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    scheduler.step(1.0 if run.index else 1 / (epoch + 1))
