"""Write values as msgpack, extended by types of Python, numpy and torch that msgpack does not have.

msgspec would silently write a tuple as a list, and a set, a Decimal or a dataclass as something else. So `_plain` checks
the type of every value. This is fast for containers of scalars and for lists of tuples of scalars: there, one pass of
`map(type, ...)` checks all scalars.

Aliases are not kept: an object that occurs twice comes back as two objects.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from io import IOBase
from itertools import chain
from typing import Any
from uuid import UUID

import msgspec
from msgspec.msgpack import Ext

from plesio.errors import CannotSend
from plesio.values import arrays, checksums, datetimes, layout
from plesio.values.layout import THRESHOLD_BYTES, Ref, SegmentStore

INLINE_BYTES = 4096  # larger buffers are appended after the encoded value, so that they are copied only once
# The most buffers that a value may have, because the head lists them all and must fit into one message.
MAX_BUFFERS = 1_000_000

_SCALARS = frozenset({type(None), bool, int, float, str})
_FLAT = _SCALARS | {bytes}  # bytes are no scalars, because large ones become buffers
_ONLY_BYTES = frozenset({bytes})
_ONLY_TUPLES = frozenset({tuple})
# Raised for values that cannot be sent.
_UNFIT = (CannotSend, OverflowError, UnicodeEncodeError, RecursionError, msgspec.EncodeError)

_Extras = tuple[list[int], list[bytes | memoryview]]  # (task ids of the value's Refs, the value's large buffers)

_pack = msgspec.msgpack.Encoder().encode


def encode(value: Any, shares: SegmentStore | None = None, what: str = "value") -> bytes:
    """Return the value as bytes. With `shares`, a large value goes to a segment, and the bytes contain its name.

    Raises CannotSend when a part of the value cannot be sent. The message names the part: `result["a"][3]: a Model
    cannot be sent; ...`, where `what` is "result".
    """
    extras: _Extras = [], []
    try:
        body = _pack(_plain(value, extras))
    except _UNFIT as error:
        raise CannotSend(_explain(value, what, error)) from None
    return _assemble(body, extras, shares) if extras[0] or extras[1] or len(body) >= THRESHOLD_BYTES else body


def encode_call(
    args: Sequence[Any], kwargs: Mapping[str, Any], shares: SegmentStore | None = None
) -> tuple[bytes, tuple[int, ...]]:
    """Return the arguments of a call as bytes, and the ids of the tasks whose results it needs. See `encode`."""
    extras: _Extras = [], []
    try:
        plain = args if _SCALARS.issuperset(map(type, args)) else [_plain(value, extras) for value in args]
        scalars = not kwargs or _SCALARS.issuperset(map(type, kwargs.values()))
        named = kwargs if scalars else {name: _plain(value, extras) for name, value in kwargs.items()}
        body = _pack((plain, named))
    except _UNFIT as error:
        raise CannotSend(_explain_call(args, kwargs, error)) from None
    if not extras[0] and not extras[1] and len(body) < THRESHOLD_BYTES:
        return body, ()
    return _assemble(body, extras, shares), tuple(dict.fromkeys(extras[0]))


def _plain(value: Any, extras: _Extras) -> Any:
    """Convert the value to types that msgpack has. Append its large buffers and the ids of its Refs to `extras`."""
    kind = type(value)
    if kind in _SCALARS or (kind is dict and not value):
        return value
    if kind is bytes:
        if len(value) < THRESHOLD_BYTES:
            return value
        extras[1].append(value)
        return Ext(layout.LARGE_BYTES, _pack(len(extras[1]) - 1))
    if kind is tuple:
        scalars = _SCALARS.issuperset(map(type, value))
        return Ext(layout.TUPLE, _pack(value if scalars else [_plain(part, extras) for part in value]))
    if kind is list:
        if _SCALARS.issuperset(map(type, value)) or (type(value[0]) is bytes and _holds_small_bytes(value)):
            return value
        if type(value[0]) is tuple and _holds_flat_tuples(value):
            return Ext(layout.TUPLES, _pack(value))
        return [_plain(part, extras) for part in value]
    if kind is dict:
        if not _FLAT.issuperset(map(type, value)):
            return Ext(layout.PAIRS, _pack([_plain(part, extras) for part in chain.from_iterable(value.items())]))
        if _SCALARS.issuperset(map(type, value.values())):
            return value
        return {key: _plain(part, extras) for key, part in value.items()}
    if (write := _WRITERS.get(kind)) is not None:
        code, data = write(value)
        return Ext(code, data)
    if kind is set or kind is frozenset:
        return Ext(layout.SET if kind is set else layout.FROZENSET, _pack([_plain(part, extras) for part in value]))
    return _reference_or_array(value, extras)


def _holds_small_bytes(value: list[Any]) -> bool:
    return _ONLY_BYTES.issuperset(map(type, value)) and max(map(len, value)) < THRESHOLD_BYTES


def _holds_flat_tuples(value: list[Any]) -> bool:
    """Does the list contain only tuples of scalars and bytes?"""
    return _ONLY_TUPLES.issuperset(map(type, value)) and _FLAT.issuperset(map(type, chain.from_iterable(value)))


def _reference_or_array(value: Any, extras: _Extras) -> Ext:
    if type(value) is Ref:
        extras[0].append(value.id)
        return Ext(layout.REFERENCE, layout.REFERENCE_ID.pack(value.id))
    parts = arrays.to_buffer(value)
    if parts is None:
        raise CannotSend(_refusal(value))
    kind, dtype, shape, buffer = parts
    if len(buffer) <= INLINE_BYTES:
        return Ext(layout.ARRAY, _pack(layout.EncodedArray(kind, dtype, shape, bytes(buffer))))
    extras[1].append(buffer)
    return Ext(layout.ARRAY, _pack(layout.EncodedArray(kind, dtype, shape, len(extras[1]) - 1)))


_WRITERS: dict[type, Callable[[Any], tuple[int, bytes]]] = {
    datetime: lambda value: (layout.DATETIME, datetimes.write(value).encode()),
    date: lambda value: (layout.DATE, value.isoformat().encode()),
    time: lambda value: (layout.TIME, datetimes.write_time(value).encode()),
    timedelta: lambda value: (layout.TIMEDELTA, _pack((value.days, value.seconds, value.microseconds))),
    Decimal: lambda value: (layout.DECIMAL, str(value).encode()),
    UUID: lambda value: (layout.UUID_BYTES, value.bytes),
    complex: lambda value: (layout.COMPLEX_NUMBER, layout.COMPLEX.pack(value.real, value.imag)),
}


def _assemble(body: bytes, extras: _Extras, shares: SegmentStore | None) -> bytes:
    """Join the head, the body and the buffers of an encoded value. For a large value, little more than the head remains."""
    ids, buffers = tuple(dict.fromkeys(extras[0])), extras[1]
    if len(buffers) > MAX_BUFFERS:
        raise CannotSend(f"a value with more than {MAX_BUFFERS} arrays cannot be sent; join them into larger arrays")
    shared = shares is not None and len(body) + sum(map(len, buffers)) >= THRESHOLD_BYTES
    if body_is_buffer := shared and len(body) > INLINE_BYTES:
        buffers, body = [*buffers, memoryview(body)], b""
    places: list[layout.BufferPlace] = []
    pieces: list[bytes | memoryview] = []
    as_bytes, end = [], 0
    for buffer in buffers:  # the places are those of `layout.offsets`
        if type(buffer) is bytes:
            as_bytes.append(len(places))
        padding = -len(buffer) % layout.ALIGNMENT
        places.append((shared, end, len(buffer)))
        end += len(buffer) + padding
        if not shared:
            pieces += (buffer, bytes(padding))
    segment = shares.put([memoryview(buffer) for buffer in buffers]) if shares is not None and shared else ""
    checksum = checksums.of(buffers) if segment else None
    head = _pack(layout.EncodedHead(layout.VERSION, ids, segment, tuple(places), tuple(as_bytes), body_is_buffer, checksum))
    start = layout.PREFIX.size + len(head) + len(body)
    return b"".join(
        (layout.PREFIX.pack(layout.ESCAPE, len(head), len(body)), head, body, bytes(-start % layout.ALIGNMENT), *pieces)
    )


# The functions below find out which part of a value cannot be sent. They visit each part once, because a stranger may
# have chosen the value.


def _explain(value: Any, path: str, error: Exception) -> str:
    """Return the text of the error: the path of the part that cannot be sent, and the reason."""
    if not isinstance(error, RecursionError):
        with contextlib.suppress(RecursionError):
            return path + (_first_unfit(value) or f": {error}")
    return f"{path} cannot be sent: it is nested too deeply, or contains itself"


def _explain_call(args: Sequence[Any], kwargs: Mapping[str, Any], error: Exception) -> str:
    for name, values in (("args", list(args)), ("kwargs", dict(kwargs))):
        try:
            _pack(_plain(values, ([], [])))
        except _UNFIT as cause:
            return _explain(values, name, cause)
    return f"the call cannot be sent: {error}"


def _first_unfit(value: Any) -> str:
    """Find the first part of `value` that cannot be sent. Return '' if there is none.

    Otherwise, return the path to that part and the reason, such as `[3]: a Model ...`.
    """
    kind = type(value)
    if kind is dict:
        for key in value:
            if found := _first_unfit(key):
                return f"'s key {key!r}{found}"
    if kind in (dict, list, tuple, set, frozenset):
        for key, part in value.items() if kind is dict else enumerate(value):
            if found := _first_unfit(part):
                return ("'s element" if kind in (set, frozenset) else f"[{key!r}]") + found
        return ""
    try:
        _pack(_plain(value, ([], [])))
    except OverflowError:
        return f": an int of {value.bit_length()} bits cannot be sent, because 64 is the maximum; send str(value)"
    except (CannotSend, UnicodeEncodeError, msgspec.EncodeError) as error:
        return f": {error}"
    return ""


def _refusal(value: Any) -> str:
    name = type(value).__name__
    if isinstance(value, enum.Enum) and not isinstance(value, int):  # str(value) would be 'Color.RED'
        return f"a {name} cannot be sent; send its .value"
    if isinstance(value, str) and type(value).__str__ is not str.__str__:  # `str` keeps Django's SafeString
        return f"a {name} would arrive as a plain str; send ''.join(value)"
    for plain in (dict, list, tuple, set, bool, int, float, str, bytes):
        if isinstance(value, plain):
            return f"a {name} would arrive as a plain {plain.__name__}; send {plain.__name__}(value)"
    if name == "frozendict":
        return "a frozendict cannot be sent; send dict(value)"
    if isinstance(value, (bytearray, memoryview)):
        return f"a {name} cannot be sent; send bytes(value)"
    if hasattr(value, "__fspath__"):
        return f"a {name} cannot be sent; send str(value)"
    if isinstance(value, Coroutine):
        return f"a {name} cannot be sent; await it in an async function, and send its result. A decorator must await it, too"
    if isinstance(value, IOBase):
        return f"a {name} cannot be sent, because it is an open file; send its content or its path"
    if isinstance(value, Iterator):
        return f"a {name} cannot be sent; send list(value)"
    if hasattr(value, "add_done_callback"):
        return f"a {name} cannot be sent here; send its result()"
    if type(value).__module__.startswith("plesio.") and name.endswith(("Queue", "Topic", "Lock", "Event", "Counter")):
        return f"plesio's {name} cannot be sent; send its name, and let the task open it by that name"
    if name == "ReceivedMessage":
        return "a received message cannot be sent; send message.value"
    return f"a {name} cannot be sent; send plain values, arrays and tensors, such as its fields in a dict"
