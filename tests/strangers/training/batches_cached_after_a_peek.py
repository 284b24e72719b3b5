# The script looks at one batch, keeps that iterator, and then trains with a list of all batches.
# run: plesio run --learners 2 FILE
# prints: ...warning: ...the script trains outside of a loop over a prepared DataLoader...
import torch
from torch.utils.data import DataLoader, TensorDataset

import plesio

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.Adam(model.parameters())
loader = DataLoader(TensorDataset(torch.randn(640, 8)), batch_size=32, shuffle=True)
run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)


def train(x):
    model(x).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()


examples = iter(loader)
print(next(examples)[0].shape)
for (x,) in 2 * list(loader):
    train(x)
