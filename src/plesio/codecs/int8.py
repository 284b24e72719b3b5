"""Int8: each block has a float32 scale. A value is sent as round(value / scale), in 8.13 bits at block size 256."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from plesio.codecs import kernels
from plesio.codecs.blocks import Blocks
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.scales import INT8_SCALE_MASK, SMALLEST_SCALE, divide_exactly, largest_magnitudes
from plesio.codecs.stage_format import Adder, Payload

LEVELS = 127


@dataclass(frozen=True, repr=False)
class Int8(Blocks):
    """Rounds to multiples of the scale, which is the block's largest magnitude / 127. A code is the multiple as int8."""

    block: int = 256
    name: ClassVar[str] = "int8"
    bits: ClassVar[int] = 8
    rule: ClassVar[str | None] = "multiples"
    wide: ClassVar[bool] = True

    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        scales = divide_exactly(largest_magnitudes(rows), LEVELS)
        scales.view(torch.int32).bitwise_and_(INT8_SCALE_MASK)
        scales = torch.where(scales.isfinite(), scales.clamp(min=SMALLEST_SCALE), scales)
        codes = (rows * (1.0 / scales)[:, None]).round_().to(torch.int8)
        return scales, codes.view(torch.uint8)

    def levels(self, head: Payload) -> Tensor:
        """Return which multiple of the scale each code means. Code 128, which plesio never writes, means -127."""
        return torch.arange(256, dtype=torch.uint8, device="cpu").view(torch.int8).float().clamp_(min=-LEVELS)

    def quantise_compiled(self, loops: Any, rows: Any, scales: Any, codes: Any, head: Payload, padding: int) -> int:
        return run_on_threads(loops.encode_int8, [rows, scales, codes.view(np.int8)])

    def read_compiled(self, loops: Any, rows: list[Any], weight: float | None, head: Payload) -> None:
        scales, codes, out = rows
        loops.decode_past_caches(loops.decode_int8, [scales.view(np.float32), codes.view(np.int8), out], weight)

    def adder(
        self, payloads: Sequence[Payload], weights: Sequence[float], numel: int, dtype: torch.dtype, into: torch.dtype
    ) -> Adder:
        """See StageFormat.adder. The returned function adds four payloads at a time, and then up to three remaining ones."""
        fours, block = len(payloads) // 4 * 4, self.block
        loops = kernels.compiled_loops("sums") if self.has_loops and self.rule == "multiples" else None
        if loops is None or not fours or not dtype == into == torch.float32 or numel < max(kernels.FEW, block):
            return super().adder(payloads, weights, numel, dtype, into)
        rows, factors = self._whole_rows(payloads[:fours], numel), np.array(weights[:fours], np.float32)
        add_others = super().adder(payloads[fours:], weights[fours:], numel, dtype, into)
        add_tail = super().adder(payloads[:fours], weights[:fours], numel, dtype, into) if numel % block else None

        def add(start: int, piece: Tensor) -> None:
            first, end = start // block, len(piece) // block * block
            out = piece[:end].numpy().reshape(-1, block)
            run_on_threads(loops.add_fours, [*(each[first : first + len(out)] for each in rows), out], factors)
            if end < len(piece) and add_tail is not None:
                add_tail(start + end, piece[end:])
            add_others(start, piece)

        return add

    def _whole_rows(self, payloads: Sequence[Payload], numel: int) -> list[Any]:
        """Return [scales, codes, scales, codes, ..]: two arrays for each payload. A shorter last block is left out."""
        whole, rows = numel // self.block, []
        for arrays in (self.arrays(payload, numel) for payload in payloads):
            codes = arrays.codes[: whole * self.block].view(np.int8).reshape(whole, -1)
            codes.flags.writeable = False  # as in received packets; numba would compile again for writable arrays
            rows += [arrays.scales[:whole].view(np.float32), codes]
        return rows
