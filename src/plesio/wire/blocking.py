"""A channel for programs without an event loop. It carries the frames of `channel.Channel`.

One thread can receive while others send. With TLS only one thread at a time uses the socket, as OpenSSL requires.
"""

from __future__ import annotations

import _socket
import contextlib
import select
import socket
import struct
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, cast

from plesio.errors import PlesioError, WireError
from plesio.signal_safe import guarded
from plesio.wire.addresses import HostPort, LeaderFile, LeaderSearch, is_list, split
from plesio.wire.dialing import dial
from plesio.wire.frames import BEFORE_AUTH, HEADER, Limits, lengths
from plesio.wire.handshake import AUTH_DEADLINE_S, CONNECT_S, PROBE, ClientHandshake, Ticket, binding_of, set_options
from plesio.wire.polling import AdaptivePoller

if TYPE_CHECKING:
    from ssl import SSLError, SSLSocket

    from plesio.wire.tls import Tls

READ_BYTES = 256 << 10
SEND_S = 60.0  # the connection is closed when the peer reads nothing for this time
RECEIVE_S = 0.25  # the longest wait of one `recv`
POLL_S = 0.0006  # a receiver polls this long before it blocks, if the last message was shorter than SHORT_BYTES
SHORT_BYTES = 512
STALLED_S = 1.0  # a frame no longer counts as arriving after a pause of this length
_TIMEVAL = struct.Struct("ll")  # seconds and microseconds of a socket's timeout
LIMITS = Limits(256 << 20, 0)  # the largest frame that the server may send after authentication


class BlockingChannel:
    """One authenticated connection. The function `connect` creates it. After a WireError, the owner must close it."""

    def __init__(self, sock: socket.socket, limits: Limits = BEFORE_AUTH) -> None:
        self.sock = sock
        self.limits = limits
        self.epoch, self.journal_id = 0, ""  # of the server
        self.preference = 0.0  # see ClientHandshake
        self.recv_times_out = False  # does the system end a `recv` after RECEIVE_S?
        self._polls = False  # true after a short message: `wait` then polls first, because another may follow
        self._poller = AdaptivePoller()
        self._buffer = bytearray()
        self._partial_s = 0.0  # when the newest bytes of an incomplete frame arrived
        self._sending = guarded(threading.Lock())
        self._uses_tls = hasattr(sock, "pending")
        self._readable = select.poll()
        self._readable.register(sock, select.POLLIN)

    @property
    def closed(self) -> bool:
        """Has this side closed the channel?"""
        return self.sock.fileno() < 0

    def is_connected(self) -> bool:
        """Return whether neither side has ended the connection. This reads no data."""
        if self.closed:
            return False
        (ended := select.poll()).register(self.sock, getattr(select, "POLLRDHUP", 0))  # `poll` always reports errors
        return not ended.poll(0)

    def is_receiving(self, tag: str) -> bool:
        """Return whether a message with this tag has partly arrived, and its bytes keep coming."""
        head = self._buffer[HEADER.size : HEADER.size + len(tag) + 8]  # the tag follows two short headers of msgpack
        return tag.encode() in head and time.monotonic() - self._partial_s < STALLED_S

    def send(self, body: bytes, payload: bytes | memoryview = b"") -> None:
        """Send one frame. Raises WireError when the connection is lost."""
        data = HEADER.pack(len(body), len(payload)) + body
        with self._sending:
            try:
                self.sock.sendall(data)
                if payload:
                    self.sock.sendall(payload)
            except (OSError, ValueError) as error:
                self.close()
                raise WireError(f"the connection broke: {error}") from error
            except BaseException:  # after Ctrl-C, the peer would take the next frame for the rest of this one
                self.close()
                raise

    def ready(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s`. Return whether data has arrived, or the connection has ended."""
        # Another file may have a closed socket's number now.
        if self.closed or (self._uses_tls and cast("SSLSocket", self.sock).pending()):
            return True
        try:
            return bool(self._readable.poll(max(0, round(1000 * timeout_s + 0.49))))
        except (OSError, ValueError) as error:
            raise WireError(f"the connection broke: {error}") from error

    def wait(self, timeout_s: float) -> list[bytes]:
        """Return messages as soon as some arrive. Return [] after at most `timeout_s` seconds.

        Needs fewer system calls than `ready` and then `receive`.
        """
        if self.recv_times_out and timeout_s >= RECEIVE_S:
            data = self._poller.poll(self._peek, POLL_S) if self._polls else None
            return self.receive() if data is None else self._bodies(data)
        return self.receive() if self.ready(timeout_s) else []

    def receive(self) -> list[bytes]:
        """Wait for data. Return the bodies of all complete frames, if any. Raises WireError if the connection is lost."""
        data = self._recv(0)
        if data is None:
            self._polls = False
            return []
        return self._bodies(data)

    def receive_frame(self, memory: memoryview) -> tuple[bytes, int]:
        """Receive one frame of a bulk channel, and write its payload into `memory`. Return (message, size of payload).

        Only one thread may use the channel. Raises WireError, also if nothing arrives for SEND_S.
        """
        head = self._fill(memoryview(bytearray(HEADER.size)))
        body_bytes, payload_bytes = lengths(head, 0, Limits(READ_BYTES, len(memory)))
        body = self._fill(memoryview(bytearray(body_bytes)))
        self._fill(memory[:payload_bytes])
        return bytes(body), payload_bytes

    def _fill(self, memory: memoryview) -> memoryview:
        at = 0
        while at < len(memory):
            try:
                count = self.sock.recv_into(memory[at:])
            except (OSError, ValueError) as error:
                raise WireError(f"the connection broke: {error}") from error
            if not count:
                raise WireError("the other side closed the connection")
            at += count
        return memory

    def _recv(self, flags: int) -> bytes | None:
        """Return received bytes; None if there are none yet. `flags`: see `socket.recv`. Raises WireError."""
        try:
            data = self._recv_tls() if self._uses_tls else self.sock.recv(READ_BYTES, flags)
        except (BlockingIOError, InterruptedError, TimeoutError):
            return None
        except (OSError, ValueError) as error:
            if "ALERT" in str(getattr(error, "reason", "")):  # in TLS 1.3, a server refuses a certificate only now
                from plesio.wire.tls import explain

                raise WireError(str(explain("the server", cast("SSLError", error)))) from error
            raise WireError(f"the connection broke: {error}") from error
        if not data:
            raise WireError("the other side closed the connection")
        return data

    def _recv_tls(self) -> bytes:
        """Receive over TLS. Raises BlockingIOError if only a part of a TLS record has arrived.

        It waits for data before it takes the lock, so that other threads can send meanwhile.
        """
        import ssl

        while not self.ready(RECEIVE_S):
            pass
        with self._sending:
            timeout_s = self.sock.gettimeout()
            self.sock.settimeout(0.0)
            try:
                return self.sock.recv(READ_BYTES)
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                raise BlockingIOError from error
            finally:
                with contextlib.suppress(OSError):  # another thread may have closed the socket
                    self.sock.settimeout(timeout_s)

    def _peek(self) -> bytes | None:
        return self._recv(socket.MSG_DONTWAIT)

    def _bodies(self, data: bytes) -> list[bytes]:
        """Add received bytes to the buffer, and return the bodies of all complete frames."""
        self._polls = len(data) < SHORT_BYTES
        buffer = self._buffer
        buffer += data
        bodies, at, size = [], 0, len(buffer)
        while size - at >= HEADER.size:
            body, payload = lengths(buffer, at, self.limits)
            end = at + HEADER.size + body + payload
            if end > size:
                break
            bodies.append(bytes(buffer[at + HEADER.size : end]))
            at = end
        if at:
            del buffer[:at]
        if buffer:
            self._partial_s = time.monotonic()
        return bodies

    def close(self) -> None:
        """Close the connection, and wake a thread that receives. Idempotent."""
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()


def connect(
    host: str, port: int, token: str | Ticket, role: str, tls: Tls | None = None, answer_s: float = AUTH_DEADLINE_S,
    kind: str = "control", journal_id: str = "",
) -> BlockingChannel:  # fmt: skip
    """Connect and authenticate. Raises the same exceptions as `channel.connect`.

    `host`: a name, an address, a list (see addresses.py), or the path of a Unix socket (then without TLS).
    `role`: what this client is, such as "slot". `answer_s`: how many seconds to wait for each of the server's replies.
    `kind`: "control", or "bulk" for a channel that is read with `receive_frame`. `journal_id`: see Greeting.
    """
    if is_list(host):
        leader = leader_search(host, port, token, role, tls, answer_s).find()
        channel = connect(*leader, token, role, tls, answer_s, kind)
        search = leader_search(host, port, token, role, tls, answer_s, channel.journal_id)
        link = weakref.ref(channel.sock)  # the owner may drop a channel without closing it
        search.watch(leader, channel.preference, lambda: (s := link()) is None or s.fileno() < 0, lambda: _interrupt(link()))
        return channel
    local = host.startswith("/")
    where = host if local else f"{host}:{port}"
    sock = socket.socket(socket.AF_UNIX) if local else dial(host, port, min(CONNECT_S, answer_s))
    try:
        sock.settimeout(CONNECT_S)
        if local:
            sock.connect(host)
        set_options(sock)
        ends = sock.getsockname(), sock.getpeername()
        if tls is not None and not local:
            sock = _wrapped(sock, tls, where)
        sock.settimeout(answer_s)
        channel = BlockingChannel(sock)
        handshake = ClientHandshake(token, role, kind, where, binding_of(None if tls is None or local else sock), journal_id)
        frame: bytes | None = handshake.greeting
        while frame is not None:
            with contextlib.nullcontext() if tls is None or local else _cut_after(sock, answer_s + CONNECT_S):
                channel.send(frame)
                frame = handshake.answer(_next_message(channel, where, answer_s))
        channel.limits, channel.epoch, channel.journal_id = LIMITS, handshake.epoch, handshake.journal_id
        channel.preference = handshake.preference(*ends)
        sock.settimeout(SEND_S)
        is_native = isinstance(sock, _socket.socket)  # gevent's sockets ignore the system's timeouts
        if kind == "control" and (tls is None or local) and is_native:
            sock.settimeout(None)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEVAL.pack(0, int(RECEIVE_S * 1e6)))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL.pack(int(SEND_S), 0))
            channel.recv_times_out = True
        return channel
    except BaseException:
        sock.close()
        raise


def leader_search(
    host: str, port: int, token: str | Ticket, role: str, tls: Tls | None, answer_s: float = AUTH_DEADLINE_S,
    journal_id: str = "",
) -> LeaderSearch | LeaderFile:  # fmt: skip
    """Return an object that finds the leader among addresses, or in the file `@/PATH`. See `connect` for the arguments."""

    def probe(address: HostPort) -> float:
        with contextlib.closing(connect(*address, token, role, tls, answer_s, PROBE, journal_id)) as channel:
            return channel.preference

    return LeaderFile(Path(host[1:])) if host.startswith("@/") else LeaderSearch(split(host, port), probe)


def _interrupt(sock: socket.socket | None) -> None:
    """Make every read and write of other threads fail. The method of a TLS socket would first switch encryption off."""
    if sock is not None:
        socket.socket.shutdown(sock, socket.SHUT_RDWR)


def _next_message(channel: BlockingChannel, where: str, timeout_s: float) -> bytes:
    """Return the server's next message. The timeout is for all of it, because a stranger can send one byte at a time."""
    until_s, left_s = time.monotonic() + timeout_s, timeout_s
    while left_s > 0:
        left_s = until_s - time.monotonic()  # after the deadline, look once more: this process may have been paused
        if channel.ready(left_s) and (bodies := channel.receive()):
            return bodies[0]
    raise WireError(f"{where} did not answer within {timeout_s:g} s")


@contextlib.contextmanager
def _cut_after(sock: socket.socket, limit_s: float) -> Iterator[None]:
    """Shut the connection down if this block takes too long. OpenSSL ignores timeouts while a stranger floods it."""

    def cut() -> None:
        with contextlib.suppress(OSError):
            _interrupt(twin)

    with socket.socket(fileno=socket.dup(sock.fileno())) as twin:  # TLS takes the descriptor away from `sock`
        timer = threading.Timer(limit_s, cut)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()


def _wrapped(sock: socket.socket, tls: Tls, where: str) -> socket.socket:
    import ssl

    from plesio.wire.tls import explain

    try:
        tls = tls.current()
        with _cut_after(sock, 2 * CONNECT_S):
            wrapped = tls.client.wrap_socket(sock)
        tls.verify(wrapped)
    except ssl.SSLError as error:
        raise explain(where, error) from error
    except PlesioError as error:
        raise type(error)(f"{where}: {error}") from error
    return wrapped
