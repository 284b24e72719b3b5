"""The format of frames: u32 body length, u64 payload length, body (one message), payload (raw tensor bytes). No I/O."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

import msgspec

from plesio.errors import WireError
from plesio.wire.receive_buffers import allocate

HEADER = struct.Struct("<IQ")
header = HEADER.pack  # header(body_bytes, payload_bytes): the first 12 bytes of a frame
BUFFER_BYTES = 256 << 10


class Limits(msgspec.Struct, frozen=True):
    """The largest frame that a peer may send. A larger one is refused before memory is allocated for it."""

    body_bytes: int = 16 << 20
    payload_bytes: int = 8 << 30


BEFORE_AUTH = Limits(4096, 0)  # for peers that are not authenticated yet


def lengths(buffer: memoryview | bytes | bytearray, offset: int, limits: Limits) -> tuple[int, int]:
    """Return the sizes of the body and the payload of the frame at `offset`. Raises WireError if one is over its limit."""
    body, payload = HEADER.unpack_from(buffer, offset)
    if body > limits.body_bytes or payload > limits.payload_bytes:
        if limits is BEFORE_AUTH and bytes(buffer[offset : offset + 2]) == b"\x16\x03":
            raise WireError("the client uses TLS and this server does not; start both with --tls, or both without")
        if limits is BEFORE_AUTH and bytes(buffer[offset : offset + 5]) == b"HTTP/":
            raise WireError("an HTTP server answers at this port; name the port of the pool's or the run's --listen")
        if limits is BEFORE_AUTH:  # the sizes would show the first bytes of a foreign service
            raise WireError("a frame is over the limit for a handshake; the peer does not speak plesio's protocol")
        raise WireError(
            f"a frame is over the limit: its body has {body} bytes ({limits.body_bytes} are allowed), "
            f"its payload {payload} bytes ({limits.payload_bytes} are allowed)"
        )
    return body, payload


class FrameReader:
    """Cuts a byte stream into frames. The caller fills `space()`, calls `received`, then iterates over all `frames()`.

    Each payload is received directly into its final memory. `buffer_for(body, payload_bytes)` can provide that memory.
    `limits` may change between two frames.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.buffer_for: Callable[[bytes, int], memoryview | None] | None = None
        self._buffer = bytearray()
        self._start = self._end = 0
        self._wanted = HEADER.size  # bytes to wait for: the next header; once it has arrived, header and body
        self._body = b""
        self._payload: memoryview | None = None
        self._filled = 0

    @property
    def unfinished(self) -> bool:
        """Has only a part of the last frame arrived?"""
        return self._payload is not None or self._end > self._start

    def space(self) -> memoryview:
        """Return the memory for the next bytes. Iterate over all `frames()` first; otherwise it may have 0 bytes."""
        if self._payload is not None:
            return self._payload[self._filled :]
        if self._start == self._end or self._start + self._wanted > len(self._buffer):
            self._make_room()
        return memoryview(self._buffer)[self._end :]

    def received(self, size: int) -> None:
        """Record that `size` bytes were written to `space()`."""
        if self._payload is not None:
            self._filled += size
        else:
            self._end += size

    def frames(self) -> Iterator[tuple[bytes, memoryview | None]]:
        """Yield (body, payload) of each complete frame; the payload is None when the frame has none. Raises WireError."""
        while self._payload is not None or self._take_body():
            if self._payload is not None and self._filled < len(self._payload):
                return
            payload, self._payload = self._payload, None
            yield self._body, payload

    def _take_body(self) -> bool:
        """Take the next body and the arrived part of its payload from the buffer. Return False if the body is incomplete."""
        available = self._end - self._start
        if available < HEADER.size:
            return False
        body, payload = lengths(self._buffer, self._start, self.limits)
        self._wanted = HEADER.size + body
        if available < self._wanted:
            return False
        view = memoryview(self._buffer)[self._start : self._end]
        self._body = bytes(view[HEADER.size : self._wanted])
        arrived = view[self._wanted : self._wanted + payload]
        if payload:
            memory = self.buffer_for(self._body, payload) if self.buffer_for is not None else None
            self._payload, self._filled = allocate(payload) if memory is None else memory, len(arrived)
            self._payload[: len(arrived)] = arrived
        self._start += self._wanted + len(arrived)
        self._wanted = HEADER.size
        return True

    def _make_room(self) -> None:
        """Move the unread bytes to the front of the buffer, and enlarge the buffer if the next frame needs it."""
        rest = self._buffer[self._start : self._end]
        size = max(self._wanted, min(BUFFER_BYTES, HEADER.size + self.limits.body_bytes))
        if size != len(self._buffer):
            self._buffer = bytearray(size)
        self._buffer[: len(rest)] = rest
        self._start, self._end = 0, len(rest)
