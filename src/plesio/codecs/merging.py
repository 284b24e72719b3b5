"""Computes the weighted sum of several packets piece by piece. The synchronizer of a run merges pushes in this way.

A piece of the sum stays in the processor's cache, and memory for the whole sum is not needed. If a packet can only be
decoded as a whole (randomk, powersgd, codecs of other packages), the whole sum is computed first.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from plesio.codecs.base import empty_bytes
from plesio.codecs.packets import Packet, StagePayload, checked_parts, dtype_of
from plesio.codecs.reading import accumulate, deciding_part, decode_parts
from plesio.codecs.stage_format import Adder
from plesio.errors import CodecError

PIECE = 1 << 19  # a piece has this many values for each thread: fewer would be slower, more would not fit in the cache
ALIGNED = 64  # the number of values in a piece is a multiple of this, so that torch rounds pieces like a whole tensor


def merged(
    packets: Sequence[Packet], weights: Sequence[float], into: Tensor | None = None
) -> Iterator[tuple[int, Tensor]]:
    """Yield the sum of weight * decode(packet) in consecutive 1-D pieces, as (start index, piece).

    The function adds the packets in the given order.
    `into`: a 1-D tensor that receives the whole sum. Its dtype must be `sums_dtype(packets)`.
    Without `into`, a piece may overwrite the previous one, so copy each piece that you want to keep.
    Raises CodecError before the first piece if the packets' shapes differ, or if a packet cannot be decoded.
    """
    if any(packet.shape != packets[0].shape for packet in packets):
        raise CodecError(f"packets of different shapes cannot be merged: {sorted({each.shape for each in packets})}")
    parts = [checked_parts(packet) for packet in packets]
    numel, step = math.prod(packets[0].shape), _piece_size(parts)
    if step is None:
        into = _sum_of_whole(packets, weights, into)
    adders = [] if step is None else list(_adders(packets, parts, weights))
    step = step or PIECE
    buffer = torch.empty(min(step, numel), dtype=sums_dtype(packets), device="cpu") if into is None else into
    for start in range(0, numel, step):
        piece = buffer[: numel - start] if into is None else into[start : start + step]
        if adders:
            piece.zero_()
        for add in adders:
            add(start, piece)
        yield start, piece


def sums_dtype(packets: Sequence[Packet]) -> torch.dtype:
    """Return the dtype for the sum of the packets: float64 if a packet has it, else float32, even for 16-bit packets."""
    return functools.reduce(torch.promote_types, map(dtype_of, packets), torch.float32)


def _piece_size(packets: Sequence[list[StagePayload]]) -> int | None:
    """Return the number of values in a piece, or None if one of the packets can only be decoded as a whole."""
    unit = math.lcm(ALIGNED, *(parts[deciding_part(parts)].stage.unit for parts in packets))
    return PIECE * torch.get_num_threads() // unit * unit or None if unit else None


def _sum_of_whole(packets: Sequence[Packet], weights: Sequence[float], into: Tensor | None) -> Tensor:
    """Add packets that can only be decoded as a whole. Returns their weighted sum, (numel,), in `into` or in new memory."""
    if into is None:
        dtype = sums_dtype(packets)
        into = empty_bytes(math.prod(packets[0].shape) * dtype.itemsize).view(dtype)
    total = into.zero_().view(packets[0].shape)
    for packet, weight in zip(packets, weights, strict=True):
        accumulate(packet, total, weight)
    return into


def _adders(
    packets: Sequence[Packet], parts_of: Sequence[list[StagePayload]], weights: Sequence[float]
) -> Iterator[Adder]:
    """Yield functions that add packets to a piece. One function may add several packets with the same codec and dtype."""
    given = zip(packets, parts_of, weights, strict=True)
    for _, successive in itertools.groupby(given, lambda one: (one[0].stages, one[0].dtype)):
        group = list(successive)
        packet, parts, _ = group[0]
        at, dtype = deciding_part(parts), dtype_of(packet)
        if at == len(parts) - 1:
            payloads, own_weights = [own[at].data for _, own, _ in group], [weight for *_, weight in group]
            yield parts[at].stage.adder(payloads, own_weights, parts[at].numel, dtype, sums_dtype(packets))
        else:
            yield from (_adder_of_picked(own, at, dtype, weight) for _, own, weight in group)


def _adder_of_picked(parts: list[StagePayload], at: int, dtype: torch.dtype, weight: float) -> Adder:
    """Decode a packet's picked values. Return a function that adds them to a piece. `at`: the picking stage's index."""
    inner, side = decode_parts(parts[at + 1 :], dtype), parts[at].data
    return lambda start, piece: parts[at].stage.add_piece(side, inner, start, piece, weight)
