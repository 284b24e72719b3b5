"""Connect again after a lost connection, on an event loop or in a blocking thread.

AccessRefused ends the retries of a new peer, because no retry helps against a wrong token, protocol version or TLS setting.
A peer that was accepted before keeps retrying. While its server is down, a stranger on that port can send any refusal.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

from plesio.errors import AccessRefused, ProtocolRefused, UnknownMessage, WireError
from plesio.wire import channel as wire
from plesio.wire.addresses import PROBE_S, describe, is_list
from plesio.wire.handshake import Ticket
from plesio.wire.tls import Tls

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 1.0
UNKNOWN_MESSAGES = 3  # a peer gives up after this many connections in a row have ended with a message that it cannot read


class ReconnectPauses:
    """The pauses between attempts to connect: each is twice as long as the one before, up to LONGEST_PAUSE_S."""

    def __init__(self) -> None:
        self._next_s = FIRST_PAUSE_S

    def reset(self) -> None:
        """Begin with the shortest pause again. Call it after a successful connection."""
        self._next_s = FIRST_PAUSE_S

    def next_s(self) -> float:
        """Return the seconds to wait before the next attempt."""
        pause_s, self._next_s = self._next_s, min(LONGEST_PAUSE_S, 2 * self._next_s)
        return pause_s


def is_final(error: Exception, accepted: bool) -> bool:
    """Return whether an error ends the retries. `accepted`: whether this peer has been connected before."""
    return isinstance(error, AccessRefused) and not accepted


async def keep_connected(
    host: str, port: int, token: str, role: str, on_connected: Callable[[wire.Channel], None],
    on_message: wire.OnMessage, kind: str = "control", on_lost: Callable[[], None] = lambda: None,
    tls: Tls | None = None, on_failed: Callable[[Exception], None] = lambda error: None,
    address: Callable[[], tuple[str, int]] | None = None, ticket: Callable[[], Ticket | None] = lambda: None,
    accepted: bool = False, say: Callable[[str], None] = lambda text: None,
) -> None:  # fmt: skip
    """Connect, and connect again whenever the connection ends, until cancelled. Raises AccessRefused.

    `on_connected` gets each new channel. `on_lost` is called when a channel has closed.
    `on_failed` is called after each failed attempt to connect. An exception from it ends the retries.
    `address`: returns the host and port for the next attempt, if they can change.
    `ticket`: returns the ticket that replaces `token` in the next attempt, if there is one.
    `accepted`: whether the run has accepted this peer on another connection. A ticket shows this, too.
    `say`: tells the user of a refusal that does not end the retries, once until the next connection.
    """
    pauses, told, unknown = ReconnectPauses(), False, list[UnknownMessage]()

    def on_close(channel: wire.Channel, error: Exception | None) -> None:
        unknown[:] = [*unknown, error] if isinstance(error, UnknownMessage) else []

    while True:
        host, port = address() if address is not None else (host, port)
        try:
            channel = await wire.connect(host, port, ticket() or token, role, kind, on_message, on_close, tls)
        except (OSError, WireError, AccessRefused) as error:
            if is_final(error, accepted or ticket() is not None):
                raise
            if isinstance(error, AccessRefused) and not told:
                told = True
                say(f"{describe(host, port)} refuses the connection ({error}); trying again, in case the run returns")
            on_failed(error)
        else:
            accepted, told = True, False
            pauses.reset()
            try:
                with contextlib.suppress(WireError):  # raised if the connection is already lost again
                    on_connected(channel)
                await channel.wait_closed()
            finally:
                channel.close()
            on_lost()
            if len(unknown) >= UNKNOWN_MESSAGES:
                raise ProtocolRefused(
                    f"{host}:{port} sends messages that this version of plesio cannot read ({unknown[-1]}); "
                    "install the same version of plesio on both machines"
                )
        await asyncio.sleep(min(pauses.next_s(), PROBE_S if is_list(host) else LONGEST_PAUSE_S))  # a standby leads soon


def connect_and_serve[Connection, Result](
    connect: Callable[[], Connection], serve: Callable[[Connection], Result], on_lost: Callable[[Exception], None],
    accepted: bool = False,
) -> Result:  # fmt: skip
    """Call `connect`, then `serve`, and return its result. If one of them fails, wait and begin again. For blocking sockets.

    `on_lost` is called after each failure. An exception from it ends the retries. `accepted`: see `is_final`.
    """
    pauses = ReconnectPauses()
    while True:
        try:
            connection, accepted = connect(), True
            pauses.reset()
            return serve(connection)
        except (OSError, WireError, AccessRefused) as error:
            if is_final(error, accepted):
                raise
            on_lost(error)
        time.sleep(pauses.next_s())
