"""The messages that the coordinator sends. A peer gets them in order, and only as fast as it reads them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from plesio.errors import WireError
from plesio.pool import protocol as m
from plesio.wire.blocking import LIMITS
from plesio.wire.channel import Channel

DELAY_S = 0.002  # how long a delayed message may wait, so that messages are sent together
UNSENT_BYTES = 4 << 20  # while a channel has this many unsent bytes, further messages wait
MAX_WAITING = 1_000_000  # a peer is disconnected when this many messages wait for it
MAX_ANSWER_BYTES = 256 << 20  # a peer is disconnected when the unsent answers to its queries reach this size


class Outbox:
    """Owned by the coordinator. A waiting message takes little memory, because it shares its values with the pool's state.

    `on_too_large(channel, message, problem)`: returns a replacement for a message that exceeds the limit of a frame.
    """

    def __init__(self, on_too_large: Callable[[Channel, Any, str], Any]) -> None:
        self._on_too_large = on_too_large
        self._new: dict[Channel, deque[Any]] = {}
        self._delayed: dict[Channel, deque[Any]] = {}
        self._backlogs: dict[Channel, _Backlog] = {}

    def put(self, channel: Channel, message: Any) -> None:
        """Keep a message until the next `send`. The delayed messages of its channel go before it."""
        messages = self._new.get(channel)
        if messages is None:
            messages = self._new[channel] = self._delayed.pop(channel, deque())
        messages.append(message)

    def put_delayed(self, channel: Channel, message: Any) -> None:
        """Send a message together with a later one of its channel, or after DELAY_S."""
        if channel in self._new:  # otherwise the next `put` would overtake this message
            return self.put(channel, message)
        if not self._delayed:
            asyncio.get_running_loop().call_later(DELAY_S, self._send_delayed)
        self._delayed.setdefault(channel, deque()).append(message)

    def send(self) -> None:
        """Send the new messages without waiting."""
        new, self._new = self._new, {}
        for channel, messages in new.items():
            if channel not in self._backlogs:
                self._write(channel, messages)
                if not messages:
                    continue
                self._backlogs[channel] = _Backlog(asyncio.create_task(self._send_backlog(channel)))
            if not self._backlogs[channel].extend(messages):
                channel.abort()

    def _send_delayed(self) -> None:
        self._new, self._delayed = self._delayed, {}
        self.send()

    async def _send_backlog(self, channel: Channel) -> None:
        messages = self._backlogs[channel].messages
        while messages:
            await asyncio.sleep(0)  # other peers get their turn, however fast this one reads
            await channel.drain()
            self._write(channel, messages)
        del self._backlogs[channel]

    def _write(self, channel: Channel, messages: deque[Any]) -> None:
        """Remove and send messages until the channel is full. Remove all of them if the channel is closed."""
        bodies, size = [], channel.unsent_bytes
        try:
            while messages and size < UNSENT_BYTES:
                message = messages.popleft()
                body = m.encode(message)
                if len(body) > LIMITS.body_bytes:
                    problem = f"{len(body) >> 20} MiB in all, and the limit is {LIMITS.body_bytes >> 20} MiB"
                    body = m.encode(self._on_too_large(channel, message, problem))
                bodies.append(body)
                size += len(body)
            if bodies:
                channel.send_many(bodies)
        except WireError:
            messages.clear()
            channel.abort()


class _Backlog:
    """The messages that wait for one slow peer, and the task that sends them."""

    def __init__(self, task: asyncio.Task[None]) -> None:
        self.task = task
        self.messages: deque[Any] = deque()
        self._answer_bytes = 0

    def extend(self, messages: deque[Any]) -> bool:
        """Add messages. Return False if too much was waiting already."""
        room = len(self.messages) < MAX_WAITING and self._answer_bytes < MAX_ANSWER_BYTES
        self.messages += messages
        self._answer_bytes += sum(len(message.body) for message in messages if isinstance(message, m.QueryReply))
        return room
