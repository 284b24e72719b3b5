"""RandomK: sends one random value of each group of neighbouring values, and a seed instead of the values' indices.

The other values are lost: use error feedback. Source: sparsified SGD with memory, Stich et al. 2018 (1809.07599).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import ClassVar, Self

import numpy as np
import torch
from torch import Tensor

from plesio.codecs.picks import Picks
from plesio.codecs.stage_format import Payload, Shape, Stamp
from plesio.errors import CodecError, UserError

MAX_GROUP = 1 << 16
SEED_BYTES = 8


@dataclass(frozen=True, init=False, repr=False)
class RandomK(Picks):
    """Picks a random value from each group of neighbouring values. of: a group's size, 1 / density. State: the next seed."""

    of: int
    name: ClassVar[str] = "randomk"

    def __init__(self, density: float | Fraction = Fraction(1, 64)) -> None:
        of = round(1 / density) if density > 0 and math.isfinite(density) else 0
        if not 1 <= of <= MAX_GROUP or abs(of * density - 1) > 1e-9:
            raise UserError(f"codec 'randomk' needs a density of 1/n with n from 1 to {MAX_GROUP}, not {density}")
        object.__setattr__(self, "of", of)

    @property
    def stamp(self) -> Stamp:
        return self.name, (self.of,)

    @classmethod
    def from_stamp(cls, *arguments: int) -> Self:
        (of,) = arguments
        return cls(Fraction(1, of) if of > 0 else 0.0)

    def __repr__(self) -> str:
        return f"randomk({Fraction(1, self.of)})"

    def init(self, like: Tensor) -> int:
        """Return the first state: the seed that picks the values of the first tensor."""
        return 0

    def side_bytes(self, shape: Shape) -> int:
        return SEED_BYTES

    def picked(self, numel: int) -> int:
        return -(-numel // self.of)

    def choose(self, flat: Tensor, side: Tensor, state: int | None) -> tuple[Tensor, int]:
        if not bool(flat.isfinite().all()):  # otherwise a NaN that is not picked would be lost silently
            raise CodecError(f"codec {self!r} cannot encode NaN or Inf; check the loss")
        seed = state or 0
        side.copy_(torch.tensor([seed], device="cpu").view(torch.uint8))
        return _random_indices(seed, len(flat), self.of), seed + 1

    def indices(self, side: Payload, numel: int) -> Tensor:
        return _random_indices(int(np.frombuffer(side, np.int64)[0]), numel, self.of)


def _random_indices(seed: int, numel: int, of: int) -> Tensor:
    """Return one random index from each group of `of` neighbours. A seed gives the same indices on every machine."""
    groups = np.arange(-(-numel // of), dtype=np.uint64)
    with np.errstate(over="ignore"):
        start = np.uint64(seed % (1 << 64)) * np.uint64(0xD1342543DE82EF95)
        mixed = groups * np.uint64(0x9E3779B97F4A7C15) + start
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):  # SplitMix64, a hash
            mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
    firsts = groups * np.uint64(of)
    sizes = np.minimum(np.uint64(of), np.uint64(numel) - firsts)
    return torch.from_numpy((firsts + mixed % np.maximum(sizes, np.uint64(1))).astype(np.int64))
