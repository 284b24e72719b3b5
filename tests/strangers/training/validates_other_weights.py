# run: plesio run --learners 2 --name r --start-rounds 0 --every 2 FILE
# prints: ...the run is finished...
# The script swaps in other weights for its validation, as for an EMA. A version that arrived then would be overwritten.
import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(4, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader, held_out = DataLoader(torch.randn(100, 4)), DataLoader(torch.randn(32, 4))
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for x in loader:
    optimizer.zero_grad()
    (model(x) - x.sum()).square().mean().backward()
    optimizer.step()
    kept = model.weight.detach().clone()
    model.weight.data.zero_()
    assert run.evaluate_on(held_out, lambda x: model(x).square().mean()) == 0 and not model.weight.any()
    model.weight.data.copy_(kept)
