# run: plesio run --learners 2 --name r --strategy sync FILE && cmp weights-0 weights-1
# prints: ...the run is finished...
# never: differs between this learner and another one
# The last step of each epoch has a batch for only one learner. The other one must edit its momentum, too.
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio

torch.manual_seed(0)
model = torch.nn.Linear(8, 1, bias=False)
optimizer = torch.optim.Adam(model.parameters(), 0.05)
loader = DataLoader(torch.randn(21, 8))
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for _ in range(4):
    for x in loader:
        optimizer.zero_grad()
        (model(x) - x.sum()).square().mean().backward()
        optimizer.step()
        for state in optimizer.state.values():
            state["exp_avg"].clamp_(-0.1, 0.1)
Path(f"weights-{run.index}").write_text(str(model.weight.tolist()))
