# The first phase trains with the prepared loader. The second one trains with features that it has kept.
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


for (x,) in loader:
    train(x)
with torch.no_grad():
    features = [x.tanh() for (x,) in loader]
for x in features:
    train(x)
