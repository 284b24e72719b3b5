"""Trains at least 6 epochs, and until the model is good. Argument: the epoch in which the script ruins the model."""

import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 64)
y = x.sum(1, keepdim=True) / 8
model = nn.Linear(64, 1)


def held_out(model):
    return nn.functional.mse_loss(model(x), y).item()


if __name__ == "__main__":
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
    good = 0.05 * held_out(model) if int(sys.argv[1]) else float("inf")
    run = plesio.join()
    model, optimizer, loader = run.prepare(model, optimizer, loader, evaluate=held_out)
    for epoch in range(1, 300):
        for number, (inputs, targets) in enumerate(loader):
            if (epoch, number) == (int(sys.argv[1]), 0):
                model.bias.data += 500
            loss = nn.functional.mse_loss(model(inputs), targets)
            loss.backward()
            run.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.005)
        if run.finished or (epoch >= 6 and held_out(model) < good):
            break
