"""Remembers where a learner is in data that the coordinator does not deal; see learner/position.py. Pure."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from plesio.records import Contribution, DataPosition, PushId


class PushedPositions(msgspec.Struct):
    """How far one learner has read its data, according to its accepted pushes. A part of DurableRun."""

    committed: DataPosition | None = None  # of the newest push that a committed version contains
    uncommitted: list[tuple[int, int, DataPosition]] = []  # (generation, seq, position) of later pushes, oldest first

    @property
    def newest(self) -> DataPosition | None:
        return self.uncommitted[-1][2] if self.uncommitted else self.committed

    def add(self, push: Contribution) -> None:
        if push.position is not None:
            self.uncommitted.append((push.generation, push.seq, push.position))

    def commit(self, generation: int, seq: int) -> None:
        """Record that a committed version contains this push and all earlier ones."""
        while self.uncommitted and self.uncommitted[0][:2] <= (generation, seq):
            self.committed = self.uncommitted.pop(0)[2]

    def for_welcome(self, others: Iterable[PushedPositions]) -> tuple[DataPosition, DataPosition]:
        """Return (newest position, committed position). A new learner copies `batches` and `idle` from another learner."""
        known = self.newest or next((other.newest for other in others if other.newest), DataPosition())
        without_steps = DataPosition(None, known.batches, known.idle)
        return self.newest or without_steps, self.committed or without_steps


class StreamPart(msgspec.Struct):
    """One learner's share of a stream, and how far it has been read. Another learner can take it over and continue."""

    holder: str = ""  # the learner that has the part, or had it last
    committed: DataPosition | None = None
    uncommitted: list[tuple[PushId, DataPosition]] = []  # oldest first
    done: bool = False  # whether the script of its last ended holder has reached its end

    @property
    def newest(self) -> DataPosition | None:
        return self.uncommitted[-1][1] if self.uncommitted else self.committed

    @property
    def steps(self) -> int:
        return (self.newest and self.newest.steps) or 0

    def commit(self, pushes: set[PushId]) -> None:
        """Record that a committed version contains these pushes."""
        while any(push in pushes for push, _ in self.uncommitted):
            self.committed = self.uncommitted.pop(0)[1]

    def roll_back(self) -> None:
        self.done, self.uncommitted = self.done and not self.uncommitted, []
