"""Gives forked processes their own random numbers. Python's `random` does that by itself, but numpy and torch do not."""

from __future__ import annotations

import sys

_shared_seeds: set[int] = set()  # the seeds of torch that this process has inherited from its parent


def after_fork() -> None:
    """Reseed numpy. Torch keeps the parent's seed until `reseed_torch`, so that siblings can build equal models first."""
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        _shared_seeds.add(sys.modules["torch"].initial_seed())


def reseed_torch() -> None:
    """Give torch a random seed, unless the user's code has chosen one since the fork."""
    if _shared_seeds and sys.modules["torch"].initial_seed() in _shared_seeds:
        sys.modules["torch"].default_generator.seed()
