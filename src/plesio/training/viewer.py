"""Watch a run from any machine, over a connection that can only read the run's status and measure the network."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.errors import UserError
from plesio.journal.driver import run_until
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.failover.coordinators import CoordinatorList
from plesio.wire import channel as wire
from plesio.wire.handshake import AUTH_DEADLINE_S
from plesio.wire.reconnect import keep_connected
from plesio.wire.tls import Tls

REACH_S = 5.0  # seconds in which a viewer must make its first connection
CONNECT_S = 5.0  # seconds that one attempt to connect may take
FAREWELL_S = 2.0  # seconds that a viewer waits for the last status after the end of the run


async def connect(
    target: Target, on_message: wire.OnMessage, on_close: wire.OnClose, kind: str = "control"
) -> wire.Channel:
    """Connect to a run as a viewer. Raises what `wire.connect` raises, and TimeoutError if the run does not answer."""
    made = wire.connect(target.host, target.port, target.token, "viewer", kind, on_message, on_close, target.tls)
    return await asyncio.wait_for(made, CONNECT_S + AUTH_DEADLINE_S)


class Target(msgspec.Struct, frozen=True):
    """The address of a run, and what is needed to connect to it."""

    host: str
    port: int
    token: str
    tls: Tls | None = None


class Viewer:
    """Shows each Status of a run until the run is over or `stop` is called."""

    def __init__(self, target: Target, show: Callable[[m.Status], None], say: Callable[[str], None]) -> None:
        self.target = target
        self.show = show
        self.say = say
        self.seen = False  # whether a Status has arrived
        self.forget_s = math.inf  # after so long without a Status, also accept another run that has the token
        self._over = asyncio.Event()  # set when `stop` is called or the run is over
        self._coordinators = CoordinatorList((target.host, target.port), target.token, target.tls)
        self._ending = self._told_lost = False  # `_told_lost`: whether the user knows that the connection is lost
        self._began_s = self._heard_s = 0.0

    def stop(self) -> None:
        """Make `run` return."""
        self._over.set()

    async def run(self, accepted: bool = False) -> None:
        """Watch until the run is over. Raises AccessRefused if the run refuses us, UserError if no run answers.

        `accepted`: whether an earlier run at this address has accepted the token. Then a refusal does not end the wait.
        """
        to = self.target
        watching = keep_connected(
            to.host, to.port, to.token, "viewer", self._on_connected, self._on_message,
            on_lost=self._on_lost, tls=to.tls, on_failed=self._on_failed, address=self._coordinators.address,
            ticket=self._coordinators.ticket, accepted=accepted, say=self.say,
        )  # fmt: skip
        self._began_s = time.monotonic()
        await run_until(self._over, watching)

    def _on_connected(self, channel: wire.Channel) -> None:
        channel.send(m.encode(m.WatchStatus()))

    def _on_lost(self) -> None:
        if self._ending:
            self._over.set()
        elif not (self._over.is_set() or self._told_lost):
            self._told_lost, hint = True, "" if self.seen else ". If this is a pool, use `plesio tasks workers` instead"
            self.say(f"{self.target.host}:{self.target.port} closed the connection; trying again until Ctrl-C{hint}")

    def _on_failed(self, error: Exception) -> None:
        if not self.seen and time.monotonic() - self._began_s > REACH_S:
            raise self._unreachable(error) from error
        if time.monotonic() - self._heard_s > self.forget_s:
            self._coordinators.forget_ticket()

    def _on_message(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        message = m.decode("from", body)
        if isinstance(message, m.Status):
            if not self._over.is_set():
                self.seen, self._told_lost, self._heard_s = True, False, time.monotonic()
                self.show(message)
            if message.finished:
                self._over.set()
        elif isinstance(message, m.Standbys):
            self._coordinators.learn(channel, message)
        elif isinstance(message, e.EndRun):  # do not stop yet: a last Status may follow
            self._ending = True
            asyncio.get_running_loop().call_later(FAREWELL_S, self._over.set)

    def _unreachable(self, error: Exception) -> UserError:
        where = f"{self.target.host}:{self.target.port}"
        why = str(error) or "no answer"
        return UserError(f"no run answers at {where} ({why}); try `plesio doctor {where}`")
