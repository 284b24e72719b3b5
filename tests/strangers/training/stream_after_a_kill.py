# run: plesio run --learners 2 --strategy sync FILE && echo records: $(wc -l < trained) $(sort -u trained | wc -l)
# prints: records: 240 240
# never: Traceback
# never: unequal numbers
import os
import signal
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

import plesio


class Records(IterableDataset):
    def __iter__(self):
        return iter(range(120))


model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(Records()))
for epoch in range(2):
    group = []
    for record in loader:
        model(record[:, None] / 120).pow(2).mean().backward()
        group.append(f"{epoch} {int(record)}\n")
        if len(group) == 2:
            optimizer.step()
            optimizer.zero_grad()
            if not run.replaying:
                with open("trained", "a") as file:
                    file.writelines(group)
            group = []
            if record == 39 and not Path("killed").exists():  # the other learner trains on, so the mean step rises
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
