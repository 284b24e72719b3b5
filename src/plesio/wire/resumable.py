"""Divide large messages into parts. After a lost connection, a transfer continues where it stopped. No I/O.

A sender sends one message after the other, so a receiver has at most one partial message from each peer. When the peer
connects again, the receiver tells it how much of that message has arrived.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from plesio.errors import WireError
from plesio.wire.receive_buffers import BufferPool

PART_BYTES = 1 << 20


class PartialMessage(msgspec.Struct, frozen=True, array_like=True):
    """How much of a message has arrived. `id`: '' when there is no partial message."""

    id: str = ""
    size_bytes: int = 0


class MessagePart(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A part of a message. The frame's payload holds the part's bytes. Only the first part has a `body`."""

    id: str
    offset: int
    total: int
    body: bytes = b""


class OutgoingMessage(msgspec.Struct, frozen=True):
    """A message to send. No other message may ever have the same id."""

    id: str
    body: bytes
    payload: bytes | memoryview

    def parts(self, arrived: PartialMessage) -> Iterator[tuple[MessagePart, memoryview]]:
        """Yield the parts that the peer still needs. `arrived`: the partial message that the peer has."""
        view = memoryview(self.payload).cast("B")
        at = arrived.size_bytes if arrived.id == self.id and 0 < arrived.size_bytes <= len(view) else 0
        while True:
            piece = view[at : at + PART_BYTES]
            yield MessagePart(self.id, at, len(view), b"" if at else self.body), piece
            at += len(piece)
            if at >= len(view):
                return


_part = msgspec.msgpack.Decoder(MessagePart)


class Assembler:
    """Joins the parts of one peer's messages. Keep it after a lost connection, so that the transfer can continue."""

    def __init__(self, limit_bytes: int, buffers: BufferPool | None = None) -> None:
        self.limit_bytes = limit_bytes
        self.buffers = buffers or BufferPool()
        self._id = ""
        self._body = b""
        self._memory = memoryview(b"")
        self._filled = 0
        self._expected: memoryview | None = None  # memory into which the next part is being received

    @property
    def arrived(self) -> PartialMessage:
        """How much of the unfinished message has arrived."""
        return PartialMessage(self._id, self._filled)

    def buffer_for(self, body: bytes, size_bytes: int) -> memoryview | None:
        """Return the memory for the payload of this part, or None if `add` will refuse the part. See FrameReader."""
        self._expected = None
        try:
            part = _part.decode(body)
            self._check_next(part, size_bytes)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, WireError):
            return None
        self._expected = self._memory[part.offset : part.offset + size_bytes]
        return self._expected

    def add(self, part: MessagePart, piece: memoryview | None) -> tuple[bytes, memoryview] | None:
        """Add a part with the bytes `piece`. If the message is now complete, return (body, payload). Raises WireError."""
        size = len(piece) if piece is not None else 0
        if piece is None or piece is not self._expected:
            self._check_next(part, size)
            self._memory[part.offset : part.offset + size] = piece or b""
        self._expected = None
        self._filled += size
        if self._filled < part.total:
            return None
        message = (self._body, self._memory)
        self._id, self._body, self._memory, self._filled = "", b"", memoryview(b""), 0
        return message

    def _check_next(self, part: MessagePart, size: int) -> None:
        """Check that the part is the next one. The first part of a message allocates memory for the whole message."""
        if part.offset == 0:
            if not 0 <= part.total <= self.limit_bytes:
                raise WireError(f"a message of {part.total} bytes is over the limit of {self.limit_bytes} bytes")
        elif part.id != self._id or part.offset != self._filled or part.total != len(self._memory):
            raise WireError("a part of a message is out of order: it does not follow the previous part")
        if part.offset + size > part.total:
            raise WireError("a part of a message ends beyond the message's end")
        if size == 0 and part.offset < part.total:
            raise WireError("a part of a message is empty")
        if part.offset == 0:
            self._id, self._body, self._filled = part.id, part.body, 0
            self._memory = memoryview(b"")  # frees the old memory, so that `buffers` can reuse it in the next line
            self._memory = self.buffers.get(part.total)
