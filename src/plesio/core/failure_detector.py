"""Detects failed processes by missing heartbeats. Deadlines are computed from earlier heartbeats, not set by users."""

from __future__ import annotations

import math
from collections.abc import Iterable

import msgspec

from plesio.records import Version

SUSPICION_FLOOR_S = 2.0  # a process that has been silent for less than this is never suspected of having failed
SILENCE_FACTOR = 5.0  # a process silent for this many times `deadline_s()` may lose its leases to other processes
STALL_S = 1.0  # An event loop that did not run for this long has stalled.
# At most this many seconds of a coordinator's stall count as silence of its peers. With 0, stalls could hide failures.
COUNTED_S = 0.2


class Heartbeats(msgspec.Struct):
    """What the coordinator has learned from one process's heartbeats and pushes. A restart of the coordinator loses it."""

    last_s: float  # when the last heartbeat arrived, on the clock of the coordinator
    interval_s: float = 0.25  # moving average of the time between two heartbeats
    spread_s: float = 0.1  # moving average of how far the time between two heartbeats is from `interval_s`
    base: Version | None = None  # the learner's newest model version, as far as known; None: it has none
    # Number of tokens in the newest full push; a push may be smaller if the learner has run out of units.
    tokens: float = 0.0
    step_s: float = 0.0  # how long one training step takes, as the learner measured it
    longest_s: float = 0.0  # the longest time between two heartbeats so far
    connected: bool = True  # False after the process's connection was closed, until its next heartbeat
    missed: int = 0  # how many heartbeats arrived after their deadline

    def beat(self, now_s: float) -> None:
        """Record a heartbeat."""
        gap_s = max(0.0, now_s - self.last_s)
        self.longest_s = max(self.longest_s, gap_s)
        self.missed += gap_s >= self.deadline_s()
        self.spread_s += 0.1 * (abs(gap_s - self.interval_s) - self.spread_s)
        self.interval_s += 0.1 * (gap_s - self.interval_s)
        self.last_s, self.connected = now_s, True

    def deadline_s(self) -> float:
        """Return the number of seconds of silence after which the process is suspected to have failed."""
        return max(SUSPICION_FLOOR_S, 2.0 * self.interval_s + 8.0 * self.spread_s)

    def suspected(self, now_s: float) -> bool:
        """Return whether the process is suspected to have failed, because its next heartbeat is overdue."""
        return now_s - self.last_s >= self.deadline_s()

    def silent(self, now_s: float) -> bool:
        """Return whether the process has been silent for so long that its leases may go to another process.

        If its connection was closed, this takes less time, because a live process connects again at once.
        """
        return now_s - self.last_s >= (SILENCE_FACTOR if self.connected else 1.0) * self.deadline_s()


class StallGuard(msgspec.Struct):
    """Detects stalls of the coordinator itself, during which it received no heartbeats although its peers sent them."""

    last_s: float = math.inf

    def check(self, now_s: float, heartbeats: Iterable[Heartbeats]) -> None:
        """Call this in each pass of the event loop. After a stall, only COUNTED_S of it count as silence of the peers."""
        stalled_s, self.last_s = now_s - self.last_s, now_s
        if stalled_s > STALL_S:
            for peer in heartbeats:
                peer.last_s += stalled_s - COUNTED_S


def process_of(incarnation: str) -> str:
    """Return the id of a process: `x` for the incarnation `x.2`. The 2 says that the process has joined again twice."""
    return incarnation.partition(".")[0]
