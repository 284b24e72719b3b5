"""The layout of an encoded value.

Most values are plain msgpack. A value that contains references, large buffers or a shared segment starts with a byte that
msgpack never uses, and a head that can be read without the rest:

    0xC1, u32 head length, u32 body length, head, body, padding to a multiple of 64 bytes, buffers

Types that msgpack does not have are msgpack extensions in the body. The constants TUPLE, .. are the extensions' codes.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated, NamedTuple, Protocol

import msgspec

from plesio.errors import ValueRefused
from plesio.values import arrays

Buffer = bytes | bytearray | memoryview

ALIGNMENT = 64
THRESHOLD_BYTES = 1 << 20  # a value of this size or more goes to a segment
VERSION = 1
ESCAPE = 0xC1  # no plain msgpack starts with this byte
PREFIX = struct.Struct("<BII")
COMPLEX = struct.Struct("<dd")
REFERENCE_ID = struct.Struct("<Q")

TUPLE, TUPLES, PAIRS, SET, FROZENSET, ARRAY, REFERENCE, LARGE_BYTES = range(1, 9)
DATETIME, DATE, TIMEDELTA, DECIMAL, UUID_BYTES, COMPLEX_NUMBER, TIME = range(16, 23)

MALFORMED = (
    msgspec.MsgspecError, struct.error, ValueError, TypeError, ArithmeticError, LookupError, RuntimeError, MemoryError,
    SystemError,
)  # fmt: skip  # what reading arbitrary bytes can raise; RuntimeError includes RecursionError

NaturalInt = Annotated[int, msgspec.Meta(ge=0)]
# Where a buffer is: (True, offset in the segment, length) or (False, offset in the bytes after the padding, length).
BufferPlace = tuple[bool, NaturalInt, NaturalInt]


class SegmentPart(NamedTuple):
    """A buffer in a segment. `as_bytes`: whether the reader needs a `bytes` object instead of writable memory."""

    offset: int
    length: int
    as_bytes: bool


class SegmentStore(Protocol):
    """The place that holds the buffers of large values. A segment contains the buffers of one value."""

    def put(self, buffers: Sequence[memoryview]) -> str:
        """Store the buffers at their `offsets` in a new segment. Return its name. Raises CannotSend if it has no room."""

    def read(self, name: str, parts: Sequence[SegmentPart], checksum: int | None = None) -> list[bytes | memoryview]:
        """Return parts of a segment. Raises SegmentGone if it was deleted, and SegmentDamaged for a wrong checksum."""


def offsets(buffers: Sequence[memoryview]) -> list[int]:
    """Return the aligned start of each buffer, followed by the total size."""
    starts = [0]
    for buffer in buffers:
        starts.append(starts[-1] + len(buffer) + -len(buffer) % ALIGNMENT)
    return starts


class Ref(msgspec.Struct, frozen=True):
    """A placeholder in the arguments of a task. `decode` replaces it by the result of task `id`."""

    id: int


class EncodedHead(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The head of an encoded value. `refs`: the tasks whose results it needs. `segment`: the name of its segment, or ''."""

    version: int
    refs: tuple[int, ...]
    segment: str
    buffers: tuple[BufferPlace, ...]
    as_bytes: tuple[int, ...] = ()  # indexes of the buffers that are `bytes` objects
    body_is_buffer: bool = False  # whether the body is large, and is therefore the last buffer
    checksum: int | None = None  # of the buffers in the segment

    def shared_parts(self) -> list[SegmentPart]:
        """Return the buffers that are in the segment."""
        as_bytes = set(self.as_bytes)
        return [SegmentPart(at, size, n in as_bytes) for n, (shared, at, size) in enumerate(self.buffers) if shared]


class EncodedArray(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An array, scalar or tensor in the body of an encoded value."""

    kind: Annotated[int, msgspec.Meta(ge=arrays.C_ARRAY, le=arrays.TENSOR)]
    dtype: arrays.DtypeSpec
    shape: Annotated[tuple[NaturalInt, ...], msgspec.Meta(max_length=arrays.MAX_DIMENSIONS)]
    data: bytes | int  # the elements, or the index of their buffer in `EncodedHead.buffers`


_PLAIN_HEAD = EncodedHead(VERSION, (), "", ())
# How a head without Refs and without a segment begins. Comparing these bytes is much faster than reading the head.
NO_SEGMENT = msgspec.msgpack.encode(_PLAIN_HEAD)[:4]
_read_head = msgspec.msgpack.Decoder(EncodedHead).decode


def split(data: memoryview) -> tuple[EncodedHead, memoryview, memoryview]:
    """Return (head, body, buffers) of an encoded value that has a head. Raises ValueRefused or an exception in MALFORMED."""
    _, head_bytes, body_bytes = PREFIX.unpack_from(data)
    body_start = PREFIX.size + head_bytes
    end = body_start + body_bytes
    if end > len(data):
        raise ValueRefused(f"an encoded value of at least {end} bytes was cut off at byte {len(data)}")
    head = _read_head(data[PREFIX.size : body_start])
    if head.version != VERSION:
        raise ValueRefused(
            f"the value is in version {head.version} of the encoding; use the same plesio version everywhere"
        )
    return head, data[body_start:end], data[end + -end % ALIGNMENT :]


def refs(data: Buffer) -> tuple[int, ...]:
    """Return the ids of all Refs in an encoded value, each once. Reads only the head. Raises ValueRefused."""
    return head_of(data).refs


def segments(data: Buffer) -> tuple[str, ...]:
    """Return (name,) of the segment that a value uses; () if it uses none. Reads only the head. Raises ValueRefused."""
    segment = head_of(data).segment
    return (segment,) if segment else ()


def head_of(data: Buffer) -> EncodedHead:
    """Return the head of an encoded value; an empty head if it has none. Raises ValueRefused."""
    try:
        return _PLAIN_HEAD if data[0] != ESCAPE else split(memoryview(data).cast("B"))[0]
    except MALFORMED as error:
        raise not_a_value(error) from error


def not_a_value(error: Exception) -> ValueRefused:
    """Return the exception for bytes that are not an encoded value."""
    return ValueRefused(f"the bytes are not an encoded value: {error}")
