"""Decides how long a stopping run waits for its learners' last uploads and downloads. Pure."""

from __future__ import annotations

from collections.abc import Collection

from plesio.core.byte_counters import ByteCounters
from plesio.training.protocol import Status

QUIET_S = 15.0  # a transfer has ended, or is stuck, if no data move for this time; a learner itself gives up earlier
LONGEST_S = 900.0  # the longest extension of a deadline
LAST_ROUNDS = 2  # if more rounds close after a deadline, a learner is training on instead of leaving
STILL_SENDING = "waiting until the learners have sent their last work; press Ctrl-C again to drop this work"
STILL_RECEIVING = "waiting until the final model has reached {}; press Ctrl-C to end the wait"


class LastDownloads:
    """Finds which of `learners` still download the last version. Their scripts need it after their loops."""

    def __init__(self, learners: Collection[str], began_s: float) -> None:
        self._learners, self._until_s, self._received = learners, began_s + LONGEST_S, ByteCounters(QUIET_S, began_s)
        self._heard: set[str] = set()  # if these learners fall silent, their links may be down for only a moment
        self._goal = 0  # the version's number; learners that train on make later versions, which do not count

    def receivers(self, status: Status | None, now_s: float) -> list[str]:
        """Return the learners for which the run keeps waiting. Call it often."""
        if status is None or status.version is None or now_s > self._until_s:
            return []
        if status.finished or not self._goal:
            self._goal = status.version.number
        self._heard |= {x.name for x in status.learners if x.name in self._learners and x.state != "silent"}
        active = (x for x in status.learners if x.name in self._heard and x.state not in ("gone", "joining", "done"))
        behind = {x.name: x.down_bytes for x in active if x.staleness and status.version.number - x.staleness < self._goal}
        return list(behind) if self._received.are_moving(behind, now_s) else []


class LastUploads:
    """Extends the deadlines of a stop while learners send data.

    In synchronous rounds, only the learners have the newest model. They must download its last step first.
    `leaving`: the learners that leave while the run may go on; their steps then count instead of its rounds. None: all.
    """

    def __init__(self, leaving: Collection[str] | None = None) -> None:
        self._leaving = leaving
        self.merged_tokens = 0  # the highest number so far; a roll-back lowers the one in the status
        self._sent, self._received = ByteCounters(QUIET_S, -QUIET_S), ByteCounters(QUIET_S, -QUIET_S)
        self._round = 0  # the newest round before the deadline
        self._has_noticed = False

    def may_wait(self, status: Status | None, now_s: float, until_s: float) -> bool:
        """Return whether the run keeps waiting. Call it often. `until_s`: the deadline if no learner is sending."""
        if status is None:
            return now_s < until_s
        self.merged_tokens = max(self.merged_tokens, status.merged_tokens)
        rows = [x for x in status.learners if self._leaving is None or x.name in self._leaving]
        needs_newest = (self._leaving is None or status.stopping) and status.version != status.committed
        received = {x.name: x.down_bytes for x in rows if needs_newest and x.state not in ("gone", "joining")}
        is_moving = self._sent.are_moving({x.name: x.up_bytes for x in rows if x.state != "gone"}, now_s)
        is_moving |= self._received.are_moving(received, now_s)
        number = status.version.number if status.version is not None else 0
        if self._leaving is not None:
            number = sum(x.steps for x in rows)
        if now_s < until_s:
            self._round = number
            return True
        return is_moving and number <= self._round + LAST_ROUNDS and now_s < until_s + LONGEST_S

    def notice(self, now_s: float, until_s: float) -> str:
        """Return a message for the user, once, when the wait has passed its deadline; otherwise ''."""
        is_due = not self._has_noticed and now_s > until_s + 1
        self._has_noticed |= is_due
        return STILL_SENDING if is_due else ""
