"""Feed damaged messages and random bytes to the code that reads from the network, 100,000 for each seed.

This code may only raise WireError or ProtocolRefused, and must never buffer more bytes than its limits allow.
"""

from __future__ import annotations

import contextlib
import random
import types
from collections.abc import Callable
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from chaos.fuzz import fuzzing
from chaos.fuzz.fuzzing import NUMBERS
from plesio.errors import InternalError, ProtocolRefused, WireError
from plesio.training import protocol as m
from plesio.training.core import ledger
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.presets import Async, Decoupled, Elastic, Hierarchical, StreamingDiLoCo, Sync
from plesio.wire.frames import BEFORE_AUTH, BUFFER_BYTES, HEADER, FrameReader, Limits, header
from plesio.wire.handshake import PROTOCOL_VERSION, Greeting, Ticket, read_greeting
from plesio.wire.resumable import Assembler

LIMITS = (BEFORE_AUTH, Limits(1 << 12, 1 << 12), Limits(1 << 16, 1 << 20), Limits(1 << 18, 0))
DIRECTIONS = {"to": get_args(m.ToCoordinator), "from": get_args(m.FromCoordinator), "bulk": get_args(m.Bulk)}
LARGEST_BYTES = 1 << 20
ATTEMPTS = 1000


def sample(rng: random.Random, kind: Any) -> Any:
    """Return a random value of the type `kind`: a random message, or a value for one of its fields."""
    origin, arguments = get_origin(kind), get_args(kind)
    if kind is Strategy:  # nearly all random settings contradict each other
        return rng.choice([Sync, Async, StreamingDiLoCo, Decoupled, Hierarchical, Elastic])()
    if kind is Ticket:
        return Ticket(sample(rng, str), sample(rng, str))
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        hints = get_type_hints(kind)
        for _ in range(ATTEMPTS):
            with contextlib.suppress(ValueError):  # the message type refuses some combinations of values
                return kind(**{name: sample(rng, hints[name]) for name in kind.__struct_fields__})
        raise InternalError(f"{kind.__name__} refused {ATTEMPTS} random values; make `sample` return valid ones")
    if origin in (Union, types.UnionType, Literal):
        chosen = rng.choice(arguments)
        return chosen if origin is Literal else sample(rng, chosen)
    if origin is tuple and arguments[-1] is Ellipsis:
        return tuple(sample(rng, arguments[0]) for _ in range(rng.randrange(4)))
    if origin is tuple:
        return tuple(sample(rng, x) for x in arguments)
    if origin is dict:
        return {sample(rng, arguments[0]): sample(rng, arguments[1]) for _ in range(rng.randrange(3))}
    return _SIMPLE[kind](rng)


_SIMPLE: dict[Any, Callable[[random.Random], Any]] = {
    int: lambda rng: rng.choice(NUMBERS) if rng.random() < 0.3 else rng.randrange(-3, 1000),
    float: lambda rng: rng.choice([0.0, 1.5, -1.0, float("nan"), float("inf"), 1e308]),
    str: lambda rng: rng.choice(["", "learner-0", "int8", "é\n", "x" * 40]),
    bytes: lambda rng: rng.randbytes(rng.randrange(40)),
    bool: lambda rng: rng.random() < 0.5,
    type(None): lambda rng: None,
}


def make_message(rng: random.Random, kind: str) -> bytes:
    """Return an encoded message, in most cases a damaged one. `kind`: 'greeting' or one of DIRECTIONS."""
    if rng.random() < 0.1:
        return rng.randbytes(rng.randrange(200))
    if kind == "greeting":
        version = rng.choice([PROTOCOL_VERSION, PROTOCOL_VERSION, rng.choice(NUMBERS)])
        data = msgspec.msgpack.encode(Greeting(version, b"a nonce", "learner", rng.choice(["control", "bulk"])))
    else:
        data = m.encode(sample(rng, rng.choice(DIRECTIONS[kind])))
    return fuzzing.mutate(rng, data) if rng.random() < 0.9 else data


def accepts_message(kind: str, data: bytes) -> bool:
    """Return False if plesio refuses the message with WireError or ProtocolRefused. Do not catch other exceptions."""
    try:
        message = read_greeting(data) if kind == "greeting" else m.decode(kind, data)
    except (WireError, ProtocolRefused):
        return False
    if kind == "bulk":
        Assembler(LARGEST_BYTES).buffer_for(data, len(data))
    if isinstance(message, m.Push):
        ledger.malformed(message.contribution)
    return True


def make_stream(rng: random.Random) -> bytes:
    """Return one to four frames. Some headers announce a wrong size."""
    parts = []
    for _ in range(rng.randrange(1, 5)):
        content = rng.randbytes(rng.choice([0, 1, 30, 300, 5000])), rng.randbytes(rng.choice([0, 0, 1, 200, 5000]))
        announced = header(*map(len, content))
        if rng.random() < 0.2:
            announced = HEADER.pack(rng.choice(NUMBERS[:10]), rng.choice(NUMBERS))
        parts += [announced, *content]
    data = b"".join(parts)
    return fuzzing.mutate(rng, data) if rng.random() < 0.3 else data


def accepts_stream(rng: random.Random, data: bytes) -> bool:
    """Tell whether a FrameReader accepts a stream that arrives in pieces of random size, as from a socket."""
    limits = rng.choice(LIMITS)
    reader, view = FrameReader(limits), memoryview(data)
    try:
        while view:
            space = reader.space()
            size = min(len(space), len(view), rng.choice([1, 5, 12, 13, 100, 4096, 1 << 20]))
            assert size > 0, "no space for the next bytes"
            space[:size] = view[:size]
            view = view[size:]
            reader.received(size)
            for body, payload in reader.frames():
                assert len(body) <= limits.body_bytes and len(payload or b"") <= limits.payload_bytes
            assert len(reader._buffer) <= max(BUFFER_BYTES, HEADER.size + limits.body_bytes)
            assert reader._payload is None or len(reader._payload) <= limits.payload_bytes
    except WireError:
        return False
    return True


def make_input(rng: random.Random) -> tuple[str, bytes]:
    """Make a random input. Return its kind ('stream', 'greeting' or one of DIRECTIONS) and its bytes."""
    kind = rng.choice(["stream", "greeting", *DIRECTIONS])
    return kind, make_stream(rng) if kind == "stream" else make_message(rng, kind)


def accepts(kind: str, data: bytes) -> bool:
    """Return False if plesio refuses the input with WireError or ProtocolRefused. Do not catch other exceptions."""
    return accepts_stream(random.Random(data), data) if kind == "stream" else accepts_message(kind, data)
