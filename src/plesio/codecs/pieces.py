"""Pieces: a packet that contains one tensor as several packets, each of which may be compressed with zstd (RFC 8878).

The codecs Zstd and PerParameter produce such packets. Users cannot choose the codec `pieces` itself.
The payload consists of the number of pieces (4 bytes), two lengths for each piece (8 bytes each), and the pieces. The
first length is that of the piece in the payload. The second is its length before compression, or 0 without compression.
A piece cannot contain pieces.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Sequence
from compression import zstd as zstd
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from plesio.codecs.base import Stage
from plesio.codecs.packets import VERSION, Packet, checked_parts, dtype_of, parse_packet
from plesio.codecs.reading import accumulate, decode, is_finite
from plesio.codecs.stage_format import Payload, Shape
from plesio.errors import CodecError

# A packet is refused if its pieces decompress to more than the size of the tensor and these extra bytes.
EXTRA_PIECE_BYTES = 512  # extra bytes allowed per piece, for its header
EXTRA_VALUE_BYTES = 5  # extra bytes allowed per value, which may have a scale and a code
_COUNT, _ROW = struct.Struct("<I"), struct.Struct("<QQ")


class Piece(NamedTuple):
    """A packet inside a packet, as bytes. before_bytes: its length before compression, or 0 if it is not compressed."""

    data: Payload
    before_bytes: int = 0


@dataclass(frozen=True, repr=False)
class Pieces(Stage):
    """Decodes a packet that consists of pieces. Such a packet has no other stage. `packet_of` creates it."""

    name: ClassVar[str] = "pieces"
    varies: ClassVar[bool] = True
    can_lead: ClassVar[bool] = False

    def unpacked(self, payload: Payload, shape: Shape, dtype: torch.dtype) -> Payload:
        pieces = split(payload)
        numel = math.prod(shape)
        limit = numel * (dtype.itemsize + EXTRA_VALUE_BYTES) + EXTRA_PIECE_BYTES * len(pieces)
        if (size_bytes := sum(piece.before_bytes for piece in pieces)) > limit:
            raise CodecError(f"the pieces of a packet decompress to {size_bytes} bytes, too large for shape {shape}")
        plain = [_decompressed(piece) for piece in pieces]
        packets = [parse_packet(data) for data in plain]
        if any(packet.stages[0][0] == self.name for packet in packets):
            raise CodecError("a piece of a packet has pieces of its own, which is not allowed")
        for packet in packets:
            checked_parts(packet)
        if any(dtype_of(packet) != dtype for packet in packets):
            raise CodecError(f"a piece of a packet has another dtype than the packet, which has {dtype}")
        if (found := sum(math.prod(packet.shape) for packet in packets)) != numel:
            raise CodecError(f"the pieces of a packet have {found} values together, but its shape is {shape}")
        return payload if all(not piece.before_bytes for piece in pieces) else joined([Piece(data) for data in plain])

    def read(self, payload: Payload, numel: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
        start = 0
        for packet in _packets(payload):
            values = decode(packet).view(-1)
            yield start, values
            start += len(values)

    def read_into(self, payload: Payload, out: Tensor) -> None:
        for packet, part in _parts(payload, out):
            decode(packet, part)

    def add_into(self, payload: Payload, into: Tensor, weight: float, dtype: torch.dtype) -> None:
        for packet, part in _parts(payload, into):
            accumulate(packet, part, weight)

    def is_finite(self, payload: Payload, numel: int, dtype: torch.dtype) -> bool:
        return all(map(is_finite, _packets(payload)))


def pieces_of(packet: Packet) -> list[Piece]:
    """Return the pieces of a packet. A packet that has no pieces becomes a single piece."""
    return split(packet.payload) if packet.stages[0][0] == Pieces.name else [Piece(packet.to_bytes())]


def packet_of(pieces: Sequence[Piece], dtype: str, shape: Shape) -> Packet:
    """Return the packet that contains these pieces. dtype, shape: those of the whole tensor."""
    return Packet(VERSION, (Pieces().stamp,), dtype, shape, joined(pieces))


def joined(pieces: Sequence[Piece]) -> bytes:
    """Return the payload that contains these pieces."""
    rows = [_ROW.pack(len(piece.data), piece.before_bytes) for piece in pieces]
    return b"".join([_COUNT.pack(len(pieces)), *rows, *(piece.data for piece in pieces)])


def joined_bytes(sizes_bytes: Sequence[int]) -> int:
    """Return the length of a payload whose pieces have these lengths."""
    return _COUNT.size + len(sizes_bytes) * _ROW.size + sum(sizes_bytes)


def split(payload: Payload) -> list[Piece]:
    """Return the pieces in a payload. Raises CodecError if the payload is longer or shorter than its pieces."""
    view = memoryview(payload)
    if len(view) < _COUNT.size:
        raise CodecError(f"a payload of {len(view)} bytes is too short to contain the number of its pieces")
    at = _COUNT.size + _COUNT.unpack_from(view)[0] * _ROW.size
    if at > len(view):
        raise CodecError(f"a payload of {len(view)} bytes is too short to contain the lengths of its pieces")
    rows = list(_ROW.iter_unpack(view[_COUNT.size : at]))
    if at + sum(size for size, _ in rows) != len(view):
        raise CodecError(f"the pieces of a packet do not fill its payload of {len(view)} bytes exactly")
    pieces = []
    for size, before in rows:
        pieces.append(Piece(view[at : at + size], before))
        at += size
    return pieces


def compressed(piece: Piece, level: int) -> Piece:
    """Return the piece compressed, or unchanged if that would not make it smaller."""
    if piece.before_bytes:
        return piece
    data = zstd.compress(piece.data, level)
    return Piece(data, len(piece.data)) if len(data) < len(piece.data) else piece


def _decompressed(piece: Piece) -> Payload:
    if not piece.before_bytes:
        return piece.data
    decompressor = zstd.ZstdDecompressor()
    try:  # max_length: a damaged piece must not take more memory than `unpacked` allowed
        data = decompressor.decompress(piece.data, max_length=piece.before_bytes)
    except zstd.ZstdError as error:
        raise CodecError(f"a compressed piece of a packet is damaged: {error}") from error
    if decompressor.needs_input:
        raise CodecError("a compressed piece of a packet is damaged: its end is missing")
    if len(data) != piece.before_bytes or not decompressor.eof:
        raise CodecError(f"a piece of a packet is damaged: it does not decompress to {piece.before_bytes} bytes")
    return data


def _packets(payload: Payload) -> list[Packet]:
    return [parse_packet(piece.data) for piece in split(payload)]


def _parts(payload: Payload, flat: Tensor) -> Iterator[tuple[Packet, Tensor]]:
    """Yield (packet, part) for each piece. part: the part of `flat` for the packet's values, in the packet's shape."""
    start = 0
    for packet in _packets(payload):
        stop = start + math.prod(packet.shape)
        yield packet, flat[start:stop].view(packet.shape)
        start = stop
