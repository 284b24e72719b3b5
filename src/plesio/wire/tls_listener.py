"""Accepts connections for a server with TLS, does their handshakes, and reports handshakes that fail.

asyncio's own server accepts TLS too, but it does not report failed handshakes, and cannot answer clients without TLS.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
import weakref
from typing import Any, Protocol

from plesio.wire import tls
from plesio.wire.listening_socket import OUT_OF_RESOURCES

RESOURCES_PAUSE_S = 1.0
SLICE_S, LONGEST_REST_S = 0.02, 0.25  # see HandshakePace
GREETING_BYTES, PACED_BYTES = 1 << 10, 16 << 10  # see PacedSocket


class IncomingConnection(asyncio.BufferedProtocol):
    """A connection during its handshake. `opening`: the task of the handshake; cancel it to refuse the connection."""

    peer: str
    kind: str  # empty until the server has accepted the client's token
    opening: asyncio.Task[None] | None


class ListenerOwner(Protocol):
    """The methods that a TlsListener calls on its server."""

    def accept(self) -> IncomingConnection:
        """Create the asyncio protocol for a new connection. It is not known yet whether the client uses TLS."""

    def without_tls(self, connection: IncomingConnection) -> None:
        """Prepare to refuse a client without TLS. The connection is then opened without TLS, to send the reason."""

    def not_opened(self, connection: IncomingConnection, reason: str) -> None:
        """Handle a connection that ended during its handshake. `reason`: the error; '' if the client sent nothing."""


class HandshakePace:
    """Keeps a burst of handshakes from blocking the event loop, which also sends heartbeats and renews the leader's lease.

    A stranger can make one handshake cost 0.1 s. So in each turn of the loop, handshakes may only begin a step during
    SLICE_S. After a longer turn, they rest for as long as that turn took.
    """

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._resumes_s = 0.0

    def allows_step(self) -> bool:
        if (now_s := time.monotonic()) < self._resumes_s:
            return False
        if self._began_s is None:
            self._began_s = now_s
            asyncio.get_running_loop().call_soon(self._end_turn, now_s)
        return now_s - self._began_s < SLICE_S

    def _end_turn(self, began_s: float) -> None:
        self._began_s = None
        if (spent_s := time.monotonic() - began_s) > SLICE_S:
            self._resumes_s = time.monotonic() + min(spent_s, LONGEST_REST_S)


class PacedSocket(socket.socket):
    """A socket that seems to have no data while its handshake must wait. asyncio then tries again in its next turn.

    The pace applies until the client has proved its token, because records such as KeyUpdate are expensive, too.
    Only the first GREETING_BYTES after the TLS handshake need not wait. They are enough for an ordinary client.
    """

    pace: HandshakePace | None = None
    connection: weakref.ref[IncomingConnection] | None = None  # weak, because a cycle would keep the connection's buffers
    unpaced_bytes = 0

    def recv_into(self, buffer: Any, *args: Any) -> int:
        if self.pace is None or (self.connection and (connection := self.connection()) is not None and connection.kind):
            return super().recv_into(buffer, *args)
        if not (self.unpaced_bytes or self.pace.allows_step()):
            raise BlockingIOError
        count = super().recv_into(buffer, min(len(buffer), self.unpaced_bytes or PACED_BYTES))
        self.unpaced_bytes = max(0, self.unpaced_bytes - count)
        return count


class TlsListener:
    """Owns a listening socket, the task that accepts connections, and their handshakes."""

    def __init__(
        self, listener: socket.socket, certificates: tls.Tls, owner: ListenerOwner, deadline_s: float, close_s: float
    ) -> None:
        self.sockets = (listener,)
        self.certificates = certificates
        self.owner = owner
        self.deadline_s = deadline_s
        self.close_s = close_s
        self._tasks: set[asyncio.Task[None]] = set()
        self._pace = HandshakePace()

    def open(self) -> None:
        """Start to accept connections."""
        self.sockets[0].setblocking(False)
        self._spawn(asyncio.create_task(self._accept()))

    def close(self) -> None:
        """Stop accepting, and close the connections whose handshake is not complete."""
        for task in self._tasks:
            task.cancel()
        asyncio.get_running_loop().remove_reader(self.sockets[0])
        self.sockets[0].close()

    def _spawn(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, address = await loop.sock_accept(self.sockets[0])
            except OSError as error:  # the client has already disconnected, or this process has no free file descriptor
                await asyncio.sleep(RESOURCES_PAUSE_S if error.errno in OUT_OF_RESOURCES else 0.0)
                continue
            self._spawn(asyncio.create_task(self._open(PacedSocket(fileno=sock.detach()), str(address[0]))))
            await asyncio.sleep(0)  # `sock_accept` does not yield while connections wait, and the owner must close old ones

    async def _open(self, sock: PacedSocket, peer: str) -> None:
        sock.setblocking(False)
        connection = self.owner.accept()
        connection.peer, connection.opening = peer, asyncio.current_task()
        failed: list[ssl.SSLError] = []
        tls.FAILED.set(failed)
        connect = asyncio.get_running_loop().connect_accepted_socket
        try:
            first = await _first_bytes(sock)
            if tls.is_client_hello(first):
                sock.pace, sock.connection = self._pace, weakref.ref(connection)
                await connect(
                    lambda: connection, sock, ssl=self.certificates.current().server,
                    ssl_handshake_timeout=self.deadline_s, ssl_shutdown_timeout=self.close_s,
                )  # fmt: skip
                sock.unpaced_bytes = GREETING_BYTES
            elif first:
                self.owner.without_tls(connection)
                await connect(lambda: connection, sock)
            else:
                sock.close()
                self.owner.not_opened(connection, "")
        except OSError as error:
            sock.close()
            self.owner.not_opened(connection, tls.describe(failed[0] if failed else error))
            _unlink(error, *failed)
        except asyncio.CancelledError as error:
            sock.close()
            _unlink(error, *failed)
            raise
        finally:
            connection.opening = None


async def _first_bytes(sock: socket.socket) -> bytes:
    """Wait for the first bytes of a connection, and return them without consuming them; b'' when the connection ended."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)
    with contextlib.suppress(ConnectionError):
        return sock.recv(3, socket.MSG_PEEK)
    return b""


def _unlink(*errors: BaseException) -> None:
    """Drop the errors' tracebacks, whose cycles keep a connection's buffers until the garbage collector runs."""
    for error in errors:
        error.__traceback__ = error.__context__ = error.__cause__ = None
