# run: plesio run --learners 2 FILE >out 2>&1; python FILE x
# prints: ...the run is finished...
# prints: the warning fits the missing checkpoint: True
"""As in DiT: the script saves only at multiples of a step number. The first learner is slow, and often misses the last."""

import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

if sys.argv[1:]:
    print(output := Path("out").read_text())
    is_missing = Path("10.pt").exists() and not Path("150.pt").exists()
    print("the warning fits the missing checkpoint:", is_missing == ("a multiple of 10 is missing" in output))
    sys.exit()

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.ones(100, 1), shuffle=True))
for _ in range(3):
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.03 if run.first else 0.01)
        if run.step % 10 == 0 and run.first:
            torch.save(model.state_dict(), f"{run.step}.pt")
