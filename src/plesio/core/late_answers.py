"""Decides how long a call waits after its timeout, for an answer that may be on its way. Pure.

Without this wait, a call whose timeout is below the round trip would never get a waiting message or a free lock.
"""

from __future__ import annotations

from typing import Any

ROUND_TRIP_S = 0.5  # a request and its answer take at most this long, unless the pool has trouble
LATE_S = 30.0  # the longest wait after a timeout
STARVED = 5  # after this many answers in a row to cancelled calls, the program probably never waits long enough
REMEMBERED = 1000  # how many expired requests, and how many subjects, LateAnswers keeps


class LateAnswers:
    """How late the answers to one client's requests were. A `subject` is the queue, lock or event of a request."""

    def __init__(self) -> None:
        self._expired: dict[int, tuple[str, float]] = {}  # number of an expired request -> its subject, and when it expired
        self._late_s: dict[str, float] = {}  # by subject: how long after its request's timeout the newest answer came
        self._cancelled: dict[int, tuple[str, float, float]] = {}  # by request number: subject, start and end of the call
        # By subject: how many calls in a row have missed their answer, and when the last of them ended.
        self._missed: dict[str, tuple[int, float]] = {}

    def add_timely(self, subject: str) -> None:
        """Record that an answer has arrived before its timeout."""
        self._late_s.pop(subject, None)
        self._missed.pop(subject, None)

    def cancel(self, number: int, subject: str, began_s: float, now_s: float) -> None:
        """Record that asyncio has cancelled a call. Such a call cannot wait any longer."""
        self._cancelled[number] = subject, began_s, now_s
        _trim(self._cancelled, self._missed)

    def expire(self, number: int, subject: str, timeout: float, now_s: float, is_receiving: bool = False) -> float:
        """Record a timeout. Return how many seconds the call may wait for one more round trip, or 0.

        `is_receiving`: whether a delivery is arriving, which may be the answer.
        """
        late_s = self._late_s.pop(subject, 0.0)
        self._expired[number] = subject, now_s
        _trim(self._expired, self._late_s)
        return min(ROUND_TRIP_S + 2 * late_s, LATE_S) if late_s or timeout < ROUND_TRIP_S or is_receiving else 0.0

    def add_answer(self, number: int, now_s: float) -> str:
        """Record that the answer to a request has arrived. Return its subject if the user needs a warning, or else ''."""
        if expired := self._expired.pop(number, None):
            self._late_s[expired[0]] = now_s - expired[1]
        subject, began_s, ended_s = self._cancelled.pop(number, ("", 0.0, 0.0))
        count, last_s = self._missed.get(subject, (0, began_s))
        if not subject or began_s < last_s:  # calls that overlap count once, because a shutdown cancels many at a time
            return ""
        self._missed[subject] = count + 1, ended_s
        return subject if count + 1 == STARVED else ""


def _trim(*tables: dict[Any, Any]) -> None:
    for table in tables:
        while len(table) > REMEMBERED:
            del table[next(iter(table))]
