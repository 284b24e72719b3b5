"""Codecs for a vector that contains the values of all parameters of a model. Learners send such vectors.

ByRole and powersgd need the name or the shape of each parameter. `for_flat_parameters` makes a codec that splits the
vector into parameters again.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import torch
from torch import Tensor

from plesio.codecs.base import Codec
from plesio.codecs.compose import ErrorFeedback
from plesio.codecs.lossless import Zstd
from plesio.codecs.packets import Packet, dtype_name, header_bytes
from plesio.codecs.pieces import Pieces, joined_bytes, packet_of, pieces_of
from plesio.codecs.roles import ByRole
from plesio.codecs.stage_format import Shape
from plesio.errors import CodecError


def for_parameter(codec: Codec, name: str, shape: Sequence[int]) -> Codec:
    """Return `codec` for one parameter: replace any ByRole in it by the codec that ByRole uses for this parameter."""
    if isinstance(codec, (ErrorFeedback, Zstd)):
        return replace(codec, codec=for_parameter(codec.codec, name, shape))
    return for_parameter(codec.of(name, shape), name, shape) if isinstance(codec, ByRole) else codec


def for_flat_parameters(codec: Codec, names: Sequence[str], shapes: Sequence[Sequence[int]]) -> Codec:
    """Return the codec for a vector of all parameters. `names`, `shapes`: one for each parameter, in the vector's order."""
    if isinstance(codec, (ErrorFeedback, Zstd)):
        return replace(codec, codec=for_flat_parameters(codec.codec, names, shapes))
    if not codec.by_shape:
        return codec
    parts: list[tuple[Codec, Shape]] = []
    for name, shape in zip(names, shapes, strict=True):
        own, numel = for_parameter(codec, name, shape), math.prod(shape)
        alone = own.by_shape and len(shape) > 1
        if not alone and parts and parts[-1][0] == own and len(parts[-1][1]) == 1:
            numel += parts.pop()[1][0]  # neighbouring parameters with the same codec become one part
        parts.append((own, tuple(shape) if alone else (numel,)))
    return PerParameter(codec, tuple(parts))


@dataclass(frozen=True, repr=False)
class PerParameter:
    """Splits a flat vector into parts, and encodes each with its own codec and shape. The state has an entry for each part.

    codec: the codec that the user chose for the whole vector. `for_flat_parameters` derives the parts from it.
    """

    codec: Codec
    parts: tuple[tuple[Codec, Shape], ...]
    by_shape: ClassVar[bool] = False  # it encodes only vectors

    def __repr__(self) -> str:
        return repr(self.codec)

    @property
    def needs_feedback(self) -> bool:
        return any(codec.needs_feedback for codec, _ in self.parts)

    @property
    def varies(self) -> bool:
        return any(codec.varies for codec, _ in self.parts)

    def under_feedback(self) -> Codec:
        parts = tuple((codec.under_feedback(), shape) for codec, shape in self.parts)
        return PerParameter(self.codec.under_feedback(), parts)

    def init(self, like: Tensor) -> tuple[Any, ...]:
        return tuple(codec.init(part) for (codec, _), part in zip(self.parts, self._split(like.detach()), strict=True))

    def encode(self, tensor: Tensor, state: tuple[Any, ...]) -> tuple[Packet, tuple[Any, ...]]:
        pieces, after = [], []
        for (codec, _), part, own in zip(self.parts, self._split(tensor.detach()), state, strict=True):
            packet, next_state = codec.encode(part, own)
            pieces += pieces_of(packet)
            after.append(next_state)
        return packet_of(pieces, dtype_name(tensor.dtype), tuple(tensor.shape)), tuple(after)

    def wire_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        sizes = [codec.wire_bytes(own, dtype) for codec, own in self.parts]
        return len(header_bytes((Pieces().stamp,), dtype_name(dtype), tuple(shape))) + joined_bytes(sizes)

    def _split(self, flat: Tensor) -> list[Tensor]:
        sizes = [math.prod(shape) for _, shape in self.parts]
        if tuple(flat.shape) != (sum(sizes),):
            raise CodecError(f"codec {self!r} needs a vector of {sum(sizes)} values, not the shape {tuple(flat.shape)}")
        parts = torch.split(flat, sizes)
        return [part.view(shape) for part, (_, shape) in zip(parts, self.parts, strict=True)]
