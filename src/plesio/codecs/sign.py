"""Sign: sends each value's sign, and each block's mean magnitude in 16 bits (1.02 bits per value at block size 1024).

Source: 1-bit SGD, Seide et al. 2014; signSGD with error feedback, Karimireddy et al. 2019 (1901.09847).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from plesio.codecs.blocks import Blocks
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.scales import largest_magnitudes, round_scales
from plesio.codecs.stage_format import Payload


@dataclass(frozen=True, repr=False)
class Sign(Blocks):
    """Turns each value into plus or minus the mean magnitude of its block."""

    block: int = 1024
    name: ClassVar[str] = "sign"
    bits: ClassVar[int] = 1
    rule: ClassVar[str | None] = "signs"

    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        top, sums = largest_magnitudes(rows), rows.double().abs().sum(1)  # float64: the order of summing has no effect
        means = torch.where(top.isfinite(), sums / self.counts(len(rows), padding).to(rows.device), top).float()
        return round_scales(means, top, 1), (~rows.signbit()).to(torch.uint8)

    def levels(self, head: Payload) -> Tensor:
        return torch.tensor([-1.0, 1.0], device="cpu")

    def quantise_compiled(self, loops: Any, rows: Any, scales: Any, codes: Any, head: Payload, padding: int) -> int:
        sums = np.empty(len(rows), np.float64)
        bad_row = run_on_threads(loops.encode_sign, [rows, sums, codes], buffer_values=self.block // 4)
        if bad_row == -1:
            top = torch.from_numpy(sums)  # sums are enough here: round_scales only tests whether `top` is 0
            means = (top / self.counts(len(rows), padding)).float()
            self.store_scales(round_scales(means, top, 1).float(), scales)
        return bad_row

    def read_compiled(self, loops: Any, rows: list[Any], weight: float | None, head: Payload) -> None:
        loops.decode(loops.decode_sign, rows, weight)
