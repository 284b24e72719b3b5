"""The simulator catches deliberate defects ("mutants") in the coordinator, the synchronizer and the learner.

Without these tests, a simulator that finds nothing would prove nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator

import msgspec
import pytest

from plesio.core.task_states import TaskState
from plesio.errors import InternalError
from plesio.journal.driver import run_inline
from plesio.sim.training.cluster import Cluster
from plesio.sim.training.coordinator import SimCoordinator
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import ledger
from plesio.training.core import stimuli as s
from plesio.training.core.arrivals import Arrivals
from plesio.training.core.push_log import PushLog
from plesio.training.core.transaction import RunTransaction
from plesio.training.core.units import UnitRecord, UnitTable
from plesio.training.core.versions import VersionMade, Versions
from plesio.training.strategies.barrier import All
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.presets import Decoupled, Sync
from plesio.training.strategies.schedule import Schedule

SEEDS = range(60)
# learners run ahead of the others, so that a version often lacks their newest push; in these seeds, a roll-back follows
AHEAD = Schedule.of(Strategy(name="ahead", every=4, barrier=All(), overlap=8))
AHEAD_SEEDS = range(690, 770)


def first_caught(steps: int = 1, seeds: range = SEEDS, of: Schedule | None = None) -> int | None:
    """Return the first seed whose run breaks an invariant or does not finish. `steps`: of one unit."""
    for seed in seeds:
        schedule = of or (Schedule.of(Sync()) if seed % 2 else Schedule.of(Decoupled(every=4), Sync(), 5))
        try:
            Cluster(seed, schedule, learners=2 + seed % 3, units=60, steps=steps, faults=60, rate=0.05).run(400.0)
        except (AssertionError, KeyError, InternalError):
            return seed
    return None


@functools.cache
def shipped_passes() -> bool:
    return first_caught() is first_caught(steps=3) is first_caught(3, AHEAD_SEEDS, AHEAD) is None


@pytest.fixture
def mutant(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    assert shipped_passes(), "the code without a defect must pass first"
    yield monkeypatch


def test_effects_before_the_journal_are_caught(mutant: pytest.MonkeyPatch) -> None:
    """The journal lags twenty stimuli behind the effects. This does no harm until the coordinator crashes in between."""

    def journal_later(self: SimCoordinator, stimulus: s.Stimulus) -> None:
        facts, effects = core.handle(self.state, self.world.now_s, stimulus)
        self.carry_out(effects)
        delayed = self.__dict__.setdefault("delayed", [])
        delayed.append(facts)
        if len(delayed) > 20 and (oldest := delayed.pop(0)):
            run_inline(self.driver.journal.commit(0.0, oldest))
        self.point(self, "before commit")

    mutant.setattr(SimCoordinator, "handle", journal_later)
    Cluster(1, Schedule.of(Sync()), learners=3, units=60, faults=0).run(400.0)
    assert first_caught() is not None


def test_missing_fencing_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """The coordinator accepts messages of an old generation as if they came from the new one."""

    def any_member(self: RunTransaction, name: str, generation: int) -> object:
        member = self.durable.members.get(name)
        if member is not None:
            self.heartbeats(name).beat(self.now_s)
        return member

    mutant.setattr(RunTransaction, "live_member", any_member)
    mutant.setattr(ledger, "lacks_leases", lambda state, push: False)
    assert first_caught() is not None


def test_a_unit_counted_twice_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """Some units go back to the pool although they are applied."""
    move = UnitTable.move

    def move_and_keep(self: UnitTable, unit: UnitRecord, to: TaskState) -> None:
        move(self, unit, to)
        if to is TaskState.DONE and len(self.units) % 7 == 0:
            self.units[unit.id] = UnitRecord(unit.id)

    mutant.setattr(UnitTable, "move", move_and_keep)
    assert first_caught() is not None


def test_a_learner_that_continues_a_split_unit_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """A roll-back removed one part of a unit, and the learner sends the rest as if it were the whole unit.

    The coordinator would refuse the rest, so its check is removed too.
    """
    mutant.setattr(PushLog, "has_split_unit", lambda self, voided: False)
    mutant.setattr(ledger, "lacks_parts", lambda state, push: False)
    assert first_caught(steps=3) is not None


def test_a_learner_that_forgets_gradients_in_flight_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """After a roll-back the learner takes its lost gradients for committed, so their units stay leased for ever."""
    shipped = Arrivals._return_unmerged

    def forget(self: Arrivals, made: VersionMade, roll_back: e.RollBack, keep_work: bool) -> object:
        seq = roll_back.committed_seq if keep_work else max(self.push_log.in_flight, default=0)
        return shipped(self, made, msgspec.structs.replace(roll_back, committed_seq=seq), keep_work)

    mutant.setattr(Arrivals, "_return_unmerged", forget)
    assert first_caught() is not None


def test_a_learner_that_resends_gradients_of_a_lost_version_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """The learner treats gradients like deltas, which fit any base."""
    shipped = Arrivals._return_unmerged
    mutant.setattr(Arrivals, "_return_unmerged", lambda self, made, roll_back, _: shipped(self, made, roll_back, True))
    assert first_caught() is not None


def test_a_learner_that_takes_all_its_pushes_for_merged_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """Any version acknowledges all pushes in flight. After a roll-back, those that it did not contain are lost.

    The coordinator would refuse the rest of their units, so its check is removed too.
    """
    mutant.setattr(Arrivals, "_merged_seq", lambda self, made: max(self.push_log.in_flight, default=0))
    mutant.setattr(ledger, "lacks_parts", lambda state, push: False)
    assert first_caught(3, AHEAD_SEEDS, AHEAD) is not None


def test_a_synchronizer_that_sends_an_old_state_as_the_newest_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """After a gradient round it has the parameters of an older version only."""

    def whole_state(self: Versions) -> VersionMade | None:
        return VersionMade(self.newest, "state", dict(self.merged), ends=self.ends) if self.newest else None

    mutant.setattr(Versions, "whole_state", whole_state)
    assert first_caught() is not None


def test_a_synchronizer_that_does_not_report_the_pushes_it_holds_is_caught(mutant: pytest.MonkeyPatch) -> None:
    """A restarted coordinator never hears of them."""
    shipped = Versions.report
    mutant.setattr(Versions, "report", lambda self: [x for x in shipped(self) if not isinstance(x, s.PushArrived)])
    assert first_caught() is not None
