# run: plesio run --learners 2 --strategy sync --name run FILE
# prints: batches without an effect: 0
"""The synchronizer dies while one learner waits in the step of its first optimizer."""

import os
import signal
from pathlib import Path

import torch

import plesio
from chaos.processes import descendants, log_file, parent
from chaos.waiting import wait_for

model = torch.nn.ParameterList([torch.zeros(40), torch.zeros(40)])  # each batch has its own weights
optimizers = [torch.optim.SGD([weights], 1.0) for weights in model]
run = plesio.join()
*_, loader = run.prepare(model, *optimizers, torch.utils.data.DataLoader(range(40)))
events = Path("runs/run/events.jsonl")
for number, batch in enumerate(loader):
    if (run.index, number) == (1, 0):
        wait_for(lambda: "ContributionAccepted" in events.read_text(), "the other learner's push", 120)
        others = descendants(parent(os.getppid()))
        os.kill(next(pid for pid in others if log_file(pid).stem == "synchronizer"), signal.SIGKILL)
        wait_for(lambda: "RolledBack" in events.read_text(), "the roll-back", 120)
    sum(weights[batch] for weights in model).backward()
    for optimizer in optimizers:
        optimizer.step()
    model.zero_grad()
print("batches without an effect:", sum(int((weights == 0).sum()) for weights in model))
