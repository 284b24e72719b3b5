"""Keeps an EMA, a counter and a history, and stops the run once in the third epoch, as Ctrl-C does."""

import copy
import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio
from chaos.processes import parent

torch.manual_seed(0)
model = torch.nn.Linear(3, 1).double()
ema, optimizer = copy.deepcopy(model), torch.optim.SGD(model.parameters(), lr=0.05)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(torch.randn(20, 3).double(), 4))
state = {"step": 0, "losses": []}
run.register_for_checkpointing(ema, state)

for _ in range(4):
    for x in loader:
        if state["step"] == 12 and not run.alone and not Path("stopped").exists():
            Path("stopped").touch()
            os.kill(parent(os.getppid()), signal.SIGINT)  # the command has started a process that forks the scripts
            while not run._engine.exit_requested:
                time.sleep(0.01)
        loss = (model(x) - 1).square().mean()
        loss.backward()
        ema.weight.data.lerp_(model.weight.data, 0.1)
        state["step"] += 1
        optimizer.step()
        optimizer.zero_grad()
    state["losses"].append(loss.item())
torch.save([ema.state_dict(), state], "alone.pt" if run.alone else "resumed.pt")
