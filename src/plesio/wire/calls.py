"""Requests and replies in both directions of one channel, with heartbeats. Used on one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

from plesio.errors import PlesioError, WireError
from plesio.wire import channel as wire
from plesio.wire.tls import Tls
from plesio.wire.typed import MessageTables

SILENT_S = 10  # a peer is lost if it sends nothing for this long, not even a heartbeat
STALLED_S = 60  # or if it answers none of the waiting requests for this long
SLOWEST_BYTES_PER_S = 100_000  # a request's payload adds the time that it takes at this speed
WINDOW = 64  # how many chunks of one transfer are requested at once
MAX_CALLS = 16 * WINDOW  # how many requests and replies may wait on one link
BODY_BYTES = 1 << 20

Buffer = bytes | memoryview
Handler = Callable[["CallLink", Any, Buffer], Awaitable[Buffer]]
OnNote = Callable[[Any, Buffer], None]


class CallFrame[T](msgspec.Struct, frozen=True, array_like=True):
    """A request, or the reply to the request with this number. Number 0 gets no reply: it is a heartbeat or a note."""

    number: int
    request: T | None = None
    error: str = ""


class CallProtocol:
    """`role`: that of a process which connects. `requests`: their types. `patient`: whether a reply may take any time."""

    def __init__(self, role: str, requests: Any, patient: bool = False) -> None:
        self.role, self.patient = role, patient
        self.tables = MessageTables({"any": CallFrame[requests]}, {})


async def refuse(link: CallLink, request: Any, payload: Buffer) -> Buffer:
    raise WireError(f"this process does not handle a request of type {type(request).__name__} on this connection")


class CallLink:
    """Takes over a channel. `handle`: answers the peer's requests; a PlesioError from it becomes the caller's WireError.

    `payloads`: how many unanswered requests of the peer may have a payload. `on_note`: gets the peer's notes; see `notify`.
    """

    def __init__(
        self, channel: wire.Channel, protocol: CallProtocol, handle: Handler = refuse, payloads: int = 8,
        on_note: OnNote | None = None,
    ) -> None:  # fmt: skip
        self.protocol = protocol
        self.on_note = on_note
        self.payloads = payloads
        self.channel = channel
        self.handle = handle
        self.closed = asyncio.Event()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[Buffer | str]] = {}  # a reply's payload, or an error's text
        self._tasks: set[asyncio.Task[None]] = set()
        self._stalled_s = 0.0
        self._spawn(self._watch())
        self._spawn(self._until_closed())

    async def call(self, request: Any, payload: Buffer = b"") -> Buffer:
        """Return the payload of the reply. Raises WireError if the peer refuses the request, or is lost."""
        number = next(self._numbers)
        self._stalled_s = (self._stalled_s if self._waiting else 0.0) - 2 * len(payload) / SLOWEST_BYTES_PER_S
        self._waiting[number] = asyncio.get_running_loop().create_future()
        self._spawn(self._send(CallFrame(number, request), payload))  # a cancelled caller must not cut a frame
        try:
            result = "its connection is closed" if self.closed.is_set() else await self._waiting[number]
        finally:
            del self._waiting[number]
        if isinstance(result, str):
            raise WireError(result)
        return result

    def notify(self, note: Any, payload: Buffer) -> asyncio.Task[None]:
        """Send a note: a request that gets no reply. Notes arrive in order. Return the task that sends it."""
        return self._spawn(self._send(CallFrame(0, note), payload))

    def on_frame(self, channel: wire.Channel, body: bytes, payload: memoryview | None) -> None:
        frame = self.protocol.tables.decode("any", body)
        if frame.request is not None and not frame.number and self.on_note is not None:
            self.on_note(frame.request, payload or b"")
        elif frame.request is not None:
            self.payloads -= bool(payload)
            if len(self._tasks) > MAX_CALLS or self.payloads < 0:
                raise WireError("a peer has too many unanswered requests")
            self._spawn(self._answer(frame, payload or b""))
        elif (reply := self._waiting.get(frame.number)) is not None and not reply.done():
            self._stalled_s = min(0.0, self._stalled_s)
            reply.set_result(frame.error[:300] or payload or b"")

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _send(self, frame: CallFrame[Any], payload: Buffer = b"") -> None:
        with contextlib.suppress(WireError, OSError):  # `_until_closed` tells the callers
            await self.channel.send_bulk(self.protocol.tables.encode(frame), payload)

    async def _answer(self, frame: CallFrame[Any], payload: Buffer) -> None:
        try:
            result = await self.handle(self, frame.request, payload)
        except Exception as error:  # the caller must hear of any error, or it would wait
            await self._send(CallFrame(frame.number, error=str(error) if isinstance(error, PlesioError) else repr(error)))
        else:
            await self._send(CallFrame(frame.number), result)
        self.payloads += bool(payload)

    async def _watch(self) -> None:
        """Count seconds in turns of this loop, because a stall of this process is not the peer's fault."""
        channel, silent_s = self.channel, 0
        with contextlib.suppress(WireError):
            while silent_s < SILENT_S and self._stalled_s < STALLED_S:
                channel.send(self.protocol.tables.encode(CallFrame(0)))
                received = channel.bytes_received
                await asyncio.sleep(1.0)
                silent_s = 0 if channel.bytes_received > received else silent_s + 1
                self._stalled_s += bool(self._waiting) and not self.protocol.patient
        channel.abort()

    async def _until_closed(self) -> None:
        try:
            await self.channel.wait_closed()
        finally:
            self.closed.set()
            for reply in self._waiting.values():
                if not reply.done():
                    reply.set_result("its connection was lost, or it stopped answering")


async def connect(
    host: str, port: int, token: str, tls: Tls | None, protocol: CallProtocol, handle: Handler = refuse, role: str = "",
    on_note: OnNote | None = None,
) -> CallLink:  # fmt: skip
    """Connect to a server. `role`: the role to connect with; by default `protocol.role`. Raises WireError."""
    early: list[tuple[Any, ...]] = []
    role = role or protocol.role
    try:
        channel = await wire.connect(host, port, token, role, "bulk", lambda *x: early.append(x), lambda *_: None, tls)
    except (OSError, PlesioError) as error:
        raise WireError(f"{host}:{port} cannot be reached: {error}") from error
    link = CallLink(channel, protocol, handle, on_note=on_note)
    channel.on_message = link.on_frame
    for frame in early:
        link.on_frame(*frame)
    return link


async def in_window[T, R](work: Callable[[T], Awaitable[R]], items: Iterable[T]) -> list[R]:
    """Do the work for all items, for up to WINDOW at once. If one fails, cancel the others and raise its error."""
    room = asyncio.Semaphore(WINDOW)

    async def one(item: T) -> R:
        async with room:
            return await work(item)

    tasks = [asyncio.create_task(one(item)) for item in items]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
