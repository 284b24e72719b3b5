"""Use the facts to count what happened to each unit of data. This checks `core/ledger.py`, without using its code.

The memory for this depends only on the units in progress: units that have ended are stored as a few intervals.
"""

from __future__ import annotations

import bisect
from collections.abc import Collection, Iterable, Iterator

import msgspec

from plesio.training.reports.events import Event

Push = tuple[str, int, int]  # (learner, generation, seq)
ALL_APPLIED = "all units applied"  # the reason in RunFinished when a run has used all its data
EVERY_SEQ = 1 << 62  # larger than the `seq` of any push, so it stands for all pushes of a learner
STRIDE = 1 << 40  # used as the number of units in an epoch until the size of the data is known


def push_of(contribution: Event) -> Push:
    """Return the (learner, generation, seq) of a push. `contribution`: the push as events.jsonl describes it."""
    return contribution["contributor"], contribution["generation"], contribution["seq"]


class IntervalSet(msgspec.Struct):
    """A set of integers, stored as sorted intervals [start, stop) that do not touch."""

    spans: list[list[int]] = []

    def __contains__(self, number: int) -> bool:
        at = bisect.bisect_right(self.spans, number, key=_start) - 1
        return at >= 0 and number < self.spans[at][1]

    def add(self, number: int) -> None:
        """Add a number. The caller must check first that the set does not contain it."""
        at = bisect.bisect_right(self.spans, number, key=_start)
        touches_next = at < len(self.spans) and self.spans[at][0] == number + 1
        if at and self.spans[at - 1][1] == number:
            self.spans[at - 1][1] = self.spans.pop(at)[1] if touches_next else number + 1
        elif touches_next:
            self.spans[at][0] = number
        else:
            self.spans.insert(at, [number, number + 1])


def _start(span: list[int]) -> int:
    return span[0]


class UnitCount(msgspec.Struct):
    """What happened to every unit of data. Only history.py changes it. A unit has the key epoch * stride + index."""

    stride: int = STRIDE
    issued: int = 0  # how many different units were leased
    reissued: int = 0  # how many times a unit was leased again
    applied: int = 0
    closed_partial: int = 0  # units that were applied in part, and will never be applied completely
    duplicated: int = 0
    damaged: int = 0  # units in `applied` that only a damaged or missing snapshot contained
    ended: IntervalSet = msgspec.field(default_factory=IntervalSet)  # the units in `applied` and `closed_partial`
    leased: dict[int, tuple[str, int]] = {}  # unit -> (learner, generation) that has leased it
    sent: dict[int, Push] = {}  # unit -> the uncommitted push that contains it
    returned: set[int] = set()  # units that can be leased again
    partial: dict[int, Push] = {}  # unit -> the last push that can contain a part of it
    missing: set[int] = set()  # units that are neither returned, nor in a push, nor leased by a live learner

    def lease(self, fact: Event) -> None:
        """Update the counts after a UnitsLeased fact."""
        for unit in self._keys(fact["spans"]):
            if unit in self.ended or self._remove(unit):
                self.reissued += 1
            else:
                self.issued += 1
            self.leased[unit] = (fact["name"], fact["generation"])

    def accept(self, push: Event) -> None:
        """Update the counts after a ContributionAccepted fact. `push`: the fact's field `contribution`."""
        for unit in self._keys(push["ended"]):
            self._remove(unit)
            self.sent[unit] = push_of(push)

    def commit(self, push: Event) -> None:
        """Update the counts after a version that contains `push` was committed."""
        for unit in self._keys(push["ended"]):
            if unit in self.ended or unit in self.partial:
                self.duplicated += 1
            if unit not in self.ended:
                self.ended.add(unit)
                self.applied += 1
            self._remove(unit)

    def end_member(self, fact: Event) -> None:
        """Update the counts after MemberEnded. Leased units that the fact does not list are added to `missing`."""
        self._return(fact["returned"])
        self._mark_partial(fact["partial"], (fact["name"], fact["generation"], EVERY_SEQ))
        member = (fact["name"], fact["generation"])
        self._mark_missing([unit for unit, holder in self.leased.items() if holder == member])

    def void(self, fact: Event) -> None:
        """Update the counts after a ContributionVoided fact. Its `partial`: units that an earlier push contains in part."""
        self._return(fact["returned"])
        self._mark_partial(fact.get("partial", ()), (fact["name"], fact["generation"], fact["push_seq"]))

    def roll_back(self, fact: Event) -> None:
        """Update the counts after RolledBack. Uncommitted units that the fact does not list are added to `missing`."""
        self._return(fact["returned"])
        self._mark_partial(fact.get("partial", ()), ("", 0, 0))
        for unit in self._keys(fact["reheld"]):
            if unit in self.sent:
                self.leased[unit] = self.sent.pop(unit)[:2]
        self._mark_missing(list(self.sent))

    def close_partial(self, open_pushes: Collection[Push]) -> None:
        """Move each unit from `partial` to `ended` if no uncommitted push can contain a part of it."""
        for unit, (name, generation, seq) in list(self.partial.items()):
            if not any(p[:2] == (name, generation) and p[2] <= seq for p in open_pushes):
                del self.partial[unit]
                self.ended.add(unit)
                self.closed_partial += 1

    def counts(self, finished: str | None) -> dict[str, int]:
        """Return the value of `units` in summary.json. `finished`: why the run has finished; None if it has not.

        If the run has used all its data, `lost` counts all units that are neither applied nor partial. Otherwise, it counts
        the units in `missing`. In both cases, the units of a damaged snapshot are lost, and not applied.
        """
        partial = self.closed_partial + len(self.partial)
        missing = self.issued - self.applied - partial if finished == ALL_APPLIED else len(self.missing)
        return {
            "issued": self.issued,
            "applied": self.applied - self.damaged,
            "partial": partial,
            "reissued": self.reissued,
            "lost": missing + self.damaged,
            "duplicated": self.duplicated,
        }

    def _keys(self, spans: Iterable[list[int]]) -> Iterator[int]:
        return (epoch * self.stride + index for epoch, start, stop in spans for index in range(start, stop))

    def _remove(self, unit: int) -> bool:
        """Remove a unit from all collections except `ended`. Returns whether it was in one of them."""
        known = unit in self.returned or unit in self.missing
        self.returned.discard(unit)
        self.missing.discard(unit)
        found = [units.pop(unit, None) is not None for units in (self.leased, self.sent, self.partial)]
        return known or any(found)

    def _return(self, spans: Iterable[list[int]]) -> None:
        for unit in self._keys(spans):
            self._remove(unit)
            self.returned.add(unit)

    def _mark_partial(self, spans: Iterable[list[int]], last_push: Push) -> None:
        for unit in self._keys(spans):
            self._remove(unit)
            if unit not in self.ended:
                self.partial[unit] = last_push

    def _mark_missing(self, units: list[int]) -> None:
        for unit in units:
            self._remove(unit)
            self.missing.add(unit)
