"""Warns if the learners of a synchronous run have different weights, whatever the cause.

These learners exchange only gradients, so a difference never disappears. Some pushes therefore carry sums of the weights.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from plesio.processes import logs
from plesio.training.protocol import MODELS_DIFFER
from plesio.training.tensors.flat import Layout
from plesio.training.tensors.optimizers import MOST_SUMS, read_step

EVERY = 16  # rounds between two comparisons
SAMPLE = 1024  # the most numbers of one parameter that go into its sum
TOLERANCE = 0.01  # as a part of the norm of these numbers; other hardware can round each step differently
DRIFTED = (
    "the parameter {!r} differs between this learner and another one. "
    f"The learners exchange only gradients, so {MODELS_DIFFER}. "
    "The run saves only one model. The script probably changes the weights or the optimizer's state in a way that depends "
    "on a batch, a counter or random numbers. Make the same change in all learners, or use `--strategy localsgd`"
)


class DriftCheck:
    """Compares this learner's weights with those of the round's first learner. Owned by the main thread."""

    def __init__(self, layout: Layout, parameters: Sequence[Tensor]) -> None:
        trained = [x for x in zip(layout.names, parameters, strict=True) if x[0] not in layout.untrained and x[1].numel()]
        self._parameters = [] if layout.places else trained  # empty after the warning
        self._tolerance = max(TOLERANCE, 8 * torch.finfo(layout.dtype).eps)
        self._base = -1  # the version for which `_own` was measured
        self._own: dict[str, list[float]] = {}  # by parameter: the sum and the norm of its sample
        self._suspects: set[str] = set()  # the parameters that differed in their last comparison

    def add_sums(self, step: bytes, base: int) -> bytes:
        """Return the encoded MeanStep, with sums if a comparison is due. `base`: the number of the learner's version."""
        if base % EVERY or not self._parameters or not any((decoded := read_step(step)).groups):
            return step
        turns = -(-len(self._parameters) // MOST_SUMS)
        chosen = self._parameters[base // EVERY % turns :: turns]
        self._base, self._own = base, {name: _measure(parameter) for name, parameter in chosen}
        return msgspec.msgpack.encode(msgspec.structs.replace(decoded, sums=tuple(x[0] for x in self._own.values())))

    def compare(self, sums: Sequence[float], base: int) -> None:
        """Warn if a parameter differs twice. Once is not enough, because a learner that has missed an edit joins again."""
        own, self._own = self._own, {}
        if base != self._base or len(sums) != len(own):
            return
        pairs = zip(own.items(), sums, strict=True)
        different = {name for (name, (total, norm)), other in pairs if abs(total - other) > self._tolerance * norm}
        if repeated := different & self._suspects:
            self._parameters = []
            logs.warn(DRIFTED.format(min(repeated)))
        self._suspects = self._suspects - own.keys() | different


def _measure(parameter: Tensor) -> list[float]:
    """Return a sum and the norm of some of the parameter's numbers. Factors keep opposite differences from cancelling."""
    sample = parameter.detach().flatten()[:: (parameter.numel() // SAMPLE + 1) | 1].cpu().double()
    factors = torch.arange(len(sample), dtype=torch.float64, device="cpu").square().cos()
    return [float((sample * factors).sum()), float(sample.norm())]
