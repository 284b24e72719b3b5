# run: plesio run --learners 2 --strategy sync FILE schedule && plesio run --learners 1 FILE by-hand
# prints: ...the schedule has ended: True
# prints: ...the last rate is 0.025
# never: Traceback
import os
import signal
import sys
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader

import plesio

samples = list(torch.ones(160, 1))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 6 * 40) if "schedule" in sys.argv else None
run = plesio.join()
model, optimizer = run.prepare(model, optimizer)
for epoch in range(6):
    batches = np.split(np.random.RandomState(epoch).permutation(160), 40)
    for x in run.prepare(DataLoader(samples, batch_sampler=batches)):
        model(x).pow(2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler:
            scheduler.step()
        elif epoch == 4 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    if not scheduler and not run.replaying and epoch < 2:  # as after a plateau
        optimizer.param_groups[0]["lr"] /= 2
if scheduler:
    print("the schedule has ended:", scheduler.last_epoch > 220)
else:
    print("the last rate is", optimizer.param_groups[0]["lr"])
