"""Train a float64 regression in an ordinary loop of the kind that the first argument names, and save the weights."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.utils.data import DataLoader, TensorDataset

import plesio

EPOCHS = 3


def build(kind: str) -> tuple[nn.Module, list[torch.optim.Optimizer], DataLoader[Any]]:
    """Return the model, its optimizers and the loader. The last batch of an epoch is smaller."""
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 2)).double()
    x = torch.randn(48 if kind == "accumulate" else 58, 5, dtype=torch.float64)
    loader = DataLoader(TensorDataset(x, torch.sin(x[:, :2])), batch_size=4, shuffle=True)
    if kind in ("two", "clip"):
        first, last = model[0].parameters(), model[2].parameters()
        return model, [torch.optim.SGD(first, lr=0.05, momentum=0.9), torch.optim.AdamW(last, lr=1e-2)], loader
    return model, [torch.optim.AdamW(model.parameters(), lr=1e-2)], loader


def next_phase(model: nn.Module) -> list[torch.optim.Optimizer]:
    """Return the optimizer that the kind 'phases' has after its first epoch."""
    return [torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)]


def loss_of(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(x), y)


def clip(model: nn.Module) -> None:
    clip_grad_value_(model[0].parameters(), 0.05)
    clip_grad_norm_(model.parameters(), 0.3)


def main(kind: str, out: str) -> None:
    model, optimizers, loader = build(kind)
    schedulers = [torch.optim.lr_scheduler.LinearLR(o, 1.0, 0.1, EPOCHS * len(loader)) for o in optimizers]
    run = plesio.join()
    model, *optimizers, loader = run.prepare(model, *optimizers, loader)
    for epoch in range(EPOCHS):
        if kind == "phases" and epoch == 1:
            optimizers[:] = next_phase(model)
        optimizers[0].zero_grad()
        for count, (x, y) in enumerate(loader, 1):
            if kind == "closure":

                def closure(x: torch.Tensor = x, y: torch.Tensor = y) -> torch.Tensor:
                    optimizers[0].zero_grad()
                    loss = loss_of(model, x, y)
                    loss.backward()
                    return loss

                optimizers[0].step(closure)
                continue
            loss_of(model, x, y).backward()
            if kind == "accumulate" and count % 2:
                continue
            if kind == "clip":
                clip(model)
            for optimizer in optimizers:
                optimizer.step()
            for optimizer in optimizers:
                optimizer.zero_grad()
            for scheduler in schedulers if kind == "schedule" else ():
                scheduler.step()
    torch.save(model.state_dict(), f"{out}/{run.index}.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
