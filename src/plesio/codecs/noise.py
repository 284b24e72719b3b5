"""Random numbers for stochastic rounding.

Each number is a hash of the seed, the count of earlier tensors, the value to round and its position. So it is the same on
every machine and device, for any number of threads and any chunk size. The value is hashed, too, so that learners with
the same seed do not all round up at the same positions. Not safe for cryptography.
Hash functions: SplitMix64 (Steele et al. 2014) for the seed and the count, lowbias32 (Wellons 2018) for the rest.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

ALL_32, ALL_64 = (1 << 32) - 1, (1 << 64) - 1
STEP = 0x9E3779B9  # the hash's input grows by this from one position to the next
FIRST, SECOND = 0x7FEB352D, 0x846CA68B  # the two multipliers of the hash function lowbias32
FINE = 2.0**-24  # random numbers are multiples of this


@dataclass(frozen=True)
class Noise:
    """The random numbers for one tensor. start, twist: two halves of a hash of the seed and the count of earlier tensors."""

    start: int
    twist: int

    @classmethod
    def for_tensor(cls, seed: int, count: int) -> Noise:
        """Return the random numbers for a tensor. count: how many tensors were encoded with that seed before."""
        key = _mixed_64(_mixed_64(seed) + count)
        return cls(key >> 32, key & ALL_32)

    def starts(self, first: int, rows: int, block: int) -> Tensor:
        """Return the hash's input at the start of each row: (rows,) int32. first: the first value's index in the tensor."""
        positions = torch.arange(rows, dtype=torch.int64, device="cpu") * block + first
        return ((positions * STEP + self.start) & ALL_32).to(torch.int32)

    def uniform(self, rows: Tensor, first: int) -> Tensor:
        """Return a random number from 0 to 1 - 2^-24 for each value of rows: (n, block) float32. first: see `starts`."""
        count, block = rows.shape
        steps = torch.arange(block, device=rows.device) * STEP
        hashed = (self.starts(first, count, block).to(rows.device)[:, None] + steps) ^ rows.view(torch.int32)
        hashed &= ALL_32
        hashed ^= hashed >> 16
        hashed = (hashed * FIRST & ALL_32) ^ self.twist
        hashed ^= hashed >> 15
        hashed = hashed * SECOND & ALL_32
        hashed ^= hashed >> 16
        return (hashed >> 8).float() * FINE


def _mixed_64(key: int) -> int:
    key = (key + 0x9E3779B97F4A7C15) & ALL_64
    key = (key ^ key >> 30) * 0xBF58476D1CE4E5B9 & ALL_64
    key = (key ^ key >> 27) * 0x94D049BB133111EB & ALL_64
    return key ^ key >> 31
