# run: plesio run --learners 2 FILE
# prints: warning: ...a DataLoader that run.prepare(...) did not get...
import torch
from torch.utils.data import DataLoader

import plesio


def fit(model, optimizer, data):
    """Like the `fit` of DeepCTR-Torch, which makes its own loader."""
    for x in DataLoader(data, 4, shuffle=True):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


model = torch.nn.Linear(4, 1)
fit(*plesio.join().prepare(model, torch.optim.SGD(model.parameters(), lr=0.05)), torch.randn(32, 4))
