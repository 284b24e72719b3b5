"""The learner's heartbeats, on their own thread and connection: neither torch nor bulk data can delay them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

from plesio.errors import WireError
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.failover.coordinators import CoordinatorList
from plesio.training.learner.background import EventLoopThread
from plesio.wire import channel as wire
from plesio.wire.handshake import Ticket
from plesio.wire.reconnect import keep_connected
from plesio.wire.tls import Tls

HEARTBEAT_S = 0.25


class HeartbeatThread(EventLoopThread):
    """A thread that sends heartbeats. heartbeat: returns the message to send now, or None before the learner has joined."""

    def __init__(
        self, coordinator: tuple[str, int], token: str, heartbeat: Callable[[], s.Beat | None], tls: Tls | None,
        ticket: Ticket | None,
    ) -> None:  # fmt: skip
        self._heartbeat = heartbeat
        self._channel: wire.Channel | None = None
        self._coordinators = CoordinatorList(coordinator, token, tls, ticket)

        def connect() -> Coroutine[Any, Any, None]:
            return keep_connected(
                *coordinator, token, "learner", self._set_channel, self._on_message, "beat", self._set_channel, tls,
                address=self._coordinators.address, ticket=self._coordinators.ticket,
            )  # fmt: skip

        # ignore errors, such as a refused token, because the control connection reports them, too
        super().__init__("plesio-heartbeat", lambda error: None, connect, self._beat)

    def _set_channel(self, channel: wire.Channel | None = None) -> None:
        self._channel = channel

    def _on_message(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        if isinstance(message := m.decode("from", body), m.Standbys):
            self._coordinators.learn(channel, message)

    async def _beat(self) -> None:
        while True:
            heartbeat = self._heartbeat()
            if heartbeat is not None and self._channel is not None:
                with contextlib.suppress(WireError):
                    self._channel.send(m.encode(heartbeat))
            await asyncio.sleep(HEARTBEAT_S)
