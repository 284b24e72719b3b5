"""Gives forked processes their own random numbers. Python's `random` does that by itself, but numpy and torch do not.

A seed that the user's code has chosen stays, also if a module has chosen it before the fork.
"""

from __future__ import annotations

import sys

CHOSEN_BELOW = 1 << 32  # torch's own seed has 64 random bits, so a smaller seed comes from the user
_inherited: set[int] = set()  # the random seeds of torch that this process has got from its parent


def after_fork() -> None:
    """Reseed numpy. Torch keeps the parent's seed until `reseed_torch`, so that siblings can build equal models first."""
    numpy, torch = sys.modules.get("numpy.random"), sys.modules.get("torch")
    if numpy is not None and numpy.mtrand._rand._bit_generator._seed_seq is not None:  # `numpy.random.seed` removes it
        numpy.seed()
    if torch is not None and torch.initial_seed() >= CHOSEN_BELOW:
        _inherited.add(torch.initial_seed())


def reseed_torch() -> None:
    """Give torch a new random seed, if it still has an inherited one."""
    if _inherited and sys.modules["torch"].initial_seed() in _inherited:
        sys.modules["torch"].default_generator.seed()
