"""The segments of a pool, for a client or slot on another machine."""

from __future__ import annotations

import contextlib
import io
import itertools
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from plesio.errors import (
    AccessRefused,
    NotStored,
    PlesioError,
    SegmentDamaged,
    SegmentGone,
    TransferFailed,
    UserError,
    WireError,
)
from plesio.pool.transfers import messages as m
from plesio.values import checksums
from plesio.values.layout import ALIGNMENT, SegmentPart, offsets
from plesio.wire.addresses import describe
from plesio.wire.blocking import BlockingChannel, connect
from plesio.wire.receive_buffers import allocate
from plesio.wire.reconnect import ReconnectPauses
from plesio.wire.resumable import PART_BYTES
from plesio.wire.tls import Tls

BREAKS = 20  # a transfer fails when its connection has broken this often
SAY_S = 10.0  # after this many seconds without a connection, a transfer tells the user that it waits
SLOW_S, QUIET_S = 30.0, 600.0  # a transfer that takes longer than SLOW_S says so, at most once in QUIET_S


class PoolPort(Protocol):
    """Where a pool listens, and its token."""

    @property
    def host(self) -> str: ...
    @property
    def port(self) -> int: ...
    @property
    def token(self) -> str: ...


class RemoteShares:
    """A SegmentStore that uploads and downloads over bulk channels. Threads may share it.

    While the pool is down, a transfer waits for it, until `ending()` is true. Then it raises TransferFailed.
    A slot also waits while the pool refuses it, e.g. because a certificate has expired: that is no fault of the task.
    `on_unreachable`: called after each attempt to connect that got no answer, with the time of the first attempt.
    """

    def __init__(
        self, pool: PoolPort, role: str, tls: Tls | None, ending: Callable[[], bool],
        on_unreachable: Callable[[float], None] = lambda since_s: None,
    ) -> None:  # fmt: skip
        self._on_unreachable = on_unreachable
        self._pool = pool
        self._role = role
        self._tls = tls
        self._ending = ending
        self._idle: list[BlockingChannel] = []
        self._quiet_until_s = 0.0

    def put(self, buffers: Sequence[memoryview]) -> str:
        """Upload the buffers without copying them. After a lost connection, begin again."""

        def upload(channel: BlockingChannel) -> str:
            channel.send(m.encode(m.PutSegment(offsets(buffers)[-1])))
            _reply(channel, NotStored)
            for buffer in buffers:
                for offset in range(0, len(buffer), PART_BYTES):
                    channel.send(b"", buffer[offset : offset + PART_BYTES])
                if padding := -len(buffer) % ALIGNMENT:
                    channel.send(b"", bytes(padding))
            return _reply(channel, NotStored).name

        with self._saying_if_slow("to"):
            return self._transfer(upload)

    def read(self, name: str, parts: Sequence[SegmentPart], checksum: int | None = None) -> list[bytes | memoryview]:
        """Download parts, and check them. After a wrong checksum, try once more, because the link may be the cause."""
        with contextlib.suppress(SegmentDamaged):
            return self._checked(name, parts, checksum)
        return self._checked(name, parts, checksum)

    def _checked(self, name: str, parts: Sequence[SegmentPart], checksum: int | None) -> list[bytes | memoryview]:
        """Download parts directly into their final memory. Raises UserError if this machine has too little memory."""
        found: list[bytes | memoryview] = []
        try:
            for as_bytes, group in itertools.groupby(parts, lambda part: part.as_bytes):
                alike = list(group)
                found += [self._bytes(name, part) for part in alike] if as_bytes else self._views(name, alike)
        except (MemoryError, OverflowError, OSError) as error:
            size = sum(part.length for part in parts) >> 20
            raise UserError(f"a value of {size} MiB does not fit into this machine's memory; use smaller values") from error
        checksums.check(name, parts, found, checksum)
        return found

    def close(self) -> None:
        """Close the channels that no transfer uses."""
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()

    def _bytes(self, name: str, part: SegmentPart) -> bytes:
        file = io.BytesIO(bytes(part.length))  # only BytesIO lets a program fill a `bytes` object without a copy
        with file.getbuffer() as memory:
            self._download(name, part.offset, memory)
        return file.getvalue()

    def _views(self, name: str, parts: list[SegmentPart]) -> list[memoryview]:
        start = min(part.offset for part in parts)
        memory = allocate(max(part.offset + part.length for part in parts) - start)
        self._download(name, start, memory)
        return [memory[part.offset - start :][: part.length] for part in parts]

    def _download(self, name: str, offset: int, memory: memoryview) -> None:
        """Fill the memory. After a lost connection, continue with the first missing part."""
        at = 0

        def download(channel: BlockingChannel) -> None:
            nonlocal at
            channel.send(m.encode(m.GetSegment(name, offset + at, len(memory) - at)))
            _reply(channel, SegmentGone)
            while at < len(memory):
                at += channel.receive_frame(memory[at : at + PART_BYTES])[1]

        with self._saying_if_slow("from"):
            self._transfer(download)

    @contextlib.contextmanager
    def _saying_if_slow(self, direction: str) -> Iterator[None]:
        """A thread prints the message, because one call on a lossy link can block for minutes."""

        def say() -> None:
            self._quiet_until_s, pool = time.monotonic() + QUIET_S, describe(self._pool.host, self._pool.port)
            _say(f"the transfer of a large value {direction} {pool} takes over {SLOW_S:.0f} s; the link may be slow")

        timer = threading.Timer(SLOW_S, say)
        timer.daemon = True
        try:
            if time.monotonic() >= self._quiet_until_s:
                with contextlib.suppress(RuntimeError):  # a program that is ending cannot start threads
                    timer.start()
            yield
        finally:
            timer.cancel()

    def _transfer[T](self, work: Callable[[BlockingChannel], T]) -> T:
        for breaks in itertools.count(1):
            channel = self._channel()
            try:
                result = work(channel)
                break
            except BaseException as error:
                channel.close()
                if type(error) is not WireError:
                    raise
                self.close()  # the idle channels are probably broken, too
                if breaks == BREAKS:
                    raise TransferFailed(f"a large value's transfer failed {BREAKS} times: {error}") from error
        self._idle.append(channel)
        if self._ending():
            self.close()
        return result

    def _channel(self) -> BlockingChannel:
        with contextlib.suppress(IndexError):
            return self._idle.pop()
        pool, pauses, say_s = self._pool, ReconnectPauses(), time.monotonic() + SAY_S
        began_s = time.monotonic()
        while True:
            try:
                return connect(pool.host, pool.port, pool.token, self._role, self._tls, kind="bulk")
            except (OSError, WireError, AccessRefused) as error:  # the pool has accepted this peer; see reconnect.py
                what = "cannot be used" if isinstance(error, AccessRefused) else "does not answer"
                problem = f"the pool at {describe(pool.host, pool.port)} {what} ({error})"
                if not isinstance(error, AccessRefused):
                    self._on_unreachable(began_s)
                if self._ending():
                    raise TransferFailed(f"a large value was not transferred: {problem}") from error
            if time.monotonic() > say_s:
                say_s = float("inf")
                _say(f"a large value waits, because {problem}")
            time.sleep(pauses.next_s())


def _say(text: str) -> None:
    with contextlib.suppress(OSError, ValueError):  # stderr may be closed
        print(f"plesio: {text}", file=sys.stderr, flush=True)


def _reply(channel: BlockingChannel, refusal: type[PlesioError]) -> m.TransferReply:
    reply: m.TransferReply = m.decode("from", channel.receive_frame(memoryview(b""))[0])
    if reply.error:
        raise refusal(f"on the pool's machine, {reply.error}")
    return reply
