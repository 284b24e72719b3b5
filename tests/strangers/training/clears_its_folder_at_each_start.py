# run: plesio run --learners 1 --name r FILE && cat runs/r/replaced/careless-*/0.txt careful/0.txt starts.txt
# prints: ...after a restart, the script deletes careless, which has files from this run. plesio has kept them in ...
# prints: careless: saved before the kill
# prints: careful: saved before the kill
# prints: restarted: False True
# never: deletes careful
# never: deletes rotated
# never: Traceback
"""ddim's habit: the script clears its output folder before it builds its model."""

import atexit
import os
import signal
from pathlib import Path
from shutil import rmtree

import torch
from torch.utils.data import DataLoader

import plesio

run = plesio.join()
with open("starts.txt", "a") as file:
    file.write(" True\n" if run.restarted else "restarted: False")
if run.first:
    rmtree("careless", ignore_errors=True)
if run.first and not run.restarted:
    rmtree("careful", ignore_errors=True)
folders = [Path("careless"), Path("careful"), Path("rotated")]
for folder in folders:
    folder.mkdir(exist_ok=True)

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(64, 4), 8))
for epoch in range(3):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    if epoch == 0 and not os.path.exists("killed"):
        for folder in folders:
            (folder / "0.txt").write_text(f"{folder}: saved before the kill\n")
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
atexit.register(rmtree, "rotated")
