# run: plesio run --learners 1 --name r --strategy localsgd FILE
# prints: 1024 tokens in...
# torch.distributed.checkpoint takes a step to create the optimizer's state. That step is no training.
import os
import signal
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torchdata.stateful_dataloader import StatefulDataLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
data = torch.linspace(0, 1, 512).view(128, 4)
model, optimizer, loader = plesio.join().prepare(model, optimizer, StatefulDataLoader(data, batch_size=8))


def state(epoch):
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments, "loader": loader, "epoch": epoch}


saved = state(0)
if Path("last").exists():
    dcp.load(saved, checkpoint_id="last")
    set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
for epoch in range(saved["epoch"], 8):
    for batch in loader:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    if epoch == 4:
        dcp.save(state(epoch + 1), checkpoint_id="last")
        os.kill(os.getpid(), signal.SIGKILL)
