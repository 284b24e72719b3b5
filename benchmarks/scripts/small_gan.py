"""A GAN in the shape of the one in Lightning's tutorial. It learns a cloud of points. Argument: the seed.

After each epoch, it prints its error: the distance between the mean of the generated points and the mean of the data.
"""

import sys
import time

import torch
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader

import plesio

STEP_S = 0.02  # as in a larger model, a step takes longer than an exchange

dice = torch.Generator().manual_seed(1)
data = 0.5 * torch.randn(1280, 2, generator=dice) + torch.tensor([2.0, -1.0])
noise = torch.randn(2000, 4, generator=dice)
torch.manual_seed(int(sys.argv[1]))
generator = nn.Sequential(nn.Linear(4, 32), nn.BatchNorm1d(32), nn.LeakyReLU(0.2), nn.Linear(32, 2))
critic = nn.Sequential(nn.Linear(2, 32), nn.LeakyReLU(0.2), nn.Linear(32, 1))
optimizers = [torch.optim.Adam(model.parameters(), 2e-3, (0.5, 0.999)) for model in (generator, critic)]
schedulers = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in optimizers]
run = plesio.join()
*_, loader = run.prepare(generator, critic, *optimizers, DataLoader(data, batch_size=32))


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


for _ in range(12):
    generator.train()
    for real in loader:
        z = torch.randn(len(real), 4)
        step(optimizers[0], softplus(-critic(generator(z))).mean())
        step(optimizers[1], (softplus(-critic(real)) + softplus(critic(generator(z).detach()))).mean() / 2)
        time.sleep(STEP_S)
    for scheduler in schedulers:
        scheduler.step()
    if run.first:
        with torch.no_grad():
            print(f"error {(generator.eval()(noise).mean(0) - data.mean(0)).norm():.4f}")
