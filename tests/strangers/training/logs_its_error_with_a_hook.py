# run: plesio run --learners 1 FILE; echo exit $?; cat errors.txt
# prints: ...the script raised ZeroDivisionError: division by zero...
# prints: exit 2
# prints: logged: division by zero
"""A script saves a file with a long name, fails, and logs its error with `sys.excepthook`."""

import sys
from pathlib import Path

import torch
from torch import nn

import plesio


def log_error(kind, error, trace) -> None:
    Path("errors.txt").write_text(f"logged: {error}\n")
    sys.exit(0)


sys.excepthook = log_error
model = nn.Linear(4, 1)
model, optimizer = plesio.join().prepare(model, torch.optim.SGD(model.parameters(), lr=0.05))
torch.save(model.state_dict(), "lr=0.05," * 31 + ".pt")
print(1 / 0)
