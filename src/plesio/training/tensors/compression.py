"""Compresses state files for the network, without loss.

A number's highest byte contains its sign and most of its exponent, which are similar in all numbers of a model. Zstd
shrinks these bytes to about a third. The other bytes are almost random, so they are sent as they are. Together this saves
16 % of a float32 model and 32 % of a bfloat16 model.
"""

from __future__ import annotations

import struct

import numpy as np

from plesio.codecs.pieces import zstd
from plesio.errors import CodecError

# State files larger than this are not compressed. They need a fast link anyway, and such a link is faster than zstd.
LARGEST_BYTES = 1 << 30
MARK = b"plesio+z"  # no state file begins with these bytes, because its first 8 bytes are a small number
_HEAD = struct.Struct("<8sBQQ")  # MARK, width, size of the state file, size of the compressed bytes


def compress(data: bytes, width: int) -> bytes:
    """Return a state file compressed, or unchanged if it is very large. `width`: the bytes of one number, such as 4."""
    if len(data) > LARGEST_BYTES:
        return data
    whole = len(data) - len(data) % width
    numbers = np.frombuffer(data, np.uint8, whole).reshape(-1, width)
    highest = zstd.compress(numbers[:, -1].tobytes(), 1)
    head = _HEAD.pack(MARK, width, len(data), len(highest))
    return b"".join([head, highest, numbers[:, :-1].tobytes(), data[whole:]])


def decompress(data: bytes | memoryview, limit_bytes: int = LARGEST_BYTES) -> bytes | memoryview:
    """Return the state file from the result of `compress`. Raises CodecError if it is damaged or larger than the limit."""
    view = memoryview(data)
    if bytes(view[: len(MARK)]) != MARK:
        return data
    if len(view) < _HEAD.size:
        raise CodecError("a compressed state is damaged: its end is missing")
    _, width, size_bytes, highest_bytes = _HEAD.unpack_from(view)
    if size_bytes > limit_bytes:
        raise CodecError(f"a compressed state of {size_bytes} bytes is over the limit of {limit_bytes} bytes")
    count = size_bytes // width if width else 0
    rest = view[_HEAD.size + highest_bytes :]
    if not width or len(rest) != size_bytes - count:
        raise CodecError("a compressed state is damaged: its size does not match its header")
    try:  # max_length: limits the memory that a damaged state can take
        highest = zstd.ZstdDecompressor().decompress(view[_HEAD.size : _HEAD.size + highest_bytes], max_length=count)
    except (zstd.ZstdError, EOFError) as error:
        raise CodecError(f"a compressed state is damaged: {error}") from error
    if len(highest) != count:
        raise CodecError("a compressed state is damaged: bytes are missing")
    found = np.empty(size_bytes, np.uint8)
    numbers, split = found[: count * width].reshape(-1, width), count * (width - 1)
    numbers[:, -1] = np.frombuffer(highest, np.uint8)
    numbers[:, :-1] = np.frombuffer(rest, np.uint8, split).reshape(-1, width - 1)
    found[count * width :] = np.frombuffer(rest, np.uint8, offset=split)
    return found.data
