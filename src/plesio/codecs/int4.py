"""Int4: sends each value as a multiple, -7 to 7, of its block's 16-bit scale (4.13 bits per value at block size 128)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from plesio.codecs.blocks import Blocks
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.scales import divide_exactly, inverse_scales, largest_magnitudes, round_scales
from plesio.codecs.stage_format import Payload

LEVELS, OFFSET = 7, 8


@dataclass(frozen=True, repr=False)
class Int4(Blocks):
    """Rounds to multiples of the scale, which is the block's largest magnitude / 7. A code is the multiple + 8."""

    block: int = 128
    name: ClassVar[str] = "int4"
    bits: ClassVar[int] = 4
    rule: ClassVar[str | None] = "multiples"

    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        top = largest_magnitudes(rows)
        scales = round_scales(divide_exactly(top, LEVELS), top, LEVELS)
        return scales, ((rows * inverse_scales(scales)).round_() + OFFSET).to(torch.uint8)

    def levels(self, head: Payload) -> Tensor:
        """Return which multiple of the scale each code means. Code 0, which plesio never writes, means -7."""
        return torch.arange(-OFFSET, OFFSET, dtype=torch.float32, device="cpu").clamp_(min=-LEVELS)

    def quantise_compiled(self, loops: Any, rows: Any, scales: Any, codes: Any, head: Payload, padding: int) -> int:
        return run_on_threads(loops.encode_int4, [rows, scales, codes])

    def read_compiled(self, loops: Any, rows: list[Any], weight: float | None, head: Payload) -> None:
        loops.decode_past_caches(loops.decode_int4, rows, weight)
