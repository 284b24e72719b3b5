"""Codebook: 16 levels fitted to the tensor by k-means and sent with it (4.25 bits per value at block size 64).

Values are first divided by their block's largest magnitude. Otherwise a few very large values would take most levels.
Lloyd's method fits the levels to a sample of the first tensor. It fits them again when the error on a later tensor's
sample has grown. Source: Lloyd 1982; Han et al., Deep Compression, 2016 (1510.00149).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from plesio.codecs.nf4 import LEVELS as NORMAL
from plesio.codecs.nf4 import SixteenLevels, middles
from plesio.codecs.scales import inverse_scales, largest_magnitudes, round_scales
from plesio.codecs.stage_format import Payload, Shape, Stamp
from plesio.errors import CodecError, UserError

SAMPLE = 1 << 16  # levels are fitted to about this number of values
MAX_STEPS = 30  # Lloyd's method ends after this number of steps at the latest
DRIFT = 1.05  # levels are fitted again when their error exceeds DRIFT * (the error after the last fit)
LEAST_GAIN = 1e-3  # Lloyd's method ends after a step that reduces the error by less than LEAST_GAIN * error


@dataclass(frozen=True)
class Sample:
    """The values to which levels are fitted. values: (n,) float64, each divided by its block's largest magnitude.

    weights: (n,), the factor for each value's squared error: proportional to the square of the block's largest magnitude.
    """

    values: Tensor
    weights: Tensor


@dataclass(frozen=True)
class Fitted:
    """The state of Codebook. levels: (16,) float32. error: their `distortion` after the last fit; -1 before any fit."""

    levels: Tensor
    error: float


@dataclass(frozen=True, init=False, repr=False)
class Codebook(SixteenLevels):
    """Quantises to fitted levels, which the payload's head contains as float32. size: the number of levels, always 16."""

    size: int
    name: ClassVar[str] = "codebook"
    head_bytes: ClassVar[int] = 64

    def __init__(self, size: int = 16, block: int = 64) -> None:
        object.__setattr__(self, "size", size)
        object.__setattr__(self, "block", block)
        self.__post_init__()
        if size != 16:
            raise UserError(f"codec 'codebook' has 16 levels, not {size}")

    @property
    def stamp(self) -> Stamp:
        return self.name, (self.size, self.block)

    def __repr__(self) -> str:
        return f"codebook({self.size})" if self == Codebook(self.size) else f"codebook({self.size}, {self.block})"

    def init(self, like: Tensor) -> Fitted:
        """Return the levels of NF4, from which the first fit starts."""
        return Fitted(torch.tensor(NORMAL, device="cpu"), -1.0)

    def prepare(self, flat: Tensor, head: Tensor, state: Fitted | None) -> Fitted:
        """Write the levels into the head. They are fitted to the first tensor, and again when their error has grown."""
        sample, fitted = _sample(flat, self.block), state or self.init(flat)
        if distortion(sample, fitted.levels) > DRIFT * fitted.error:
            fitted = lloyd(sample, fitted.levels)
        head.copy_(fitted.levels.view(torch.uint8))
        return fitted

    def widen(self, head: Tensor) -> None:
        head[:4].view(torch.float32).fill_(-1)
        head[-4:].view(torch.float32).fill_(1)

    def levels(self, head: Payload) -> Tensor:
        return torch.from_numpy(np.frombuffer(head, np.uint8).copy().view(np.float32))

    def check(self, payload: Payload, shape: Shape, dtype: torch.dtype) -> None:
        """Raise CodecError if levels do not ascend or are not between -1 and 1, or if a scale is wrong (Blocks.check)."""
        levels = self.levels(payload[: self.head_bytes])
        if not bool((levels.abs() <= 1).all()) or not bool((levels.diff() >= 0).all()):
            raise CodecError(f"a packet of codec {self!r} is invalid: its levels must ascend and lie between -1 and 1")
        super().check(payload, shape, dtype)


def _sample(flat: Tensor, block: int) -> Sample:
    """Return a sample on the CPU. It has blocks at equal distances, but no blocks of zeros, and none with NaN or Inf."""
    blocks = max(1, flat.numel() // block)
    picked = torch.arange(0, blocks, max(1, blocks * block // SAMPLE), device=flat.device)
    whole = flat if flat.numel() >= block else torch.nn.functional.pad(flat, (0, block - flat.numel()))
    rows = whole[: blocks * block].view(-1, block)[picked].float().cpu()
    top = largest_magnitudes(rows)
    usable = top.isfinite() & (top > 0)
    rows, top = rows[usable], top[usable]
    weights = (top.double() / top.double().max()).square() if len(top) else top.double()
    values = (rows * inverse_scales(round_scales(top, top, 1))).double()
    return Sample(values.reshape(-1), weights.repeat_interleave(block))


def distortion(sample: Sample, levels: Tensor) -> float:
    """Return the weighted mean squared error after rounding a sample to the levels, or 0 for a sample without values."""
    if not len(sample.values):
        return 0.0
    exact = levels.double()
    distance = sample.values - exact[torch.bucketize(sample.values, middles(exact))]
    return float((distance.square() * sample.weights).sum() / sample.weights.sum())


def lloyd(sample: Sample, levels: Tensor) -> Fitted:
    """Move each level to the mean of the values nearest to it. Repeat this until the error hardly decreases.

    levels: (k,), ascending.
    """
    best = Fitted(levels, distortion(sample, levels))
    for _ in range(MAX_STEPS if len(sample.values) else 0):
        exact, size = best.levels.double(), len(levels)
        nearest = torch.bucketize(sample.values, middles(exact))
        total = torch.bincount(nearest, sample.weights, minlength=size)
        means = torch.bincount(nearest, sample.values * sample.weights, minlength=size) / total
        moved = torch.where(total > 0, means, exact).float().clamp_(-1, 1).sort().values
        error = distortion(sample, moved)
        if error >= best.error:
            break
        gain, best = 1 - error / best.error, Fitted(moved, error)
        if gain < LEAST_GAIN:
            break
    return best
