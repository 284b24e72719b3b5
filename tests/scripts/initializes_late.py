"""Initializes its weight after `run.prepare`. Each batch adds 1 to the weight.

Arguments: a folder, and a case. 'dies': the learner dies once. 'different': each learner chooses another first weight.
'lbfgs': the script ends with a step of LBFGS. 'pruned': it sets the weight to 0 after each epoch. 'rounded': it changes only
the weight's last digits then. 'random': each learner multiplies it by another number then.
'noise': it does not initialize, but one learner changes the last digits of the weight, and the other those of a bias.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

folder, case = Path(sys.argv[1]), sys.argv[2]
model = torch.nn.Linear(1, 1, bias=case == "noise")
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run = plesio.join()
data = torch.ones(40 if case == "random" else 4, 1)  # a learner compares only after an epoch with several of its steps
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(data, 1, shuffle=True))
if case == "noise":
    [model.weight, model.bias][run.index].data.mul_(1 + 3e-7)
else:
    torch.nn.init.constant_(model.weight, 100 + run.index * {"different": 1, "alike": 1e-5}.get(case, 0))  # 1e-5: rounding
for epoch in range(3):
    for batch in loader:
        if case == "dies" and epoch == 2 and not (folder / "died").exists():
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        (-model(batch).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
    model.weight.data.mul_({"pruned": 0, "rounded": 1 + 1e-6, "random": 2 + run.index}.get(case, 1))


def closure() -> torch.Tensor:
    model.zero_grad()
    loss = model.weight.sum() ** 4
    loss.backward()
    return loss


if case == "lbfgs":
    torch.optim.LBFGS(model.parameters()).step(closure)
