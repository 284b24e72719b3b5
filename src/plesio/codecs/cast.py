"""Casts are codecs that send values in the dtype of the tensor or in 16 bits, without a scale.

NaN and Inf stay NaN and Inf. Casts refuse a finite value that would become Inf in the narrower dtype.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from plesio.codecs.base import CHUNK, Stage, copy_from_payload
from plesio.codecs.stage_format import Adder, Payload
from plesio.errors import CodecError


class Cast(Stage):
    """Base class of casts. They round to nearest, ties to even. target: the dtype to send. None: the dtype of the tensor."""

    target: ClassVar[torch.dtype | None]

    @property
    def unit(self) -> int:
        return 1

    def payload_bytes(self, numel: int, dtype: torch.dtype) -> int:
        return numel * (self.target or dtype).itemsize

    def write(self, flat: Tensor, payload: Tensor, state: Any) -> None:
        """See StageFormat.write. Raises CodecError if a finite value is too large for the target."""
        out = payload.view(self.target or flat.dtype)
        # A GPU tensor is copied in one step, because the host waits for each copy.
        step = CHUNK if flat.device.type == "cpu" else max(1, flat.numel())
        for start in range(0, flat.numel(), step):
            part, sent = flat[start : start + step], out[start : start + step]
            cast = sent.copy_(part) if part.device.type == "cpu" else part.to(sent.dtype)
            if cast is not sent:
                sent.copy_(cast)
            largest = torch.finfo(sent.dtype).max
            if cast.dtype == part.dtype or bool(torch.stack(torch.aminmax(part)).abs().max() <= largest):
                continue
            if bool((cast.isinf() != part.isinf()).any()):
                raise overflow(self, sent.dtype)

    def read(self, payload: Payload, numel: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
        sent = self.target or dtype
        buffer = torch.empty(min(CHUNK, numel), dtype=sent, device="cpu")
        for start in range(0, numel, CHUNK):
            yield start, copy_from_payload(buffer[: numel - start], payload, start * sent.itemsize).to(dtype)

    def adder(
        self, payloads: Sequence[Payload], weights: Sequence[float], numel: int, dtype: torch.dtype, into: torch.dtype
    ) -> Adder:
        sent = self.target or dtype

        def add(start: int, piece: Tensor) -> None:
            values = torch.empty(len(piece), dtype=sent, device="cpu")
            for payload, weight in zip(payloads, weights, strict=True):
                piece.add_(copy_from_payload(values, payload, start * sent.itemsize).to(dtype), alpha=weight)

        return add


def overflow(codec: Stage, dtype: torch.dtype) -> CodecError:
    """Return the error for a finite value that is too large for `dtype`, the dtype that is sent."""
    return CodecError(f"codec {codec!r} cannot encode values beyond {torch.finfo(dtype).max:.5g}; use 'none'")


@dataclass(frozen=True, repr=False)
class Identity(Cast):
    """Sends the unchanged values."""

    name: ClassVar[str] = "none"
    target: ClassVar[torch.dtype | None] = None
    needs_feedback: ClassVar[bool] = False


@dataclass(frozen=True, repr=False)
class Bf16(Cast):
    """bfloat16: 8 bits of precision, the range of float32."""

    name: ClassVar[str] = "bf16"
    target: ClassVar[torch.dtype | None] = torch.bfloat16


@dataclass(frozen=True, repr=False)
class Fp16(Cast):
    """float16: 11 bits of precision, values up to 65504."""

    name: ClassVar[str] = "fp16"
    target: ClassVar[torch.dtype | None] = torch.float16
