# run: for loop in for counter; do plesio run --learners 2 --name $loop --strategy sync FILE $loop || exit 1; done
# prints: for: the schedule's epochs: [1, 2, 3, 4]
# prints: ...warning: ...If the schedule counts epochs, it can end too early...
# A loader's pass stays open between the epochs. The scheduler must still take one step for each epoch.
# If a counter ends the epochs, plesio cannot see them, and the summary must warn.
import sys

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
*_, source, target = plesio.join().prepare(model, optimizer, DataLoader(torch.randn(48, 4)), DataLoader(torch.randn(14, 4)))


def forever(loader):
    while True:
        yield from loader


sources, targets, epochs = forever(source), forever(target), []
for _ in range(4):
    for x in source if sys.argv[1] == "for" else (next(sources) for _ in range(24)):
        optimizer.zero_grad()
        (model(x) - model(next(targets))).square().mean().backward()
        optimizer.step()
    scheduler.step()
    epochs.append(scheduler.last_epoch)
print(f"{sys.argv[1]}: the schedule's epochs:", epochs)
