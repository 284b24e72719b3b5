"""Train in a loop of the kind that the first argument names. Write a digest of model and optimizers after each step.

Learner 1 is killed once. The scripts end when it has come back and has taken some steps.
"""

from __future__ import annotations

import os
import signal
import sys
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

EPOCHS, STEPS = 10_000, 12


def optimizers_of(kind: str, model: Any) -> list[torch.optim.Optimizer]:
    if kind == "muon":
        return [torch.optim.Muon([model[0].weight], lr=1e-3), torch.optim.AdamW([*model[1].parameters()], lr=1e-3)]
    if kind == "schedule":
        return [torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)]
    return [torch.optim.AdamW(model.parameters(), lr=1e-3, fused=kind == "fused")]


def digest(model: nn.Module, optimizers: list[torch.optim.Optimizer]) -> str:
    tensors = [*model.state_dict().values()]
    for optimizer in optimizers:
        for parameter in (p for group in optimizer.param_groups for p in group["params"]):
            tensors += [value for _, value in sorted(optimizer.state[parameter].items())]
    return sha256(b"".join(t.numpy().tobytes() for t in tensors if isinstance(t, torch.Tensor))).hexdigest()


def version_of(run: plesio.Run) -> int:
    return run._engine.push_log.base.number  # type: ignore[union-attr]


def main(kind: str, out: str) -> None:
    torch.manual_seed(3)
    scales = kind in ("scaler", "fused")
    model = nn.Sequential(nn.Linear(5, 7, bias=kind != "muon"), nn.BatchNorm1d(7), nn.Tanh(), nn.Linear(7, 2))
    model = model if scales else model.double()
    if kind == "muon":
        model[3].requires_grad_(False)
    x = torch.randn(64, 5, dtype=model[0].weight.dtype)
    loader: Any = DataLoader(TensorDataset(x, torch.sin(x[:, :2])), batch_size=4, shuffle=True)
    optimizers = optimizers_of(kind, model)
    schedulers = [torch.optim.lr_scheduler.StepLR(o, 50, 0.9) for o in optimizers] if kind == "schedule" else []
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**40, enabled=scales)
    run = plesio.join()
    model, *optimizers, loader = run.prepare(model, *optimizers, loader)
    killed, enough = Path(out, "killed"), Path(out, "enough")
    returned, steps, logged = killed.exists(), 0, 0
    with Path(out, f"{run.index}.txt").open("a") as log:
        for _ in range(EPOCHS):
            for x, y in loader:
                with torch.autocast("cpu", torch.float16, enabled=scales):
                    loss = nn.functional.mse_loss(model(x), y)
                for optimizer in optimizers:
                    optimizer.zero_grad()
                scaler.scale(loss).backward()
                before = version_of(run)
                for optimizer in optimizers:
                    scaler.step(optimizer)
                scaler.update()
                for scheduler in schedulers:
                    scheduler.step()
                if version_of(run) != before:  # otherwise the step was skipped
                    print(version_of(run), digest(model, optimizers), file=log, flush=True)
                    logged += 1
                steps += 1
                if run.index == 1 and steps == STEPS and not returned:
                    killed.touch()
                    os.kill(os.getpid(), signal.SIGKILL)
                if run.index == 1 and logged == 4 * STEPS:
                    enough.touch()
            if enough.exists():
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
