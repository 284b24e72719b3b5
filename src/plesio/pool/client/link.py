"""The connection as TaskSubmitter, MessageConsumer and LockRequests see it: its methods, and how late its answers are."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from plesio.pool.client.dial import Address

ROUND_TRIP_S = 0.5  # a request and its answer take at most this long, unless the pool has trouble
LATE_S = 30.0  # a call waits at most this long after its timeout, unless its delivery may be arriving
REMEMBERED = 1000  # how many expired requests, and how many subjects, LateAnswers keeps


class RoundTrips(Protocol):
    """OpenRequests describes these methods."""

    def round_trip(self, timeout: float, outlasts_delivery: bool) -> None: ...
    async def round_trip_async(self, timeout: float, outlasts_delivery: bool) -> None: ...


class Link(Protocol):
    """The connection to the pool. PoolConnection describes these methods. Any thread may call them."""

    address: Address

    @property
    def requests(self) -> RoundTrips: ...
    def check(self) -> None: ...
    def ensure_open(self) -> None: ...
    def flush(self) -> None: ...
    def flush_soon(self) -> None: ...
    def is_receiving(self) -> bool: ...
    def note_waiting(self) -> None: ...
    def refuse_in_callback(self) -> None: ...
    def wake(self) -> None: ...
    def send(self, message: msgspec.Struct) -> None: ...
    def command(self, command: msgspec.Struct) -> None: ...
    def ask(self, what: str, argument: str = "", timeout: float = ...) -> Any: ...
    def wait_until(self, condition: Callable[[], bool], timeout: float | None) -> bool: ...


class LateAnswers:
    """Decides how long a call waits after its timeout, for an answer that may be on its way. Any thread may use it.

    Without this wait, a call whose timeout is below the round trip would never get a waiting message or a free lock.
    A `subject` is the queue, lock or event that a request waits for.
    `of_queues`: whether the answers are deliveries. A large delivery can take any time, so the call waits for its end.
    """

    def __init__(self, link: Link, *, of_queues: bool) -> None:
        self._link, self._of_queues = link, of_queues
        self._lock = threading.RLock()
        self._expired: dict[int, tuple[str, float]] = {}  # number of an expired request -> its subject, and when it expired
        self._late_s: dict[str, float] = {}  # by subject: how long after its request's timeout the newest answer came

    def extra_s(self, number: int, subject: str, timeout: float | None, *, arrived: bool) -> float:
        """Call this when the wait for a request's answer has ended. Return the seconds for `wait`, or 0."""
        with self._lock:
            late_s = self._late_s.pop(subject, 0.0)
            if arrived or timeout is None:
                return 0.0
            self._expired[number] = subject, time.monotonic()
            for table in (self._expired, self._late_s):
                while len(table) > REMEMBERED:
                    del table[next(iter(table))]  # type: ignore[arg-type]
        is_due = late_s or timeout < ROUND_TRIP_S or (self._of_queues and self._link.is_receiving())
        return min(ROUND_TRIP_S + 2 * late_s, LATE_S) if is_due else 0.0

    def wait(self, extra_s: float) -> None:
        """Wait for one round trip, with `extra_s` as its timeout."""
        self._link.requests.round_trip(extra_s, self._of_queues)

    async def wait_async(self, extra_s: float) -> None:
        """Do what `wait` does, but without a thread: all threads of the event loop may be waiting for the caller's lock."""
        await self._link.requests.round_trip_async(extra_s, self._of_queues)

    def add_answer(self, number: int) -> None:
        """Record that the answer to a request has arrived."""
        with self._lock:
            if expired := self._expired.pop(number, None):
                self._late_s[expired[0]] = time.monotonic() - expired[1]
