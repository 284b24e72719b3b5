"""NF4: sends each value as one of 16 quantiles of a normal distribution, times its block's largest magnitude.

That magnitude is sent in 16 bits (4.25 bits per value at block size 64). Source: QLoRA, Dettmers et al. 2023 (2305.14314).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from plesio.codecs.blocks import Blocks
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.scales import LEVEL_STEPS, inverse_scales, largest_magnitudes, round_scales
from plesio.codecs.stage_format import Payload

LEVELS = (
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334,
    -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
)  # fmt: skip


def middles(levels: Tensor) -> Tensor:
    """Return the middles between neighbouring levels. levels: (k,), ascending. Returns (k - 1,)."""
    return (levels[1:] + levels[:-1]) / 2


def thresholds_between(levels: Tensor) -> Tensor:
    """Return `middles(levels)` * LEVEL_STEPS, rounded to int16: (k - 1,). A value above a threshold gets a higher level."""
    return (middles(levels) * LEVEL_STEPS).round().to(torch.int16)


THRESHOLDS = thresholds_between(torch.tensor(LEVELS, device="cpu"))


@dataclass(frozen=True, repr=False)
class SixteenLevels(Blocks):
    """Base class of quantisers that round to the nearest of 16 levels, which ascend and lie between -1 and 1."""

    bits: ClassVar[int] = 4
    rule: ClassVar[str | None] = "levels"

    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        top = largest_magnitudes(rows)
        scales = round_scales(top, top, 1)
        steps = (rows * inverse_scales(scales) * LEVEL_STEPS).round_()
        return scales, torch.bucketize(steps, self.thresholds(head).float().to(rows.device)).to(torch.uint8)

    def thresholds(self, head: Payload) -> Tensor:
        return thresholds_between(self.levels(head))

    def quantise_compiled(self, loops: Any, rows: Any, scales: Any, codes: Any, head: Payload, padding: int) -> int:
        thresholds = self.thresholds(head).numpy()
        return run_on_threads(loops.encode_levels, [rows, scales, codes], thresholds, buffer_values=self.block // 2)

    def read_compiled(self, loops: Any, rows: list[Any], weight: float | None, head: Payload) -> None:
        levels = self.levels(head).numpy()
        loops.decode(loops.decode_sixteen, rows, weight, levels, buffer_values=loops.PAIRS + 2 * self.block)


@dataclass(frozen=True, repr=False)
class NF4(SixteenLevels):
    """Quantises every tensor to the same levels: the quantiles of a normal distribution."""

    block: int = 64
    name: ClassVar[str] = "nf4"

    def levels(self, head: Payload) -> Tensor:
        return torch.tensor(LEVELS, device="cpu")

    def thresholds(self, head: Payload) -> Tensor:
        return THRESHOLDS if type(self) is NF4 else super().thresholds(head)  # a subclass may have other levels
