"""Channels: authenticated connections that carry frames over TCP or TLS, for programs with an event loop.

A frame is a message that may have a payload, that is, the bytes of a tensor. A channel writes received payloads
directly to their final memory, and sends payloads in slices.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import ssl
import sys
import termios
from collections import deque
from collections.abc import Callable
from typing import Any

from plesio.errors import PlesioError, TlsRefused, WireError
from plesio.wire.addresses import find_in_thread, is_list
from plesio.wire.blocking import leader_search
from plesio.wire.dialing import destination
from plesio.wire.frames import BEFORE_AUTH, FrameReader, Limits, header
from plesio.wire.handshake import (
    AUTH_DEADLINE_S,
    CONNECT_S,
    PROTOCOL_VERSION,
    ClientHandshake,
    Ticket,
    binding_of,
    set_options,
)
from plesio.wire.tls import Tls, explain
from plesio.wire.tls_listener import IncomingConnection

SLICE_BYTES = 1 << 20
QUEUED_SLICE_BYTES = 64 << 10  # how much of a payload asyncio's transport may store while the socket is full
QUEUE_BYTES = 64 << 20
READ_BYTES = 1 << 24  # the size of the largest read, because OpenSSL stores the size in a C int
DISCARD_BYTES = 1 << 16
CLOSE_S = 2.0

Buffer = bytes | bytearray | memoryview
OnMessage = Callable[["Channel", bytes, "memoryview | None"], None]
OnClose = Callable[["Channel", "Exception | None"], None]


class Channel(IncomingConnection):
    """One connection. Owned by its event loop, which calls `on_message` for each frame and `on_close` once.

    After an invalid frame or a WireError from `on_message`, the channel calls `on_invalid`. If that is None, it closes.
    `bytes_sent` and `bytes_received` include headers and greetings, but not what TLS adds (22 bytes in 16 KiB).
    """

    def __init__(self, on_message: OnMessage, on_close: OnClose, limits: Limits | None = None) -> None:
        self.on_message = on_message
        self.on_close = on_close
        self.on_invalid: Callable[[Channel, WireError], None] | None = None
        self.after_read: Callable[[], None] | None = None  # called after each read, when its frames have been handled
        self.opening = None
        self.version = PROTOCOL_VERSION  # the protocol version that both sides agreed on
        self.epoch, self.journal_id = 0, ""  # of the server
        self.preference = 0.0  # see ClientHandshake
        self.ends: tuple[Any, Any] = None, None  # the socket's own address, and its peer's
        self.sock: Any = None  # only for its options
        self.role = self.kind = ""
        self.peer = ""
        self.binding = b""  # identifies a TLS connection; empty without TLS
        self.bytes_sent = self._moved_bytes = 0
        self.bytes_received = 0
        self._reader = FrameReader(limits or Limits())
        self._transport: asyncio.Transport | None = None
        self._direct_fd = -1  # bulk data is written to this socket without asyncio; -1: asyncio writes all data
        self._drained = asyncio.Event()
        self._drained.set()
        self._bulk_lock = asyncio.Lock()
        self._in_bulk = False
        self._queued: deque[Buffer] = deque()
        self._queued_bytes = 0
        self._closed = asyncio.Event()
        self._error: Exception | None = None
        self._aborted = False

    # -- called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self.binding = binding_of(transport.get_extra_info("ssl_object"))
        self.sock = sock = transport.get_extra_info("socket")
        if sock is not None:
            set_options(sock)
            if not self.binding and hasattr(os, "writev"):
                self._direct_fd = sock.fileno()
        address = transport.get_extra_info("peername")
        self.ends = transport.get_extra_info("sockname"), address
        self.peer = str(address[0] if address else "this machine")  # no port: it changes with each connection
        # asyncio must call `pause_writing` when it holds unsent data. Over TLS this needs high=1: 0 would always pause.
        transport.set_write_buffer_limits(high=1 if self.binding else 0, low=0)
        if self._aborted:
            transport.abort()

    def get_buffer(self, sizehint: int) -> Any:
        if not self._is_open():
            return bytearray(DISCARD_BYTES)  # discard: the payload's memory may already be used for other data
        return self._reader.space()[:READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        self.bytes_received += nbytes
        if not self._is_open():
            return
        self._reader.received(nbytes)
        try:
            for body, payload in self._reader.frames():
                self.on_message(self, body, payload)
                if not self._is_open():
                    break
        except WireError as error:
            self._error = error
            if self.on_invalid is not None:
                self.on_invalid(self, error)
            else:
                self.abort()
        if self.after_read is not None:
            self.after_read()

    def pause_writing(self) -> None:
        self._drained.clear()

    def resume_writing(self) -> None:
        self._drained.set()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._drained.set()
        if self._reader.unfinished and not self._aborted and self._error is None:
            self._error = WireError("the connection ended in the middle of a frame")
        if not self._closed.is_set():
            self._closed.set()
            self.on_close(self, self._error or exc)
        self._transport = None  # with TLS, it refers to this channel; the cycle would keep megabytes of buffers

    # -- called by the owner

    def send(self, body: bytes, payload: Buffer | None = None) -> None:
        """Send a frame without waiting. While a bulk frame is being sent, other frames are queued.

        Raises WireError if the channel is closed. If more than QUEUE_BYTES of earlier frames wait to be sent, closes it
        and raises WireError.
        """
        self._check_queue()
        view = memoryview(b"" if payload is None else payload).cast("B")
        head = header(len(body), len(view)) + body
        frame: list[Buffer] = [head, view] if view else [head]
        if self._in_bulk and self._is_open():
            self._queued.extend(frame)
            self._queued_bytes += sum(map(len, frame))
        else:
            for part in frame:
                self._write(part)

    def send_many(self, bodies: list[bytes]) -> None:
        """Send several frames without payloads in one write. See `send`."""
        if len(bodies) == 1 or self._in_bulk:
            for body in bodies:
                self.send(body)
            return
        self._check_queue()
        self._write(b"".join([part for body in bodies for part in (header(len(body), 0), body)]))

    async def drain(self) -> None:
        """Wait until the system has taken the data that asyncio holds, or until the channel is closed."""
        await self._drained.wait()

    def undelivered_bytes(self) -> int:
        """Return how many bytes the peer's machine has not received yet, or `unsent_bytes` if the system cannot tell."""
        return self.unsent_bytes + self._system_bytes() if self._is_open() else 0

    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes (sent, received), without those in the system's send buffer. Any thread may call this.

        On a slow link, that buffer needs many seconds to empty, while `bytes_sent` does not change.
        """
        self._moved_bytes = max(self._moved_bytes, self.bytes_sent - self._system_bytes())
        return self._moved_bytes, self.bytes_received

    def _system_bytes(self) -> int:
        try:
            sock: Any = self._transport and self._transport.get_extra_info("socket")
            return int.from_bytes(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        except (OSError, ValueError, AttributeError):  # the socket is closed, or does not support this query
            return 0

    async def send_bulk(self, body: bytes, payload: Buffer) -> None:
        """Send a frame with a large payload. After the return, the caller may change the payload.

        Raises WireError when the channel is closed. A cancellation in the middle of the frame closes the channel,
        because the peer could not find the beginning of the next frame.
        """
        view = memoryview(payload).cast("B")
        async with self._bulk_lock:
            await asyncio.sleep(0)  # other tasks must get their turn even if the peer reads as fast as this task writes
            self._in_bulk = True
            complete = False
            try:
                at = self._write_now(header(len(body), len(view)) + body, view)
                while at < len(view):
                    await asyncio.sleep(0)
                    await self._drained.wait()
                    at += self._write_now(b"", view[at : at + SLICE_BYTES])
                complete = True
            finally:
                self._end_bulk(complete)
            await self._drained.wait()
            self._check_open()

    def _write_now(self, head: bytes, view: memoryview) -> int:
        """Write the head and the start of the payload without waiting. Return how many payload bytes were written.

        The socket takes as many bytes as it has room for. asyncio copies the next slice and sends it later; this slice
        counts as written. The caller writes the rest later, so that asyncio never stores a copy of the whole payload.
        """
        self._check_open()
        assert self._transport is not None
        written = 0
        if self._direct_fd >= 0 and not self._transport.get_write_buffer_size():
            try:
                written = os.writev(self._direct_fd, [head, view])
            except (BlockingIOError, InterruptedError):
                pass
            except OSError as error:
                self.abort()
                raise WireError(f"the connection to {self.peer} is closed") from error
            self.bytes_sent += written
            if written == len(head) + len(view):
                return len(view)
        if written < len(head):
            self._write(head[written:])
        at = max(0, written - len(head))
        rest = view[at : at + (QUEUED_SLICE_BYTES if self._direct_fd >= 0 else SLICE_BYTES)]
        if rest:
            self._write(rest)
        return at + len(rest)

    def _end_bulk(self, complete: bool) -> None:
        self._in_bulk = False
        queued, self._queued, self._queued_bytes = self._queued, deque(), 0
        if not complete:
            self.close()
            return
        for part in queued:
            self._write(part)

    def _is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def _check_open(self) -> None:
        if not self._is_open():
            raise WireError(f"the connection to {self.peer} is closed")

    def _check_queue(self) -> None:
        if self.unsent_bytes > QUEUE_BYTES:
            self.abort()
            raise WireError(f"{self.peer} does not read its messages; the connection was closed")

    def _write(self, data: Buffer) -> None:
        self._check_open()
        assert self._transport is not None
        self.bytes_sent += len(data)
        self._transport.write(data)

    @property
    def unsent_bytes(self) -> int:
        """How many bytes wait in this process to be sent. Bytes in the system's buffers do not count."""
        if self._transport is None or self._aborted or self._closed.is_set():  # a closed TLS transport cannot tell
            return 0
        return self._queued_bytes + self._transport.get_write_buffer_size()

    def receive_into(self, buffer_for: Callable[[bytes, int], memoryview | None]) -> None:
        """Receive payloads into the memory that `buffer_for` returns; see FrameReader."""
        self._reader.buffer_for = buffer_for

    def accept_frames(self, limits: Limits) -> None:
        """Set the size limits for all frames that the peer sends from now on."""
        self._reader.limits = limits

    def close(self) -> None:
        """Close the channel when asyncio has sent the data that it holds. The rest of a bulk frame is not sent."""
        if self._is_open():  # a TLS transport fails when it is closed twice
            assert self._transport is not None
            self._transport.close()

    def abort(self) -> None:
        """Close the channel at once, even while it is still connecting. Data that is not sent yet is lost."""
        self._aborted = True
        if self._transport is not None:
            self._transport.abort()
        elif self.opening is not None:
            self.opening.cancel()

    async def wait_closed(self) -> None:
        """Wait until the connection is closed and `on_close` was called."""
        await self._closed.wait()


async def connect(
    host: str, port: int, token: str | Ticket, role: str, kind: str, on_message: OnMessage, on_close: OnClose,
    tls: Tls | None = None,
) -> Channel:  # fmt: skip
    """Connect and authenticate. `role`: what this client is, such as "learner". `kind`: one of KINDS.

    `on_close` is called only if this function returned a channel. `host` may be a list, see addresses.py.
    Raises OSError, TokenRefused or ProtocolRefused. Raises WireError when the peer does not answer or is not plesio. Raises
    TlsRefused when one side does not trust the other's certificate, or when only one side uses TLS.
    """
    if is_list(host):
        leader = await asyncio.wrap_future(find_in_thread(leader_search(host, port, token, role, tls).find))
        made = await connect(*leader, token, role, kind, on_message, on_close, tls)
        leave_for_successor(made, host, port, token, tls, leader)
        return made
    server = f"{host}:{port}"
    accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    handshake: ClientHandshake | None = None

    def on_reply(channel: Channel, body: bytes, payload: memoryview | None) -> None:
        try:
            if handshake is None:
                raise WireError(f"{server} is not a plesio server, because it answered before the greeting")
            if (answer := handshake.answer(body)) is not None:
                channel.send(answer)
                return
        except PlesioError as error:
            fail(error)
            channel.abort()
            return
        channel.version, channel.epoch, channel.journal_id = handshake.version, handshake.epoch, handshake.journal_id
        channel.preference = handshake.preference(*channel.ends)
        channel.on_message, channel.on_close = on_message, on_close
        channel.accept_frames(Limits())
        if not accepted.done():
            accepted.set_result(None)

    def on_lost(channel: Channel, error: Exception | None) -> None:
        closed = WireError(f"{server} closed the connection: {str(error or '') or 'no reason given'}")
        fail(explain(server, error) if isinstance(error, ssl.SSLError) else closed)

    def fail(error: Exception) -> None:
        if not accepted.done():
            accepted.set_exception(error)
            accepted.exception()  # if `_open` has failed, nobody awaits it, and asyncio would print the error

    channel = await _open(host, port, lambda: Channel(on_reply, on_lost, BEFORE_AUTH), tls)
    channel.role, channel.kind = role, kind
    handshake = ClientHandshake(token, role, kind, server, channel.binding)
    try:
        channel.send(handshake.greeting)
        await asyncio.wait_for(accepted, AUTH_DEADLINE_S)
    except TimeoutError as error:
        channel.abort()
        raise WireError(f"{server} did not answer within {AUTH_DEADLINE_S:g} s") from error
    except BaseException:
        channel.abort()
        raise
    return channel


def leave_for_successor(
    channel: Channel, host: str, port: int, token: str | Ticket, tls: Tls | None, leader: tuple[str, int] = ("", 0)
) -> None:
    """Close the channel when a newer leader answers at `host` and `port`. `leader`: the address of the channel's peer."""
    loop = asyncio.get_running_loop()
    leader_search(host, port, token, channel.role, tls, journal_id=channel.journal_id).watch(
        leader, channel.preference, lambda: channel._closed.is_set() or loop.is_closed(),
        lambda: loop.call_soon_threadsafe(channel.abort),
    )  # fmt: skip


async def _open(host: str, port: int, make: Callable[[], Channel], tls: Tls | None) -> Channel:
    """Open a connection, over TLS if `tls` is given, without authentication. `make`: creates the channel for it."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(CONNECT_S):
        if tls is None:
            _, channel = await loop.create_connection(make, **await destination(host, port))
            return channel
        tls = tls.current()
        try:
            transport, channel = await loop.create_connection(
                make, **await destination(host, port), ssl=tls.client, server_hostname=host,
                ssl_handshake_timeout=CONNECT_S, ssl_shutdown_timeout=CLOSE_S,
            )  # fmt: skip
            tls.verify(transport.get_extra_info("ssl_object"))
        except ssl.SSLError as error:
            raise explain(f"{host}:{port}", error) from error
        except TlsRefused as error:
            channel.abort()
            raise TlsRefused(f"{host}:{port}: {error}") from error
        return channel
