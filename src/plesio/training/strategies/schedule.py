"""The phases of a run: which strategy each one uses, and with which version it ended.

A phase can end after a number of rounds or merged tokens. The coordinator journals the version with which it ended, and
sends it to the other processes. Each process keeps these versions in a Timeline.
"""

from __future__ import annotations

from bisect import bisect_left

import msgspec

from plesio.training.strategies.base import Strategy


class Phase(msgspec.Struct, frozen=True):
    """A part of a run with one strategy. It ends at `until_rounds` or `until_tokens`, counted from the run's start.

    `may_end_early`: whether the coordinator may end the phase before its limits; see training/core/start.py.
    """

    strategy: Strategy
    until_rounds: int | None = None  # None: no limit
    until_tokens: int | None = None  # None: no limit
    may_end_early: bool = False

    def is_over(self, number: int, tokens: int) -> bool:
        """Return whether the phase ends with version `number`. `tokens`: number of tokens merged since the run began."""
        rounds = self.until_rounds is not None and number >= self.until_rounds
        return rounds or (self.until_tokens is not None and tokens >= self.until_tokens)


class Schedule(msgspec.Struct, frozen=True):
    """The phases of a run, in order. The last phase goes on until the run is over."""

    phases: tuple[Phase, ...]

    @classmethod
    def of(
        cls, main: Strategy, start: Strategy | None = None, start_rounds: int = 0, may_end_early: bool = False
    ) -> Schedule:
        """Return a schedule of one strategy, optionally after `start_rounds` rounds of another.

        `may_end_early`: see Phase.
        """
        before = (Phase(start, start_rounds, None, may_end_early),) if start is not None and start_rounds else ()
        return cls((*before, Phase(main)))


class Timeline(msgspec.Struct, frozen=True):
    """A schedule and its progress. `ends`: number of the last version in each finished phase."""

    schedule: Schedule
    ends: tuple[int, ...] = ()

    def at(self, number: int) -> Strategy:
        """Return the strategy of the round that makes version `number` (1 or higher)."""
        return self.schedule.phases[bisect_left(self.ends, number)].strategy

    def changes_at(self, number: int) -> bool:
        """Return whether the kind of rounds changes after version `number`; see Strategy.kind.

        Then other processes hold the model's newest state, so version `number` must be committed before the next round.
        """
        return number > 0 and self.at(number).kind != self.at(number + 1).kind

    def reloads_at(self, number: int) -> bool:
        """Return whether learners must load version `number` from the synchronizer before the next phase.

        After synchronous rounds, the learners hold this version already.
        """
        return self.changes_at(number) and self.at(number).kind != "replicated"

    def after_round(self, number: int, tokens: int, early: bool = False) -> Timeline:
        """Return the timeline after version `number`. `tokens`: number of tokens merged since the run began.

        `early`: end the phase now, if it is not the last one.
        """
        ends = self.ends
        if early and len(ends) < len(self.schedule.phases) - 1:
            ends = (*ends, number)
        while len(ends) < len(self.schedule.phases) - 1 and self.schedule.phases[len(ends)].is_over(number, tokens):
            ends = (*ends, number)
        return Timeline(self.schedule, ends)

    def as_of(self, number: int) -> Timeline:
        """Return the timeline as it was at version `number`."""
        return Timeline(self.schedule, tuple(end for end in self.ends if end <= number))
