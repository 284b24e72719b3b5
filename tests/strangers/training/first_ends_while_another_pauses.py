# run: plesio run --learners 2 --name r FILE && echo "saved: $(cat saved)."
# prints: saved: 0 0 0 0 .
# never: paused
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio


def first_has_left() -> bool:
    events = Path("runs/r/events.jsonl").read_text().splitlines()
    return any("MemberEnded" in line and "learner-0" in line for line in events)


torch.manual_seed(0)
x = torch.randn(128, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for epoch in range(4):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    until_s = time.monotonic() + 60
    while run.index == 1 and epoch == 2 and not first_has_left() and time.monotonic() < until_s:  # a slow validation
        time.sleep(0.1)
    if run.first:
        with open("saved", "a") as file:
            print(run.index, end=" ", file=file)
