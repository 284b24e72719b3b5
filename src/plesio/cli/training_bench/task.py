"""The tasks of the benchmark: a byte-level GPT that writes Python, and a classifier of generated images."""

from __future__ import annotations

import sysconfig
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

WIDTH, LAYERS, HEADS, CONTEXT = 192, 2, 4, 64
HELD_OUT_WINDOWS = 32
HELD_OUT_FILES = 20  # one out of this many files is held out
SIDE, CLASSES, IMAGES, HELD_OUT_IMAGES = 16, 20, 16384, 512


class GPT(nn.Module):
    """A causal transformer on bytes. The output layer shares its weights with the input embedding."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, 4 * WIDTH, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.norm = nn.LayerNorm(WIDTH)
        for table in (self.bytes, self.positions):
            nn.init.normal_(table.weight, std=0.02)

    def forward(self, text: Tensor) -> Tensor:  # (batch, time) -> (batch, time, 256)
        x = self.bytes(text) + self.positions.weight[: text.shape[1]]
        mask = nn.Transformer.generate_square_subsequent_mask(text.shape[1])
        for block in self.blocks:
            x = block(x, src_mask=mask, is_causal=True)
        return F.linear(self.norm(x), self.bytes.weight)


def loss_of(model: nn.Module, windows: Tensor) -> Tensor:
    """Return the mean loss in nats per byte. `windows`: (batch, CONTEXT + 1)."""
    return F.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def read_text(held_out_windows: int = HELD_OUT_WINDOWS) -> tuple[Tensor, Tensor]:
    """Return windows of the standard library's modules: (training, held out), each (windows, CONTEXT + 1)."""
    parts: tuple[list[bytes], list[bytes]] = ([], [])
    for number, path in enumerate(sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))):
        parts[number % HELD_OUT_FILES == 0].append(path.read_bytes())
    train, held_out = (
        torch.frombuffer(bytearray(b"".join(part)), dtype=torch.uint8).long().unfold(0, CONTEXT + 1, CONTEXT)
        for part in parts
    )
    spread = torch.linspace(0, len(held_out) - 1, held_out_windows).long()
    return train, held_out[spread]


def classifier() -> nn.Module:
    """Return a convolutional network: (batch, SIDE * SIDE) -> (batch, CLASSES)."""
    return nn.Sequential(
        nn.Unflatten(1, (1, SIDE, SIDE)), nn.Conv2d(1, 16, 3, padding=1), nn.GroupNorm(4, 16), nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.GroupNorm(4, 32), nn.ReLU(), nn.Flatten(),
        nn.Linear(8 * SIDE * SIDE, 384), nn.ReLU(), nn.Linear(384, CLASSES),
    )  # fmt: skip


def make_images() -> tuple[Tensor, Tensor]:
    """Return the training rows and the held-out rows. A row is an image, followed by its class.

    Each class has one pattern, and its images are noisy copies of that pattern.
    """
    dice = torch.Generator().manual_seed(0)
    patterns = F.interpolate(torch.randn(CLASSES, 1, SIDE // 2, SIDE // 2, generator=dice), scale_factor=2).flatten(1)
    classes = torch.randint(CLASSES, (IMAGES + HELD_OUT_IMAGES,), generator=dice)
    images = 0.3 * patterns[classes] + torch.randn(len(classes), SIDE * SIDE, generator=dice)
    rows = torch.cat([images, classes[:, None]], 1)
    return rows[:IMAGES], rows[IMAGES:]


def _class_loss(model: nn.Module, rows: Tensor) -> Tensor:
    return F.cross_entropy(model(rows[:, :-1]), rows[:, -1].long())


class Workload(NamedTuple):
    """A model, its data, and how it is trained. `tokens`: tokens per batch. `good_loss`: the default of --until-loss."""

    what: str
    model: Callable[[], nn.Module]
    optimizer: Callable[..., torch.optim.Optimizer]
    data: Callable[[], tuple[Tensor, Tensor]]
    loss: Callable[[nn.Module, Tensor], Tensor]
    batch: int
    tokens: int
    good_loss: float


WORKLOADS = {
    "text": Workload("a GPT", GPT, partial(torch.optim.AdamW, lr=1e-3), read_text, loss_of, 8, 8 * (CONTEXT + 1), 2.6),
    "images": Workload(
        "an image classifier", classifier, partial(torch.optim.SGD, lr=0.01, momentum=0.9), make_images, _class_loss,
        32, 32, 0.5,
    ),
}  # fmt: skip
