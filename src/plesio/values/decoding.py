"""Decodes values. Unlike pickle, it never runs code that the bytes contain."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

from plesio.errors import ValueRefused
from plesio.values import arrays, datetimes, layout
from plesio.values.layout import Buffer, Ref, SegmentStore

_read_array = msgspec.msgpack.Decoder(layout.EncodedArray).decode
_read_timedelta = msgspec.msgpack.Decoder(tuple[int, int, int]).decode
_read_tuples = msgspec.msgpack.Decoder(list[tuple]).decode  # type: ignore[type-arg]


def decode(data: Buffer, shares: SegmentStore | None = None, results: Mapping[int, Any] | None = None) -> Any:
    """Return the value that `encode` wrote. `results`: task id -> result, to replace the value's Refs; None: keep the Refs.

    The caller may write to the arrays. A large array uses the memory of `data` if that is writable, so do not change
    `data` afterwards. An array in shared memory uses a private mapping of its segment. Other arrays are copies.

    `shares`: the store that holds the segments of large values. None: refuse these values.
    Raises ValueRefused for bytes that are not an encoded value, and SegmentGone if the value's segment was deleted. Even
    for invalid bytes, it allocates at most a small multiple of the length of `data`, except if many scalars share a buffer.
    """
    try:
        if data[0] != layout.ESCAPE:
            return _plain_reader.decode(data)
        return _decode_with_head(memoryview(data).cast("B"), shares, results)
    except layout.MALFORMED as error:
        raise layout.not_a_value(error) from error


def decode_call(
    data: Buffer, shares: SegmentStore | None = None, results: Mapping[int, Any] | None = None
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the (args, kwargs) that `encode_call` wrote. See `decode`."""
    call = decode(data, shares, results)
    if type(call) is list and len(call) == 2:
        args, kwargs = call
        if type(args) is list and type(kwargs) is dict and (not kwargs or {str}.issuperset(map(type, kwargs))):
            return tuple(args), kwargs
    raise ValueRefused("the bytes are not the arguments of a call; use the same plesio version everywhere")


class _Reader:
    """Decodes the body of one value at a time. `buffers`: the value's large buffers.

    A Ref in a value stands for the result of a task. `results`, by task id: the results that replace the Refs.
    Readers are reused, because only the garbage collector can free them: a reader and its decoder refer to each other.
    """

    def __init__(self) -> None:
        self.buffers: Sequence[Any] = ()  # writable memory for arrays, and `bytes` objects
        self.results: Mapping[int, Any] | None = None
        self.decode = msgspec.msgpack.Decoder(ext_hook=self._read).decode
        self._items = msgspec.msgpack.Decoder(list, ext_hook=self._read).decode  # an empty array can have 2**60 rows

    def _read(self, code: int, data: memoryview) -> Any:
        if code == layout.TUPLE:
            return tuple(self._items(data))
        if (read := _READERS.get(code)) is not None:
            return read(data)
        if code == layout.ARRAY:
            array = _read_array(data)
            buffer = bytearray(array.data) if isinstance(array.data, bytes) else self.buffers[array.data]
            return arrays.from_buffer(array.kind, array.dtype, array.shape, buffer)
        if code == layout.LARGE_BYTES and type(found := self.buffers[self.decode(data)]) is bytes:
            return found
        if code == layout.REFERENCE:
            return self._reference(*layout.REFERENCE_ID.unpack(data))
        if code == layout.PAIRS:
            parts = iter(self._items(data))
            return dict(zip(parts, parts, strict=True))
        if code in (layout.SET, layout.FROZENSET):
            return (set if code == layout.SET else frozenset)(self._items(data))
        raise ValueRefused(f"the bytes contain a value of unknown kind {code}; use the same plesio version everywhere")

    def _reference(self, id: int) -> Any:
        if self.results is None:
            return Ref(id)
        if id not in self.results:
            raise ValueRefused(f"the value needs the result of task {id}, which was not given to `decode`")
        return self.results[id]


_READERS: dict[int, Callable[[memoryview], Any]] = {
    layout.TUPLES: _read_tuples,
    layout.DATETIME: lambda data: datetimes.read(str(data, "ascii")),
    layout.DATE: lambda data: date.fromisoformat(str(data, "ascii")),
    layout.TIME: lambda data: time.fromisoformat(str(data, "ascii")),
    layout.TIMEDELTA: lambda data: timedelta(*_read_timedelta(data)),
    layout.DECIMAL: lambda data: Decimal(str(data, "ascii")),
    layout.UUID_BYTES: lambda data: UUID(bytes=bytes(data)),
    layout.COMPLEX_NUMBER: lambda data: complex(*layout.COMPLEX.unpack(data)),
}
_plain_reader = _Reader()  # all threads can share it, because it has neither buffers nor results
_idle_readers: list[_Reader] = []  # each thread takes one while it decodes


def _buffers(head: layout.EncodedHead, tail: memoryview, shares: SegmentStore | None) -> list[bytes | memoryview]:
    """Return the buffers of a value, from its segment or from the bytes behind its body."""
    ends, as_bytes = [0, 0], set(head.as_bytes)  # ends: of the last buffer behind the body, and in the segment
    for shared, offset, length in head.buffers:
        if offset < ends[shared]:
            raise ValueRefused("the buffers of the value overlap")
        ends[shared] = offset + length
    stored: list[bytes | memoryview] = []
    if head.segment:
        if shares is None:
            raise ValueRefused(f"a part of the value is in a pool's file, {head.segment[:80]!r}; use a client of that pool")
        stored = shares.read(head.segment, head.shared_parts(), head.checksum)[::-1]
    buffers: list[bytes | memoryview] = []
    for number, (shared, offset, length) in enumerate(head.buffers):
        if shared:
            part = stored.pop()
        else:
            view = tail[offset : offset + length]
            part = bytes(view) if number in as_bytes else memoryview(bytearray(view)) if view.readonly else view
        if len(part) != length:
            raise ValueRefused(f"the value has a buffer of {length} bytes, but only {len(part)} of them arrived")
        buffers.append(part)
    return buffers


def _decode_with_head(data: memoryview, shares: SegmentStore | None, results: Mapping[int, Any] | None) -> Any:
    head, body, tail = layout.split(data)
    buffers = _buffers(head, tail, shares)
    try:
        reader = _idle_readers.pop()
    except IndexError:
        reader = _Reader()
    reader.buffers, reader.results = buffers, results
    try:
        return reader.decode(buffers.pop() if head.body_is_buffer else body)
    finally:
        reader.buffers, reader.results = (), None
        _idle_readers.append(reader)
