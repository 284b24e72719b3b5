"""Changes its weights after each optimizer step. All samples are equal, so only the number of steps decides the result.

Arguments: a folder, and a case. 'dies': learner 1 dies once. 'late': the first change follows the last step of an epoch.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

BATCHES, EPOCHS = 5, 4
folder, case = Path(sys.argv[1]), sys.argv[2]
model = torch.nn.Linear(1, 1, bias=False)
model.weight.data.zero_()
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run = plesio.join()
if (folder / "died").exists():
    (folder / "restarted").touch()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.ones(BATCHES, 1), 1, shuffle=True))
if (folder / "died").exists():
    (folder / "back").touch()
for epoch in range(EPOCHS):
    for batch in loader:
        if case == "dies" and run.index == 1 and epoch == 1 and not (folder / "died").exists():
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while (folder / "died").exists() and not (folder / "back").exists():  # the test limits this wait
            time.sleep(0.5)
            if (folder / "restarted").exists():
                break  # the other learner needs a further round to get the weights
        (-model(batch).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if case == "late":
            model.weight.data.sub_(0.5 * (model.weight.item() > 2.5))
        else:
            model.weight.data.mul_(0.9)
(folder / f"weight-{run.index}").write_text(str(model.weight.item()))
