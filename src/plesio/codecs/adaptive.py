"""Adaptive: chooses, for each tensor, the most precise codec whose packet the link can send in time.

The caller reports measurements of the link with `with_link_estimate`. `LADDER` lists the codecs, the most precise first.
Adaptive selects the first codec whose packet can be sent within TIME_SHARE * (the time between two tensors). If this
codec's error on a sample of the tensor exceeds the budget, it takes a more precise codec, even if sending takes longer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from plesio.codecs.base import Codec
from plesio.codecs.cast import Bf16
from plesio.codecs.compose import Chain, ErrorFeedback
from plesio.codecs.int2 import Int2
from plesio.codecs.int4 import Int4
from plesio.codecs.int8 import Int8
from plesio.codecs.lossless import Zstd
from plesio.codecs.packets import Packet
from plesio.codecs.per_parameter import PerParameter
from plesio.codecs.reading import decode
from plesio.codecs.sign import Sign
from plesio.codecs.topk import TopK
from plesio.errors import UserError

LADDER: tuple[Codec, ...] = (Bf16(), Int8(), Int4(), Int2(), Sign(), Chain(TopK(1 / 64), Int2()))  # most precise first
FIRST_RUNG = 1  # index in LADDER of the codec that is used until the link is measured
TIME_SHARE = 0.5  # sending a packet may take this share of the time between two tensors
HYSTERESIS = 0.7  # Adaptive returns to a more precise codec only if sending takes at most this part of the allowed time
SAMPLE, SPAN = 1 << 15, 4096  # errors are measured on SAMPLE values: parts of the tensor with SPAN values each
BUDGET = 0.4  # default limit of `relative_error`; codec `sign` stays below it, and is good enough with error feedback


class LinkEstimate(NamedTuple):
    """The measured speed of the link that packets are sent on. window_s: the time from one tensor to the next."""

    bytes_per_s: float
    window_s: float


@dataclass(frozen=True)
class Choice:
    """The state of Adaptive: the newest LinkEstimate, and `rung`, the index in LADDER of the codec that was used last."""

    bytes_per_s: float = 0.0
    window_s: float = 0.0
    rung: int = FIRST_RUNG


@dataclass(frozen=True, repr=False)
class Adaptive:
    """Chooses a codec for each tensor. budget: the largest error that a packet may have, 0 to 1; see `relative_error`."""

    budget: float = BUDGET
    needs_feedback: ClassVar[bool] = True
    varies: ClassVar[bool] = True
    by_shape: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if not 0 < self.budget <= 1:
            raise UserError(f"codec 'adaptive' needs an error budget above 0 and up to 1, not {self.budget}")

    def __repr__(self) -> str:
        return "adaptive" if self.budget == BUDGET else f"adaptive({self.budget})"

    def under_feedback(self) -> Codec:
        return self

    def init(self, like: Tensor) -> Choice:
        return Choice()

    def encode(self, tensor: Tensor, state: Choice) -> tuple[Packet, Choice]:
        rung = fitting_rung([codec.wire_bytes(tensor.shape, tensor.dtype) for codec in LADDER], state)
        sample = sample_of(tensor)
        while rung and relative_error(LADDER[rung], sample) > self.budget:
            rung -= 1
        packet, _ = LADDER[rung].encode(tensor, LADDER[rung].init(tensor))
        return packet, replace(state, rung=rung)

    def wire_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return max(codec.wire_bytes(shape, dtype) for codec in LADDER)


def fitting_rung(sizes_bytes: Sequence[int], state: Choice) -> int:
    """Return the index in LADDER of the first codec whose packet the link can send in time.

    If no packet is small enough, return the index of the codec with the smallest packets. If the link was not measured
    yet, return the index of the codec that encoded the previous tensor.
    A codec that is more precise than the previous one may use only the share HYSTERESIS of the time.
    sizes_bytes: the length of each codec's packet, from the largest to the smallest.
    """
    if not state.bytes_per_s:
        return state.rung
    most = state.bytes_per_s * state.window_s * TIME_SHARE
    for rung, size in enumerate(sizes_bytes):
        if size <= (most if rung >= state.rung else HYSTERESIS * most):
            return rung
    return len(sizes_bytes) - 1


def sample_of(tensor: Tensor) -> Tensor:
    """Return a sample: (k,). It consists of parts of the tensor at equal distances. A small tensor is returned whole."""
    flat = tensor.detach().reshape(-1)
    if len(flat) <= SAMPLE:
        return flat
    starts = range(0, len(flat) - SPAN + 1, (len(flat) - SPAN) // (SAMPLE // SPAN - 1))
    return torch.cat([flat[start : start + SPAN] for start in starts])


def relative_error(codec: Codec, values: Tensor) -> float:
    """Return |x - y|^2 / |x|^2. x: the values. y: the values after encoding and decoding. If all values are 0, return 0."""
    decoded = decode(codec.encode(values, codec.init(values))[0]).double()
    exact = values.double().cpu()
    energy = float(exact.square().sum())
    return float((decoded - exact).square().sum()) / energy if energy else 0.0


def with_link_estimate(codec: Codec, state: Any, link: LinkEstimate) -> Any:
    """Return the codec's state with a new estimate of the link. Without Adaptive in the codec, it stays the same."""
    if isinstance(codec, ErrorFeedback):
        return replace(state, inner=with_link_estimate(codec.codec, state.inner, link))
    if isinstance(codec, Zstd):
        return with_link_estimate(codec.codec, state, link)
    if isinstance(codec, PerParameter):
        return tuple(with_link_estimate(own, each, link) for (own, _), each in zip(codec.parts, state, strict=True))
    return replace(state, **link._asdict()) if isinstance(codec, Adaptive) else state
