"""Small scripts that the stability suite trains. A seed determines the order of the data, but not the data."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim import SGD, AdamW, Optimizer, RMSprop

from plesio.sim.training.tensors import Script
from plesio.training.core.units import UnitId

Loss = Callable[[Tensor, Tensor], Tensor]
ADAMW, PLAIN = partial(AdamW, fused=True), partial(SGD, fused=True)  # these are the fastest on a CPU
Data = tuple[Tensor, Tensor, Tensor, Tensor]  # training samples and targets, held-out samples and targets


def rows(seed: int, unit: UnitId, samples: int, batch: int) -> Tensor:
    """Return the indexes of a unit's samples. A run may need more samples than there are; then it shuffles them again."""
    first = unit[1] * batch
    return _order(seed, first // samples, samples)[first % samples : first % samples + batch]


@cache
def _order(seed: int, turn: int, samples: int) -> Tensor:
    return torch.randperm(samples, generator=torch.Generator().manual_seed(1000 * seed + turn))


def supervised(
    seed: int, data: Data, make: Callable[[], nn.Module], optimizer: Callable[..., Optimizer], loss: Loss, batch: int
) -> Script:
    """Return an ordinary script: a model, an optimizer, and a loss that compares the model's results with targets."""
    x, y, held_x, held_y = data

    def new() -> tuple[list[nn.Module], list[Optimizer]]:
        model = make()
        return [model], [optimizer(model.parameters())]

    def train(models: list[nn.Module], optimizers: list[Optimizer], unit: UnitId) -> float:
        chosen = rows(seed, unit, len(x), batch)
        optimizers[0].zero_grad()
        value = loss(models[0](x[chosen]), y[chosen])
        value.backward()  # type: ignore[no-untyped-call]
        optimizers[0].step()
        return float(value.detach())

    return Script(new, train, lambda model: float(loss(model(held_x), held_y).detach()))


def toy(seed: int) -> Script:
    """A sum of four numbers, learned without noise, so that the loss can become 0."""
    x = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum(1, keepdim=True)
    return supervised(
        seed, (x, y, x, y), lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)),
        partial(ADAMW, lr=1e-2), F.mse_loss, 8,
    )  # fmt: skip


@cache
def _teacher(samples: int = 4096) -> Data:
    """Return the results of a random network, with noise; the best possible loss is .25."""
    dice = torch.Generator().manual_seed(0)
    x = torch.randn(samples + 2048, 16, generator=dice)
    first, second = torch.randn(16, 8, generator=dice) / 4, torch.randn(8, 1, generator=dice)
    y = (2 * x @ first).tanh() @ second + 0.5 * torch.randn(len(x), 1, generator=dice)
    return x[:samples], y[:samples], x[samples:], y[samples:]


def _mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))


def mlp(seed: int) -> Script:
    """A regression with a small network."""
    return supervised(seed, _teacher(), _mlp, partial(ADAMW, lr=1e-3), F.mse_loss, 16)


def rmsprop(seed: int) -> Script:
    """The same network with another optimizer."""
    return supervised(seed, _teacher(), _mlp, partial(RMSprop, lr=1e-3), F.mse_loss, 16)


def noisy_line(seed: int) -> Script:
    """A linear regression with small batches and much noise. The held-out loss is the error that this noise causes."""
    dice = torch.Generator().manual_seed(0)
    x, weights = torch.randn(6000, 16, generator=dice), torch.randn(16, 1, generator=dice)
    y = x @ weights
    noisy = y + torch.randn(len(x), 1, generator=dice)
    return supervised(seed, (x, noisy, x, y), lambda: nn.Linear(16, 1), partial(PLAIN, lr=0.03), F.mse_loss, 4)


@cache
def _digits() -> Data:
    from sklearn.datasets import load_digits

    data = load_digits()
    mix = torch.randperm(len(data.target), generator=torch.Generator().manual_seed(0))
    x, y = torch.tensor(data.images, dtype=torch.float32)[mix] / 16, torch.tensor(data.target)[mix]
    return x[:1400], y[:1400], x[1400:], y[1400:]


def logistic(seed: int, samples: int = 1400) -> Script:
    """Handwritten digits, with a single layer and plain SGD."""
    x, y, held_x, held_y = _digits()
    return supervised(
        seed, (x[:samples], y[:samples], held_x, held_y), lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10)),
        partial(PLAIN, lr=0.1), F.cross_entropy, 16,
    )  # fmt: skip


def batch_norm(seed: int) -> Script:
    """Handwritten digits, with convolutions, batch norm, and SGD with momentum."""
    return supervised(seed, _digits(), _convolutions, partial(PLAIN, lr=0.02, momentum=0.9), F.cross_entropy, 16)


def _convolutions() -> nn.Module:
    return nn.Sequential(
        nn.Unflatten(1, (1, 8)), nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(),
        nn.Conv2d(8, 16, 3, stride=2, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(), nn.Linear(256, 10),
    )  # fmt: skip


@cache
def _trained() -> nn.Module:
    """Return a network that has learned the digits 0 to 4."""
    x, y, _, _ = _digits()
    x, y = x[y < 5], y[y < 5]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = AdamW(model.parameters(), lr=2e-3)
    for number in range(400):
        chosen = rows(0, (0, number), len(x), 32)
        optimizer.zero_grad()
        F.cross_entropy(model(x[chosen]), y[chosen]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return model


def fine_tuning(seed: int) -> Script:
    """A network that has learned half of the digits learns all, with a low learning rate."""
    return supervised(seed, _digits(), lambda: deepcopy(_trained()), partial(ADAMW, lr=3e-4), F.cross_entropy, 16)


def gan(seed: int) -> Script:
    """A generator learns the shape of a ring from a critic. The held-out loss is the energy distance to the ring."""
    dice = torch.Generator().manual_seed(0)
    angle = 6.2832 * torch.rand(4096, generator=dice)
    ring = torch.stack([angle.cos(), angle.sin()], 1) + 0.05 * torch.randn(4096, 2, generator=dice)
    noise = torch.randn(512, 4, generator=dice)

    def make() -> tuple[list[nn.Module], list[Optimizer]]:
        maker = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 2))
        critic = nn.Sequential(
            nn.Linear(2, 32), nn.LeakyReLU(0.2), nn.Linear(32, 32), nn.LeakyReLU(0.2), nn.Linear(32, 1)
        )
        # with equal learning rates, this GAN gets worse with most seeds, even in one process
        groups = [{"params": maker.parameters(), "lr": 1e-4}, {"params": critic.parameters(), "lr": 1e-3}]
        return [maker, critic], [ADAMW(groups, betas=(0.5, 0.999))]

    def train(models: list[nn.Module], optimizers: list[Optimizer], unit: UnitId) -> float:
        maker, critic = models
        real = ring[rows(seed, unit, len(ring), 32)]
        made = maker(torch.randn(len(real), 4, generator=torch.Generator().manual_seed(unit[1])))
        optimizers[0].zero_grad()
        judged = critic(torch.cat([real, made.detach()]))
        truth = torch.cat([torch.ones(len(real), 1), torch.zeros(len(made), 1)])
        value = F.binary_cross_entropy_with_logits(judged, truth)
        value.backward()  # type: ignore[no-untyped-call]
        critic.requires_grad_(False)
        F.softplus(-critic(made)).mean().backward()  # type: ignore[no-untyped-call]
        critic.requires_grad_(True)
        optimizers[0].step()
        return float(value.detach())

    def held_out(maker: nn.Module, critic: nn.Module) -> float:
        made, real = maker(noise), ring[:512]
        return float(
            2 * torch.cdist(made, real).mean() - torch.cdist(made, made).mean() - torch.cdist(real, real).mean()
        )

    return Script(make, train, held_out)


def tiny_gpt2(seed: int) -> Script:
    """GPT-2 of the library transformers, with one narrow layer, on the bytes of Python's standard library."""
    from transformers import GPT2Config, GPT2LMHeadModel

    from plesio.cli.training_bench.task import read_text

    text, held = (windows[:, :33] for windows in read_text(256))
    config = GPT2Config(vocab_size=256, n_positions=32, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    return supervised(
        seed, (text[:, :-1], text[:, 1:], held[:, :-1], held[:, 1:]), lambda: GPT2LMHeadModel(config),
        partial(ADAMW, lr=3e-3), lambda output, y: F.cross_entropy(output["logits"].flatten(0, 1), y.flatten()), 8,
    )  # fmt: skip
