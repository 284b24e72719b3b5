"""A queue between simulated producers and consumers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from plesio.sim.world import World


class SimQueue:
    """First in, first out, for messages and for waiting consumers. Each message goes to one consumer.

    `taken`: how many messages consumers have taken. `waited_s`: the total time that these messages spent in the queue.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.taken, self.waited_s = 0, 0.0
        self._messages: deque[tuple[float, Any]] = deque()
        self._consumers: deque[Callable[[Any], None]] = deque()
        self._area_s = self._changed_s = 0.0  # the integral of the length over time, and where it ends

    def __len__(self) -> int:
        return len(self._messages)

    def put(self, message: Any) -> None:
        """Add a message. A waiting consumer gets it in an event of its own, at the same virtual time."""
        self._integrate()
        self._messages.append((self.world.now_s, message))
        self._match()

    def get(self, consumer: Callable[[Any], None]) -> None:
        """Call `consumer` once, with the next message, as soon as there is one."""
        self._integrate()
        self._consumers.append(consumer)
        self._match()

    def mean_length(self) -> float:
        """Return the queue's length, averaged over the time from 0 until now."""
        self._integrate()
        return self._area_s / self.world.now_s if self.world.now_s else 0.0

    def _integrate(self) -> None:
        self._area_s += len(self._messages) * (self.world.now_s - self._changed_s)
        self._changed_s = self.world.now_s

    def _match(self) -> None:
        if self._messages and self._consumers:
            since_s, message = self._messages.popleft()
            self.taken += 1
            self.waited_s += self.world.now_s - since_s
            self.world.at(0.0, self._consumers.popleft(), message)
