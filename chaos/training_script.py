"""The script that learners run in a chaos schedule. It also computes the held-out loss of the trained model.

It trains a small regression model. The held-out loss falls until the end of the run, so lost work would make it higher.
A learner transfers its tensors through the relay of the injector. The injector can also slow the training down.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import plesio
from chaos.hanging import hang_if_asked
from plesio.training.learner import connection

RELAY = "PLESIO_CHAOS_RELAY"  # environment variable: HOST:PORT of the relay for tensors
SLOW_FILE = "PLESIO_CHAOS_SLOW"  # environment variable: path of a file; while it exists, training is slow
SAMPLES, UNIT = 2048, 16
FEATURES, WIDTH = 32, 2048  # size of the model: 70,000 parameters, or 280 kB
NOISE = 0.5  # standard deviation of the noise in the data; the loss cannot fall below its square
STEP_S, SLOW_STEP_S = 0.012, 0.25  # pause after each step: normally, and while SLOW_FILE exists
# strategy -> (epochs, inner learning rate). The loss must still fall at the end of a run, so that lost work makes it higher.
# But it must fall slowly. Otherwise a fault that adds a learner raises it too much, as rounds are fewer and larger.
SETTINGS = {
    "decoupled": (12, 4e-5),
    "diloco": (12, 2e-5),
    "localsgd": (12, 1.4e-4),
    "streaming": (12, 4e-5),
    "eager": (12, 4e-5),
    "hierarchical": (12, 4e-5),
    "asyncdiloco": (12, 8e-5),
    "sparseloco": (12, 1.4e-4),
    "elastic": (12, 1.8e-4),
    "stale": (7, 1e-4),
    "async": (7, 1e-4),
    "sync": (7, 3e-4),  # few epochs, because every step waits for the other learners
}


def data(samples: int, seed: int) -> tuple[Tensor, Tensor]:
    """Make random examples for training or evaluation. Returns inputs (samples, FEATURES) and targets (samples, 1)."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(samples, FEATURES, generator=generator)
    y = torch.tanh(x[:, :4].sum(1, keepdim=True)) + NOISE * torch.randn(samples, 1, generator=generator)
    return x, y


def build() -> nn.Module:
    """Return the model before its first step."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))


def held_out_loss(model: nn.Module) -> float:
    """Return the mean squared error on data that no learner trains on."""
    x, y = data(2048, seed=2)
    with torch.no_grad():
        return nn.functional.mse_loss(model(x), y).item()


def loss_of(path: Path | None) -> float:
    """Return the held-out loss of the model in the file `path`. If `path` is None, use the model before its first step."""
    from safetensors.torch import load_file

    model = build()
    if path is not None:
        model.load_state_dict(load_file(path))
    return held_out_loss(model)


def send_bulk_through(host: str, port: int) -> None:
    """Make this process transfer tensors through the relay at this address, not directly to the synchronizer."""
    connect = connection.keep_connected  # type: ignore[attr-defined]

    def connect_bulk_to_relay(*args: Any, **named: Any) -> Coroutine[Any, Any, None]:
        return connect(host, port, *args[2:], **named) if "bulk" in args else connect(*args, **named)

    connection.keep_connected = connect_bulk_to_relay  # type: ignore[attr-defined]


def main() -> None:
    """Train as a learner. The script's argument is the strategy, which selects the settings."""
    torch.set_num_threads(1)
    if relay := os.environ.get(RELAY):
        host, _, port = relay.rpartition(":")
        send_bulk_through(host, int(port))
    epochs, learning_rate = SETTINGS[sys.argv[1]]
    slow_file = os.environ.get(SLOW_FILE, "")
    x, y = data(SAMPLES, seed=1)
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=learning_rate)
    run = plesio.join()
    learner = run.learner(model, optimizer, evaluate=held_out_loss)
    for unit in run.units(SAMPLES, UNIT, epochs=epochs):
        hang_if_asked(Path(f"hang-{os.environ.get('PLESIO_NAME')}"))
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x[unit.samples]), y[unit.samples])
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        time.sleep(SLOW_STEP_S if os.path.exists(slow_file) else STEP_S)
        learner.step(tokens=len(unit), loss=loss.item())


if __name__ == "__main__":
    main()
