"""The first frames of a connection. Both sides agree on a protocol version, and prove that they have the token.

    client: Greeting      server: GreetingReply with a challenge
    client: its proof     server: GreetingReply with its proof

The token itself is never sent. See docs/decisions/0020-token-proofs.md.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import socket
import struct
from typing import Any, NamedTuple

import msgspec

from plesio.errors import ProtocolRefused, TlsRefused, TokenRefused, WireError

PROTOCOL_VERSION = 7
OLDEST_VERSION = 7  # the oldest protocol version that is still supported
KINDS = ("control", "bulk", "beat")  # kinds of channels: for messages, for tensors, for heartbeats
FOLLOWER = "follower"  # this role probes an address to learn whether it is a pool's, and does not search a list
PROBE = "probe"  # the kind of a handshake that only asks for the epoch; it opens no channel, so relaying it gains nothing
NONCE_BYTES = 16
AUTH_DEADLINE_S = 5.0
CONNECT_S = 5.0
TCP_INFO = struct.Struct("2xBB52xI")  # of Linux's tcp_info: tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv
DEAD_S = 15.0  # a connection counts as lost when the peer's machine has not answered for this time


class Ticket(NamedTuple):
    """A key for one client, which replaces the token in its handshakes. Other holders of the token cannot compute it.

    A server computes `key` from `name`, the token and its ticket secret. So only servers with that secret can complete
    a handshake with this client.
    """

    name: str
    key: str

    @classmethod
    def issue(cls, secret: str, token: str, name: str = "") -> Ticket:
        """Return the ticket with this name, or a new one. It grants the same roles as `token`."""
        name = name or os.urandom(NONCE_BYTES).hex()
        return cls(name, hmac.digest(secret.encode(), msgspec.msgpack.encode(("ticket", name, token)), "sha256").hex())


class Greeting(msgspec.Struct, frozen=True):
    """The first frame that a client sends. The client supports the protocol versions `oldest` to `v`."""

    v: int
    nonce: bytes
    role: str
    kind: str
    oldest: int = OLDEST_VERSION
    ticket: str = ""  # the name of the client's Ticket, if it has one
    journal_id: str = ""  # if given, only a leader of this journal may answer; both proofs cover it


class GreetingVersion(msgspec.Struct, frozen=True):
    """The fields that a greeting has in every protocol version. `oldest`: 0 if the client supports only `v`."""

    v: int
    oldest: int = 0


def agree(newest: int, oldest: int) -> int:
    """Return the newest protocol version that the server and a client support. Raises ProtocolRefused if there is none."""
    version = min(newest, PROTOCOL_VERSION)
    if version >= max(oldest or newest, OLDEST_VERSION):
        return version
    supported = f"{OLDEST_VERSION} to {PROTOCOL_VERSION}" if OLDEST_VERSION < PROTOCOL_VERSION else PROTOCOL_VERSION
    raise ProtocolRefused(
        f"the client uses protocol version {newest}, but the server supports only {supported}; "
        "install the same version of plesio on both, and restart a command that was started before an upgrade"
    )


def read_greeting(body: bytes) -> Greeting:
    """Decode a greeting. Raises ProtocolRefused or WireError. The server sends the text of the error to the client."""
    try:
        versions = msgspec.msgpack.decode(body, type=GreetingVersion)
        agree(versions.v, versions.oldest)
        return msgspec.msgpack.decode(body, type=Greeting)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise WireError("the first frame is not a greeting of a plesio client") from error


class GreetingReply(msgspec.Struct, frozen=True):
    """An answer of the server during the handshake. `v`: the protocol version of this connection."""

    ok: bool
    error: str = ""
    wrong_token: bool = False
    wants_tls: bool = False
    wrong_version: bool = False
    v: int = PROTOCOL_VERSION
    challenge: bytes = b""
    proof: bytes = b""
    epoch: int = 0  # the epoch of a coordinator, see addresses.py
    journal_id: str = ""  # of the coordinator's journal; epochs of different journals cannot be compared
    address: str = ""  # the server's end of this connection; only with TLS, because no proof covers it
    machine: str = ""  # likewise: the server's `machine_id`


def binding_of(tls_connection: Any) -> bytes:
    """Return a value that both ends of one TLS connection share, and no other connection has; b'' for None."""
    binding: bytes = b"" if tls_connection is None else tls_connection.get_channel_binding("tls-unique")
    if tls_connection is not None and not binding:  # Python skips the handshake if the peer has already reset the socket
        raise ConnectionResetError("the peer has closed the connection before the TLS handshake")
    return binding


def proof(token: str, side: str, greeting: bytes, challenge: bytes, binding: bytes, *claims: int) -> bytes:
    """Return the proof that `side` ("client" or "server") has the token. It is valid for one connection only.

    `binding`: see `binding_of`. So a proof that an attacker passes on opens no server with TLS.
    `claims`: the protocol version and the epoch in the server's reply.
    """
    return hmac.digest(token.encode(), msgspec.msgpack.encode((side, greeting, challenge, binding, *claims)), "sha256")


class ClientHandshake:
    """The client's side of a handshake: send `greeting`, then pass each frame of the server to `answer`.

    `kind`: one of KINDS, or PROBE. `server`: the server's address, for error messages. `binding`: see `binding_of`.
    """

    def __init__(self, token: str | Ticket, role: str, kind: str, server: str, binding: bytes, journal_id: str = "") -> None:
        self._ticket, self._token = token if isinstance(token, Ticket) else ("", token)
        greeting = Greeting(PROTOCOL_VERSION, os.urandom(NONCE_BYTES), role, kind, OLDEST_VERSION, self._ticket, journal_id)
        self.greeting = msgspec.msgpack.encode(greeting)
        self.version = PROTOCOL_VERSION
        self.epoch, self.journal_id, self._address, self._machine = 0, "", "", ""
        self._server = server
        self._binding = binding
        self._challenge: bytes | None = None

    def answer(self, body: bytes) -> bytes | None:
        """Return the next frame to send, or None if the handshake is complete. Raises AccessRefused or WireError."""
        reply = _read_reply(body, self._server)
        if self._challenge is None:
            self._challenge = reply.challenge
            return proof(self._token, "client", self.greeting, reply.challenge, self._binding)
        expected = proof(self._token, "server", self.greeting, self._challenge, self._binding, reply.v, reply.epoch)
        if not hmac.compare_digest(reply.proof, expected):
            if self._ticket:  # the client keeps trying, because its run may come back at this or another address
                raise WireError(f"{self._server} does not belong to the run that this process has joined")
            raise TokenRefused(
                f"{self._server} does not have the token, so it is not your run or pool; check the address"
            )
        self.version, self.epoch, self.journal_id = reply.v, reply.epoch, reply.journal_id
        self._address, self._machine = reply.address if self._binding else "", reply.machine
        return None

    def preference(self, own_name: Any, peer_name: Any) -> float:
        """Return the server's epoch, plus one half if no relay lies before the server. The names are the socket's ends.

        A stranger on a dead leader's port can relay a TLS connection to the new leader, and later drop its bytes.
        """
        if not self._address or self._address != address_text(peer_name):
            return self.epoch
        is_local = own_name[0] == peer_name[0] or peer_name[0].startswith("127.")  # other machines may have this address
        return self.epoch + 0.5 * (not is_local or self._machine == machine_id())


def machine_id() -> str:
    """Return a text that only the processes with this process's loopback interface share; '' if it is unknown."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()} {os.stat('/proc/self/ns/net').st_ino}"
    except OSError:
        return ""


def address_text(name: Any) -> str:
    """Return HOST:PORT for one end of a TCP socket; '' for other sockets."""
    return f"{name[0]}:{name[1]}" if isinstance(name, tuple) else ""


def _read_reply(body: bytes, server: str) -> GreetingReply:
    try:
        reply = msgspec.msgpack.decode(body, type=GreetingReply)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"{server} is not a plesio server, or runs another version; check the address") from error
    reason = reply.error if reply.error.isprintable() else ascii(reply.error)  # a stranger may have written it
    if reply.wants_tls:
        raise TlsRefused(f"{server}: {reason}")
    if reply.wrong_version:
        raise ProtocolRefused(f"{server}: {reason}")
    if not reply.ok:
        raise TokenRefused(reason) if reply.wrong_token else WireError(reason)
    return reply


def set_options(sock: Any) -> None:
    """Make a socket send data at once, and fail when the peer's machine has not answered for DEAD_S, even while idle."""
    if sock.family == getattr(socket, "AF_UNIX", None):
        return
    options = {"TCP_NODELAY": 1, "TCP_USER_TIMEOUT": int(1000 * DEAD_S)}
    options |= {"TCP_KEEPIDLE": int(DEAD_S / 3), "TCP_KEEPINTVL": int(DEAD_S / 3), "TCP_KEEPCNT": 2}
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a closed connection must not block the next server
    for name, value in options.items():
        if hasattr(socket, name):  # not every system has all of these options
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def allow_slow_reader(sock: Any) -> None:
    """Keep a connection whose peer reads nothing for DEAD_S while data wait. The caller must then poll `is_unreachable`."""
    with contextlib.suppress(AttributeError, OSError):  # only TCP on Linux has this option
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


def is_unreachable(sock: Any) -> bool:
    """Return whether the peer's machine has not answered for DEAD_S, although the system has asked it repeatedly."""
    try:
        retransmits, probes, silent_ms = TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))
    except (AttributeError, OSError, struct.error):
        return False
    return bool(max(retransmits, probes) > 1 and silent_ms > 1000 * DEAD_S)
