"""Reads the momentum of the user's optimizers. `guard.check_momentum` decides what follows from it."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from torch.optim import Optimizer


def highest_momentum(optimizers: Iterable[Optimizer]) -> float:
    """Return the highest `momentum`, `beta1` or first of the `betas` in these optimizers' groups, between 0 and 1."""
    found = 0.0
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        for value in map(group.get, ("momentum", "beta1", "betas")):
            with suppress(TypeError, ValueError, IndexError, RuntimeError):  # these names may hold anything
                found = max(found, float(value[0] if isinstance(value, tuple | list) else value or 0.0))
    return min(found, 1.0)
