"""The interface of all codecs, and the base class of registered codecs.

Codecs are immutable. What a codec must remember from one tensor to the next is its state, which the caller keeps.
Most codecs process a tensor in chunks of 256k values, so that temporary tensors fit into the processor's cache.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Protocol

import numpy as np
import torch
from torch import Tensor

from plesio import registry
from plesio.codecs.packets import VERSION, Packet, dtype_name, packet_bytes, payload_layout
from plesio.codecs.stage_format import Payload, StageFormat

CHUNK = 1 << 18  # number of values that are encoded or decoded at a time


class Codec(Protocol):
    """Turns tensors into packets. `repr` returns a text, such as "int8(128)", from which `parse` creates the codec again."""

    @property
    def needs_feedback(self) -> bool:
        """Whether encoding loses a part of the tensor that ErrorFeedback should add to the next tensor."""

    @property
    def varies(self) -> bool:
        """Whether the length of a packet depends on the tensor's values, and not only on its shape and dtype."""

    @property
    def by_shape(self) -> bool:
        """Whether the codec encodes a matrix differently from a vector with the same values."""

    def under_feedback(self) -> Codec:
        """Return the codec that ErrorFeedback uses: this one, or a variant that keeps the residual bounded."""

    def init(self, like: Tensor) -> Any:
        """Return the state with which the first tensor is encoded, or None for a stateless codec.

        like: a tensor with the shape, dtype and device of the tensors to encode. A state consists of tensors and numbers,
        in tuples and frozen dataclasses. All states of a codec have the same structure, which `load_state` checks.
        """

    def encode(self, tensor: Tensor, state: Any) -> tuple[Packet, Any]:
        """Encode a tensor of any shape, strides and device. Returns the packet and the next state; `state` stays unchanged.

        Raises CodecError for a dtype that is not in packets.FLOATS, and for values that the codec cannot encode.
        """

    def wire_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the exact length of a packet in bytes. If the codec `varies`, return the largest possible length."""


class Stage(StageFormat):
    """A registered codec. It can be used alone, or as one stage of a chain.

    Subclasses are frozen dataclasses. Their fields are the codec's arguments, as ints. Invalid arguments raise UserError.
    """

    needs_feedback: ClassVar[bool] = True
    by_shape: ClassVar[bool] = False

    def __repr__(self) -> str:
        arguments = ", ".join(map(str, self.stamp[1]))
        return self.name if self == type(self)() else f"{self.name}({arguments})"

    def init(self, like: Tensor) -> Any:
        """Return None: by default a stage has no state."""
        return None

    def encode(self, tensor: Tensor, state: Any = None) -> tuple[Packet, Any]:
        stages = complete_chain([self])
        packet, after = encode_stages(stages, tensor, (state, *([None] * (len(stages) - 1))))
        return packet, after[0]

    def wire_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return packet_bytes(complete_chain([self]), shape, dtype)

    def under_feedback(self) -> Stage:
        return self


def complete_chain(stages: Sequence[Stage]) -> list[Stage]:
    """Return the stages. If the last one does not turn values into bytes, the codec `none` is added at the end."""
    return [*stages] if stages[-1].can_end else [*stages, registry.STAGES.load("none")()]


def encode_stages(stages: Sequence[Stage], tensor: Tensor, states: Sequence[Any]) -> tuple[Packet, tuple[Any, ...]]:
    """Encode a tensor with one stage after the other. Returns the packet and the next state of each stage."""
    dtype, shape = dtype_name(tensor.dtype), tuple(tensor.shape)
    parts = payload_layout(stages, shape, tensor.dtype)
    payload = empty_bytes(parts[-1].offset + parts[-1].size_bytes)
    current, after = tensor.detach(), []
    for stage, part, state in zip(stages[:-1], parts[:-1], states[:-1], strict=True):
        end = part.offset + part.size_bytes
        payload[end : end + -end % 8] = 0
        current, next_state = stage.split(current, payload[part.offset : end], state)
        after.append(next_state)
    after.append(stages[-1].write(current.reshape(-1), payload[parts[-1].offset :], states[-1]))
    stamps = tuple(stage.stamp for stage in stages)
    return Packet(VERSION, stamps, dtype, shape, payload.numpy().data), tuple(after)


def empty_bytes(size_bytes: int) -> Tensor:
    """Return uninitialised memory: (size_bytes,) uint8. Numpy allocates it, because torch would not reuse freed memory."""
    if not size_bytes:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.from_numpy(np.empty(size_bytes, np.uint8))


def copy_from_payload(out: Tensor, payload: Payload, offset_bytes: int) -> Tensor:
    """Fill `out` with the bytes that start at an offset in the payload. out: (k,), contiguous. Returns `out`."""
    raw = out.view(torch.uint8).numpy()
    raw[:] = np.frombuffer(payload, np.uint8, raw.size, offset_bytes)
    return out
