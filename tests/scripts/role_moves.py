"""Gets the coordinator's messages about `run.first` after its last batch, and prints whether accelerate would save."""

import torch
from accelerate import Accelerator

import plesio
from plesio.training.core.effects import SetFirst

accelerator, run, model = Accelerator(), plesio.join(), torch.nn.Linear(2, 1)
model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
model(torch.ones(2)).backward()
optimizer.step()
for first in (False, True):
    run.script.engine.participant.first.on_handled(SetFirst("learner-0", 1, first), came_late=False)
    print(f"first: {run.first}, saves: {accelerator.is_main_process}")
