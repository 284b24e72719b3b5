"""Keeps the messages that HTTP clients have taken and not acked yet. Each is requeued when its lease ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from plesio.pool.client.queues import ReceivedMessage
from plesio.pool.core.options import name_of

MAX_MESSAGES = 10_000  # how many messages all HTTP clients together may have taken and not acked yet


class UnacknowledgedMessages:
    """The messages that are leased to HTTP clients. Owned by the event loop. `run`: runs a blocking function in a thread."""

    def __init__(self, run: Callable[[Callable[[], object]], object]) -> None:
        self._run = run
        self._messages: dict[str, tuple[ReceivedMessage, asyncio.TimerHandle, str]] = {}

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, queue: str, message: ReceivedMessage, lease_s: float) -> str:
        """Lease a message to a client and return the message's name."""
        name = name_of(message.id)
        self.remove(name)  # an earlier lease, which has ended through another host
        timer = asyncio.get_running_loop().call_later(lease_s, self._expire, name)
        self._messages[name] = (message, timer, queue)
        return name

    def get(self, queue: str, name: str) -> ReceivedMessage | None:
        """Return a leased message of this queue, or None. A lease lasts until it expires, or an ack or nack is stored."""
        found = self._messages.get(name)
        return found[0] if found is not None and found[2] == queue else None

    def remove(self, name: str) -> None:
        """Remove a message, because the pool has stored its ack or nack."""
        found = self._messages.pop(name, None)
        if found is not None:
            found[1].cancel()

    def _expire(self, name: str) -> None:
        message, _, _ = self._messages.pop(name)
        if not message.settled:
            self._run(message.nack)
