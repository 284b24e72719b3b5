"""A GAN whose generator steps in every second iteration, on the graph that it has made before the critic's step."""

import torch
from torch import nn
from torch.utils.data import DataLoader

import plesio

generator, critic = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), nn.Linear(2, 1)
optimizers = [torch.optim.Adam(model.parameters()) for model in (generator, critic)]
run = plesio.join()
*_, loader = run.prepare(generator, critic, *optimizers, DataLoader(torch.randn(40, 2)))
for i, real in enumerate(loader):
    fake = generator(torch.randn(1, 2))
    critic.zero_grad()
    (critic(fake.detach()) - critic(real)).sum().backward()
    optimizers[1].step()
    if i % 2 == 0:
        generator.zero_grad()
        (-critic(fake)).sum().backward()
        optimizers[0].step()
