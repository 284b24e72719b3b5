"""Codecs made of other codecs: chains, and error feedback.

`encode` returns the next state and leaves the old one unchanged. So if a packet could not be sent, its
tensor can be encoded again from the old state.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from plesio.codecs.base import Codec, Stage, complete_chain, encode_stages
from plesio.codecs.packets import Packet, check_order, packet_bytes
from plesio.codecs.reading import accumulate
from plesio.errors import CodecError, UserError


@dataclass(frozen=True, init=False, repr=False)
class Chain:
    """Stages in sequence. Each encodes what the previous one computed, such as picked values. State: a tuple of states."""

    links: tuple[Stage, ...]
    varies: ClassVar[bool] = False

    def __init__(self, *links: Stage) -> None:
        if not links:
            raise UserError("a chain needs at least one codec")
        if wrong := [link for link in links if not isinstance(link, Stage)]:
            raise UserError(
                f"a chain takes codecs such as int8 and topk, not {wrong}; "
                "for error feedback, wrap the whole chain, as in ef(topk(1/64)+int8)"
            )
        object.__setattr__(self, "links", tuple(complete_chain(links)))
        check_order(self.links)

    def __repr__(self) -> str:
        return "+".join(map(repr, self.links))

    @property
    def needs_feedback(self) -> bool:
        return any(link.needs_feedback for link in self.links)

    @property
    def by_shape(self) -> bool:
        return any(link.by_shape for link in self.links)

    def under_feedback(self) -> Chain:
        return Chain(*(link.under_feedback() for link in self.links))

    def init(self, like: Tensor) -> tuple[Any, ...]:
        states = []
        for link in self.links:
            states.append(link.init(like))
            like = like.new_zeros(()).expand(link.inner_shape(tuple(like.shape)))
        return tuple(states)

    def encode(self, tensor: Tensor, state: tuple[Any, ...]) -> tuple[Packet, tuple[Any, ...]]:
        return encode_stages(self.links, tensor, state)

    def wire_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return packet_bytes(self.links, shape, dtype)


@dataclass(frozen=True)
class FeedbackState:
    """The state of ErrorFeedback. residual: the part of earlier tensors that was not sent yet, in float32 or float64."""

    residual: Tensor
    inner: Any  # the wrapped codec's state


@dataclass(frozen=True, repr=False)
class ErrorFeedback:
    """Adds to each tensor what the codec lost of earlier ones (the residual). So sum(sent) + residual = sum(inputs).

    It sends codec(tensor + decay * residual), with a decay from 0 to 1. The equation above is for a decay of 1. For others,
    sum(decay^(T-t) * sent_t) + residual = sum(decay^(T-t) * input_t) after tensor T, where t goes from 1 to T.
    Receivers see only the packets of the wrapped codec.
    Source: Seide et al. 2014; Karimireddy et al. 2019 (1901.09847).
    """

    codec: Codec
    decay: float = 1.0
    needs_feedback: ClassVar[bool] = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "codec", self.codec.under_feedback())
        if not 0 <= self.decay <= 1:
            raise UserError(f"the decay of error feedback must be between 0 and 1, not {self.decay}")

    def __repr__(self) -> str:
        return f"ef({self.codec!r})" if self.decay == 1 else f"ef({self.codec!r}, {self.decay})"

    @property
    def varies(self) -> bool:
        return self.codec.varies

    @property
    def by_shape(self) -> bool:
        return self.codec.by_shape

    def under_feedback(self) -> Codec:
        return self

    def init(self, like: Tensor) -> FeedbackState:
        """Return the first state. Its residual is zero, in float64 for a float64 tensor and in float32 for other tensors."""
        dtype = torch.promote_types(like.dtype, torch.float32)
        return FeedbackState(torch.zeros_like(like, dtype=dtype, requires_grad=False), self.codec.init(like))

    def encode(self, tensor: Tensor, state: FeedbackState) -> tuple[Packet, FeedbackState]:
        """Encode tensor + decay * residual. Raises CodecError for NaN, Inf, and a shape other than the residual's."""
        if tensor.shape != state.residual.shape:
            was, now = tuple(state.residual.shape), tuple(tensor.shape)
            raise CodecError(f"codec {self!r}: the state is for tensors of shape {was}, not {now}")
        carried = torch.add(tensor.detach(), state.residual, alpha=self.decay)
        packet, inner = self.codec.encode(carried.to(tensor.dtype), state.inner)
        return packet, FeedbackState(encoding_error(self, packet, carried), inner)

    def wire_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return self.codec.wire_bytes(shape, dtype)


def encoding_error(codec: Codec, packet: Packet, tensor: Tensor) -> Tensor:
    """Subtract the decoded packet from the tensor, in place, and return the tensor.

    Raises CodecError if the result has NaN or Inf, because a residual would keep them forever.
    """
    accumulate(packet, tensor, -1.0)
    if not math.isfinite(tensor.sum(dtype=torch.float64)):
        raise CodecError(f"codec {codec!r} cannot encode NaN or Inf; check the loss")
    return tensor


def with_feedback(codec: Codec) -> Codec:
    """Wrap the codec in ErrorFeedback if it `needs_feedback`; else return it unchanged."""
    return ErrorFeedback(codec) if codec.needs_feedback else codec


def without_feedback(codec: Codec) -> Codec:
    """Return the codec inside ErrorFeedback. Any other codec is returned unchanged."""
    return without_feedback(codec.codec) if isinstance(codec, ErrorFeedback) else codec
