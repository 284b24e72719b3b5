"""The server side of channels: accepts connections over TCP or TLS, and authenticates the clients."""

from __future__ import annotations

import asyncio
import errno
import hmac
import os
import socket
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.errors import PortInUse, ProtocolRefused, UserError, WireError
from plesio.wire.addresses import listen, start_listening
from plesio.wire.channel import CLOSE_S, Channel, OnClose, OnMessage
from plesio.wire.frames import BEFORE_AUTH, Limits
from plesio.wire.handshake import (
    AUTH_DEADLINE_S,
    FOLLOWER,
    KINDS,
    NONCE_BYTES,
    PROBE,
    Greeting,
    GreetingReply,
    Ticket,
    address_text,
    agree,
    machine_id,
    proof,
    read_greeting,
)
from plesio.wire.listening_socket import SharedListeningSocket
from plesio.wire.tls import Tls
from plesio.wire.tls_listener import IncomingConnection, TlsListener

NEW_PEERS = "a new connection"  # the peer in `on_refused` when the process has no resources to accept one
NEEDS_TLS = "this server uses TLS; pass --tls CERT,KEY,CA too, or tls='CERT,KEY,CA' in Python"
MAX_SILENT = 256  # limit for connections without any message yet, so that file descriptors are left for the others


class Server:
    """Accepts and authenticates channels. Owned by its event loop. `serve` creates it."""

    def __init__(
        self, token: str, on_channel: Callable[[Channel], None], on_message: OnMessage, on_close: OnClose,
        on_refused: Callable[[str, str], None], max_connections: int, auth_deadline_s: float,
    ) -> None:  # fmt: skip
        self.token = token
        self.role_tokens: dict[str, str] = {}
        self.ticket_secret = ""
        self.epoch, self.journal_id = 0, ""
        self.no_lists = ""
        self.on_channel = on_channel
        self.on_message = on_message
        self.on_close = on_close
        self.on_refused = on_refused
        self.max_connections = max_connections
        self.auth_deadline_s = auth_deadline_s
        self.unauthenticated: dict[Channel, asyncio.TimerHandle] = {}  # channel -> timer of its deadline; oldest first
        self.closing: dict[Channel, None] = {}  # refused channels; TLS waits for the client to confirm the close
        self.channels: set[Channel] = set()
        self.silent: dict[Channel, None] = {}  # authenticated channels that have not sent a message yet; oldest first
        self.listener: asyncio.Server | TlsListener | None = None
        self.local: asyncio.Server | None = None

    @property
    def address(self) -> tuple[str, int]:
        """The host and port that the server listens on."""
        assert self.listener is not None
        host, port = self.listener.sockets[0].getsockname()[:2]
        return host, port

    def accept(self) -> Channel:
        """Create the channel for a new connection, which has to authenticate in time."""
        full = len(self.closing) + len(self.unauthenticated) + len(self.silent) >= self.max_connections
        if full and self.closing:
            oldest = next(iter(self.closing))
            del self.closing[oldest]
            oldest.abort()
        elif full:
            oldest = next(iter(self.unauthenticated or self.silent))
            self._drop(oldest, "too many connections without a message; the oldest one was closed")
        channel = Channel(self._on_greeting, self._on_lost, BEFORE_AUTH)
        channel.on_invalid = lambda channel, error: self._refuse(channel, str(error))  # tells the client what is wrong
        reason = f"did not authenticate within {self.auth_deadline_s:g} s"
        loop = asyncio.get_running_loop()
        self.unauthenticated[channel] = loop.call_later(self.auth_deadline_s, self._drop, channel, reason)
        return channel

    def _drop(self, channel: Channel, reason: str) -> None:
        self._stop_timer(channel)
        self.silent.pop(channel, None)
        self.on_refused(channel.peer, reason)
        channel.abort()

    def _on_greeting(self, channel: Channel, body: bytes, payload: memoryview | None) -> None:
        try:
            greeting = read_greeting(body)
        except ProtocolRefused as error:
            self._refuse(channel, str(error), wrong_version=True)
            return
        except WireError as error:
            self._refuse(channel, str(error))
            return
        channel.version = agree(greeting.v, greeting.oldest)
        token, challenge = self.role_tokens.get(greeting.role, self.token), os.urandom(NONCE_BYTES)
        if greeting.ticket:
            token = Ticket.issue(self.ticket_secret, token, greeting.ticket).key
        expected = proof(token, "client", body, challenge, channel.binding)
        own_proof = proof(token, "server", body, challenge, channel.binding, channel.version, self.epoch)
        reply = GreetingReply(True, v=channel.version, proof=own_proof, epoch=self.epoch, journal_id=self.journal_id)
        address, machine = (address_text(channel.ends[0]), machine_id()) if channel.binding else ("", "")
        own = msgspec.msgpack.encode(msgspec.structs.replace(reply, address=address, machine=machine))
        channel.on_message = lambda channel, given, _: self._on_proof(channel, greeting, given, expected, own)
        channel.send(msgspec.msgpack.encode(GreetingReply(True, v=channel.version, challenge=challenge)))

    def _on_proof(self, channel: Channel, greeting: Greeting, given: bytes, expected: bytes, own: bytes) -> None:
        proved = hmac.compare_digest(given, expected)
        if not proved and greeting.ticket:  # not final: after a resume, the coordinator sends the client a new ticket
            self._refuse(channel, "the client's ticket is from another run, or from an earlier command of this run")
        elif not proved:
            reason = "the token does not match the coordinator's; pass the token with which the coordinator was started"
            self._refuse(channel, reason, wrong_token=True)
        elif greeting.journal_id not in ("", self.journal_id):
            self._refuse(channel, "the client looks for another run or pool with the same token; give each its own token")
        elif greeting.kind == PROBE and self.no_lists and greeting.role != FOLLOWER:
            self._refuse(channel, self.no_lists)
        elif greeting.kind == PROBE:
            channel.on_message = lambda channel, *_: self._refuse(channel, "a probe must not send messages")
            channel.send(own)
        elif greeting.kind not in KINDS:
            self._refuse(channel, f"{greeting.kind!r} is not a kind of channel; the kinds are {KINDS}")
        else:
            self._welcome(channel, greeting, own)

    def _welcome(self, channel: Channel, greeting: Greeting, reply: bytes) -> None:
        self._stop_timer(channel)
        channel.accept_frames(Limits())
        channel.role, channel.kind = greeting.role, greeting.kind
        channel.on_message, channel.on_close, channel.on_invalid = self._on_first_message, self._on_closed, None
        self.channels.add(channel)
        self.silent[channel] = None
        channel.send(reply)
        self.on_channel(channel)

    def _on_first_message(self, channel: Channel, body: bytes, payload: memoryview | None) -> None:
        self.silent.pop(channel, None)
        channel.on_message = self.on_message
        self.on_message(channel, body, payload)

    def _refuse(self, channel: Channel, reason: str, **flags: Any) -> None:
        """Send the client the reason and close the channel. `flags`: fields of GreetingReply."""
        self._stop_timer(channel)
        self.closing[channel] = None
        self.on_refused(channel.peer, reason)
        channel.send(msgspec.msgpack.encode(GreetingReply(False, reason, **flags)))
        channel.close()

    # -- called by TlsListener, see ListenerOwner

    def without_tls(self, channel: IncomingConnection) -> None:
        assert isinstance(channel, Channel)
        channel.on_message = lambda channel, body, payload: self._refuse(channel, NEEDS_TLS, wants_tls=True)

    def not_opened(self, channel: IncomingConnection, reason: str) -> None:
        assert isinstance(channel, Channel)
        if channel in self.unauthenticated:
            self._stop_timer(channel)
            if reason:
                self.on_refused(channel.peer, reason)

    def _stop_timer(self, channel: Channel) -> None:
        timer = self.unauthenticated.pop(channel, None)
        if timer is not None:
            timer.cancel()

    def _on_lost(self, channel: Channel, error: Exception | None) -> None:
        self.closing.pop(channel, None)
        self.not_opened(channel, str(error) if isinstance(error, WireError) else "")

    def _on_closed(self, channel: Channel, error: Exception | None) -> None:
        self.channels.discard(channel)
        self.silent.pop(channel, None)
        if isinstance(error, WireError):
            self.on_refused(f"{channel.role} {channel.peer}", str(error))
        self.on_close(channel, error)

    async def listen_also(self, listener: socket.socket) -> None:
        """Serve on a Unix socket too. It needs no TLS, because only this user can connect to it.

        The socket's file stays after `close`, because the next server may inherit the same listener.
        """
        loop = asyncio.get_running_loop()
        self.local = await loop.create_unix_server(self.accept, sock=self.guarded(listener), cleanup_socket=False)

    def guarded(self, listener: socket.socket) -> socket.socket:
        """Return a socket that accepts the listener's connections, and reports a lack of file descriptors."""
        return SharedListeningSocket(listener, lambda reason: self.on_refused(NEW_PEERS, reason))

    async def close(self) -> None:
        """Send the queued messages for at most CLOSE_S, then close all connections."""
        for listening in (self.listener, self.local):
            if isinstance(listening, asyncio.Server):
                await _stop_accepting(listening)
            if listening is not None:
                listening.close()
        for channel in list(self.unauthenticated):
            self._stop_timer(channel)
            channel.abort()
        channels = list(self.channels)
        for channel in channels:
            channel.close()
        if channels:
            ends = [asyncio.ensure_future(c.wait_closed()) for c in channels]
            _, stuck = await asyncio.wait(ends, timeout=CLOSE_S)
            for channel in channels:
                channel.abort()
            if stuck:
                await asyncio.wait(stuck, timeout=CLOSE_S)


async def serve(
    where: socket.socket | tuple[str, int],
    *,
    token: str,
    on_channel: Callable[[Channel], None],
    on_message: OnMessage,
    on_close: OnClose,
    on_refused: Callable[[str, str], None] = lambda peer, reason: None,
    max_connections: int = MAX_SILENT,
    auth_deadline_s: float = AUTH_DEADLINE_S,
    tls: Tls | None = None,
    role_tokens: dict[str, str] | None = None,
    epoch: int = 0,
    journal_id: str = "",
    ticket_secret: str = "",
    no_lists: str = "",
) -> Server:
    """Start a server on `where`: a bound socket, or (host, port). Port 0 means any free port, see `Server.address`.

    `on_channel` gets each authenticated channel. `on_message` and `on_close`: see `Channel`. If `tls` is given, all
    connections must use TLS. `on_refused(peer, reason)` is called when a client is refused, and when its connection
    ends with a WireError. The reason never contains the token.
    `role_tokens`: role -> the token that this role needs instead of `token`.
    `epoch`: this coordinator's epoch. Among coordinators with the same `journal_id`, peers choose the highest epoch.
    `ticket_secret`: the secret of the tickets that this server accepts; see `Ticket`.
    `no_lists`: if given, clients that search a list of addresses are refused with this reason, and go on searching.
    This does not apply to followers.

    Raises PortInUse when the port is in use, and UserError for other problems with the address.
    """
    server = Server(token, on_channel, on_message, on_close, on_refused, max_connections, auth_deadline_s)
    server.role_tokens, server.epoch, server.ticket_secret = role_tokens or {}, epoch, ticket_secret
    server.no_lists, server.journal_id = no_lists, journal_id
    if isinstance(where, socket.socket):
        start_listening(where)
    sock, loop = server.guarded(where if isinstance(where, socket.socket) else _bind(*where)), asyncio.get_running_loop()
    server.listener = _tls_listener(sock, server, tls) or await loop.create_server(server.accept, sock=sock)
    return server


async def _stop_accepting(listening: asyncio.Server) -> None:
    """Let accepted sockets get their transports. After `close`, asyncio would leak them, and print errors at the exit."""
    for sock in listening.sockets:
        asyncio.get_running_loop().remove_reader(sock)
    await asyncio.sleep(0)


def _bind(host: str, port: int) -> socket.socket:
    try:
        return listen(host, port)
    except OSError as error:
        advice = "choose another with --listen HOST:PORT"
        if error.errno == errno.EADDRINUSE:
            raise PortInUse(f"{host}:{port} is already in use; {advice}") from error
        raise UserError(f"cannot listen on {host}:{port}: {error}; {advice}") from error


def _tls_listener(listener: socket.socket, server: Server, tls: Tls | None) -> TlsListener | None:
    """Start a TlsListener and return it; return None if `tls` is None."""
    if tls is None:
        return None
    assert tls.server is not None, "`tls.load` needs serves=True for a server"
    tls_listener = TlsListener(listener, tls, server, server.auth_deadline_s, CLOSE_S)
    tls_listener.open()
    return tls_listener
