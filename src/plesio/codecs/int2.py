"""Int2: rounds each value to plus or minus one of its block's two magnitudes (2.25 bits per value at block size 128).

Two steps of Lloyd's method divide a block's values into small and large ones. The block's magnitudes are the
mean of the small ones and the mean of the large ones. This is close to the best choice for any distribution, including
the values that top-k picks. For normally distributed values, the mean squared error is 0.12 of the variance.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from plesio.codecs.blocks import Blocks
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.scales import largest_magnitudes, round_scales
from plesio.codecs.stage_format import Payload

STEPS = 2  # how many steps of Lloyd's method the codec does for each block


@dataclass(frozen=True, repr=False)
class Int2(Blocks):
    """A block has two scales. A code's upper bit is 1 for plus, and its lower bit is 1 for the larger scale."""

    block: int = 128
    name: ClassVar[str] = "int2"
    bits: ClassVar[int] = 2
    rule: ClassVar[str | None] = "pairs"
    scales_per_block: ClassVar[int] = 2

    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        top, sizes = largest_magnitudes(rows), rows.double().abs()
        counts = self.counts(len(rows), padding).to(rows.device)
        is_value = torch.arange(self.block, device=rows.device) < counts[:, None]
        edge = sizes.sum(1) / counts  # separates the small values from the large ones
        for _ in range(STEPS):
            above = sizes > edge[:, None]
            count_above = above.sum(1)
            high = torch.where(above, sizes, 0.0).sum(1) / count_above.clamp(min=1)
            low = torch.where(is_value & ~above, sizes, 0.0).sum(1) / (counts - count_above).clamp(min=1)
            high = torch.where(count_above > 0, high, low)
            edge = (high + low) / 2
        pair = torch.stack([round_scales(means.float(), top, 1) for means in (low, high)], 1)
        larger = sizes > ((pair[:, 0] + pair[:, 1]) / 2)[:, None]
        return pair, (~rows.signbit()).to(torch.uint8) << 1 | larger.to(torch.uint8)

    def levels(self, head: Payload) -> Tensor:
        return torch.tensor([-1.0, -1.0, 1.0, 1.0], device="cpu")

    def dequantise(self, codes: Tensor, scales: Tensor, head: Payload) -> Tensor:
        return super().dequantise(codes, torch.where(codes & 1 == 1, scales[:, 1], scales[:, 0]), head)

    def quantise_compiled(self, loops: Any, rows: Any, scales: Any, codes: Any, head: Payload, padding: int) -> int:
        return run_on_threads(loops.encode_int2, [rows, self.counts(len(rows), padding).numpy(), scales, codes], STEPS)

    def read_compiled(self, loops: Any, rows: list[Any], weight: float | None, head: Payload) -> None:
        loops.decode(loops.decode_int2, rows, weight)
