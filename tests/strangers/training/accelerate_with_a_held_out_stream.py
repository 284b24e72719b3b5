# run: plesio run --learners 2 FILE && cat runs/*/logs/learner-*.log
# prints: held-out records: 10, main process: True
# prints: held-out records: 10, main process: False
"""As in CodeParrot, the held-out data is a stream that goes through `accelerator.prepare`."""

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, IterableDataset

import plesio


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(10, 4))


accelerator, model = Accelerator(), torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader, held_out = DataLoader(torch.ones(32, 4), batch_size=4, shuffle=True), DataLoader(Stream(), batch_size=4)
model, optimizer, loader, held_out = accelerator.prepare(model, optimizer, loader, held_out)
model, optimizer, loader = plesio.join().prepare(model, optimizer, loader)
for x in loader:
    accelerator.backward(model(x).pow(2).mean())
    optimizer.step()
    optimizer.zero_grad()
with torch.no_grad():
    print(f"held-out records: {sum(len(model(x)) for x in held_out)}, main process: {accelerator.is_main_process}")
