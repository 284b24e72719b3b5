"""Decides how long a stopping run waits for its learners' last uploads. Pure."""

from __future__ import annotations

from collections.abc import Collection

from plesio.training.protocol import DATA_BYTES, Status

QUIET_S = 10.0  # an upload has ended, or is stuck, if the learners have sent no data for this time
LONGEST_S = 900.0  # the longest extension of a deadline
LAST_ROUNDS = 2  # if more rounds close after a deadline, a learner is training on instead of leaving
STILL_SENDING = "waiting until the learners have sent their last work; press Ctrl-C again to drop this work"


class LastUploads:
    """Extends the deadlines of a stop while learners send data.

    In synchronous rounds, only the learners have the newest model.
    `leaving`: the learners that leave while the run may go on; their steps then count instead of its rounds. None: all.
    """

    def __init__(self, leaving: Collection[str] | None = None) -> None:
        self._leaving = leaving
        self.merged_tokens = 0  # the highest number so far; a roll-back lowers the one in the status
        self._sent: dict[str, int] = {}
        self._sent_s = -QUIET_S
        self._round = 0  # the newest round before the deadline
        self._has_noticed = False

    def may_wait(self, status: Status | None, now_s: float, until_s: float) -> bool:
        """Return whether the run keeps waiting. Call it often. `until_s`: the deadline if no learner is sending."""
        if status is None:
            return now_s < until_s
        self.merged_tokens = max(self.merged_tokens, status.merged_tokens)
        rows = [x for x in status.learners if self._leaving is None or x.name in self._leaving]
        before, self._sent = self._sent, {x.name: x.up_bytes for x in rows if x.state != "gone"}
        if any(sent > before.get(name, sent) + DATA_BYTES for name, sent in self._sent.items()):
            self._sent_s = now_s
        number = status.version.number if status.version is not None else 0
        if self._leaving is not None:
            number = sum(x.steps for x in rows)
        if now_s < until_s:
            self._round = number
            return True
        is_sending = bool(self._sent) and now_s < self._sent_s + QUIET_S
        return is_sending and number <= self._round + LAST_ROUNDS and now_s < until_s + LONGEST_S

    def notice(self, now_s: float, until_s: float) -> str:
        """Return a message for the user, once, when the wait has passed its deadline; otherwise ''."""
        is_due = not self._has_noticed and now_s > until_s + 1
        self._has_noticed |= is_due
        return STILL_SENDING if is_due else ""
