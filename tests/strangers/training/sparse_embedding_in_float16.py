# torch cannot add sparse float16 tensors on the CPU, but a synchronous round must add the learners' gradients.
# run: plesio run --learners 2 --strategy sync FILE
# prints: the loss has fallen
import torch
from torch.utils.data import DataLoader

import plesio

torch.manual_seed(0)
model = torch.nn.Embedding(10, 4, sparse=True).half()
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(torch.arange(160) % 10, batch_size=4))
before = model.weight.float().square().mean()
for x in loader:
    model(x).float().square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print("the loss has fallen" if model.weight.float().square().mean() < before / 2 else "the loss is still high")
