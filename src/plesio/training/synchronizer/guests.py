"""Limits the values that guests send. A guest is a learner that the run's own command has not started.

The run's own learners prove their names, so the synchronizer trusts them and compares the guests with them. Only their
pushes raise the limits. Until one of them has pushed, the scale of honest values is unknown, and no limit applies.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import Tensor

from plesio.training.core.names import OWN
from plesio.training.strategies.base import Kind

FACTOR = 1e6  # so high that an unusual batch passes; the variance in a buffer grows with the square of the inputs


class GuestLimits:
    """The largest values that the run's own learners have pushed. Owned by an OuterState."""

    def __init__(self) -> None:
        self._updates: dict[Kind, float] = {}
        self._buffers = 0.0

    def of_update(self, kind: Kind) -> float:
        """Return the largest number allowed in a guest's update. It is infinite until a trusted learner has pushed."""
        # A parameter server knows its optimizers, and judges the step instead.
        return math.inf if kind == "served" else FACTOR * max(1.0, self._updates.get(kind, math.inf))

    def excess(self, learner: str, kind: Kind, update: float, sent: Iterable[Tensor], loaded: Iterable[Tensor]) -> str:
        """Return why a push is refused, or '' if it is not. `update`: the largest magnitude in its gradient or delta.

        `sent`: the buffers in the push. `loaded`: the same buffers in the model that the synchronizer has loaded.
        """
        in_buffers = _largest_finite(sent)
        if learner.startswith(OWN):
            self._buffers = max(self._buffers, in_buffers)
            if update:  # a push without steps says nothing about the scale
                self._updates[kind] = max(self._updates.get(kind, 0.0), update)
            return ""
        reason = f"which is over {FACTOR:.0e} times what the run's own learners send"
        if update > self.of_update(kind):
            return f"its update contains the value {update:.3g}, {reason}"
        if self._updates and in_buffers > FACTOR * max(1.0, self._buffers) and in_buffers > FACTOR * _largest_finite(loaded):
            return f"its buffers contain the value {in_buffers:.3g}, {reason}"
        return ""


def _largest_finite(buffers: Iterable[Tensor]) -> float:
    """Return the largest finite magnitude. Skip integers: they may be hashes or seeds, which have no scale."""
    found = (x for x in buffers if x.numel() and (x.is_floating_point() or x.is_complex()))
    real = (torch.view_as_real(x.resolve_conj()) if x.is_complex() else x for x in found)  # `abs` could overflow
    magnitudes = ((x.float() if x.element_size() == 1 else x).abs().nan_to_num(0.0, 0.0) for x in real)
    return max((float(x.max()) for x in magnitudes), default=0.0)
