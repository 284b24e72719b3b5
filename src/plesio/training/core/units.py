"""The table of training units and their states. A unit is a range of samples. Pure.

A unit gets a record when it is first leased. When the unit ends, the table deletes the record and only counts the unit,
so a large data set needs little memory. `ledger` decides when a unit changes its state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from plesio.core.task_states import TaskState, check_move
from plesio.records import Span

UnitId = tuple[int, int]  # (data epoch, index of the unit in this epoch)
SLOW_SPEED = 0.75  # below this share of the fastest speed, a learner gets fewer units, so that no learner waits long for it


class UnitRecord(msgspec.Struct, array_like=True):
    """One unit that was leased and has not ended. Only UnitTable and `state.apply` change it."""

    id: UnitId
    state: TaskState = TaskState.READY
    owner: str = ""
    generation: int = 0
    last_seq: int = 0  # number of the push with the unit's last steps; 0: none yet
    begun_seq: int = 0  # number of the first push that was sent in the middle of the unit; 0: none
    version: int = 0  # number of the version into which the unit was merged; 0: none
    incomplete: bool = False  # a part of the unit was pushed, and the rest will never be pushed


class UnitTable(msgspec.Struct):
    """The records of all units that were leased and have not ended, and counts of units since the run began."""

    units: dict[UnitId, UnitRecord] = {}
    done: int = 0
    partial: int = 0
    issued: int = 0
    reissued: int = 0

    def lease(self, unit_id: UnitId, owner: str, generation: int) -> None:
        """Lease a unit to a learner. Creates the unit's record if this is its first lease."""
        unit = self.units.get(unit_id)
        if unit is None:
            unit = self.units[unit_id] = UnitRecord(unit_id)
            self.issued += 1
        else:
            self.reissued += 1
        self.move(unit, TaskState.LEASED)
        unit.owner, unit.generation = owner, generation

    def move(self, unit: UnitRecord, to: TaskState) -> None:
        """Change a unit's state. Only this function may do so. Raises InternalError if `check_move` forbids the change."""
        check_move(unit.id, unit.state, to)
        unit.state = to
        if to is TaskState.READY:
            self.units[unit.id] = UnitRecord(unit.id)
        elif to is TaskState.DONE:
            self.done += 1
            del self.units[unit.id]
        elif to is TaskState.PARTIAL:
            self.partial += 1
            del self.units[unit.id]

    def leased_to(self, owner: str, generation: int) -> list[UnitRecord]:
        """Return the units leased to one generation of a learner, in order of their ids."""
        units = (u for u in self.units.values() if u.owner == owner and u.generation == generation)
        return sorted((u for u in units if u.state is TaskState.LEASED), key=lambda u: u.id)

    def in_state(self, state: TaskState) -> list[UnitRecord]:
        """Return all units in a state, in order of their ids."""
        return sorted((u for u in self.units.values() if u.state is state), key=lambda u: u.id)


def to_spans(unit_ids: Iterable[UnitId]) -> tuple[Span, ...]:
    """Combine units into as few spans as possible, in order."""
    out: list[Span] = []
    for epoch, index in sorted(unit_ids):
        if out and out[-1].epoch == epoch and out[-1].stop == index:
            out[-1] = Span(epoch, out[-1].start, index + 1)
        else:
            out.append(Span(epoch, index, index + 1))
    return tuple(out)


def ids_in(spans: Iterable[Span]) -> Iterator[UnitId]:
    """Yield the ids of all units in the spans."""
    return ((span.epoch, index) for span in spans for index in range(span.start, span.stop))
