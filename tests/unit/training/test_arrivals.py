"""The learner's decisions about versions, refused pushes and roll-backs: each by itself, and in any order."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core.arrivals import Advance, Arrivals, DropPushes, Ignore, LearnerAction, LoadVersion, RejoinRun
from plesio.training.core.push_log import PushLog
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.presets import Decoupled, Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.strategies.text import parse

DELTAS = Schedule.of(Decoupled(every=1))
GRADIENTS = Schedule.of(Sync())
PHASES = parse("sync until rounds=3; decoupled(every=1) until rounds=6; async until rounds=9; sync", every=1)
MISSED = RejoinRun("it missed versions")
MISSED_PHASE = RejoinRun("it missed the end of a phase")
LOST = RejoinRun("a fault has undone its newest work")


def spec(schedule: Schedule) -> RunSpec:
    return RunSpec(run="r", learners=1, schedule=schedule)


def ends_at(number: int) -> tuple[int, ...]:
    """Return the phases of PHASES that are over at a version."""
    return tuple(end for end in (3, 6, 9) if end <= number)


def made(kind: str, lineage: int, number: int, merged: int = 0, generation: int = 1, **more: Any) -> m.VersionMade:
    return m.VersionMade(Version(lineage, number), kind, {"a": (generation, merged)}, **more)


def learner(schedule: Schedule, number: int = 5, ends: tuple[int, ...] = ()) -> Arrivals:
    """Return a learner whose base is version `number` of lineage 1."""
    arrivals = Arrivals(PushLog(run="", name="a"))
    assert arrivals.on_welcome(e.WelcomeLearner("a", 1, spec(schedule), 1))
    assert arrivals.on_version(made("state", 1, number, ends=ends), b"") == LoadVersion(first=True)
    return arrivals


def push(arrivals: Arrivals, unit: tuple[int, int] | None = None, ends: bool = True) -> int:
    arrivals.push_log.add_step(1, () if unit is None else (unit,), ends)
    return arrivals.push_log.make_push("none", 0.1, last=False).seq


def roll_back(lineage: int, voided: tuple[int, ...] = (), committed_seq: int = 0, number: int = 5) -> e.RollBack:
    return e.RollBack("a", 1, lineage, Version(lineage, number), voided, committed_seq)


# -- changes


@pytest.mark.parametrize(
    ("kind", "lineage", "number", "action"),
    [
        ("delta", 1, 6, Advance([])),
        ("delta", 1, 5, Ignore()),
        ("delta", 1, 4, Ignore()),
        ("delta", 1, 7, MISSED),
        ("params", 1, 6, Advance([])),
        ("params", 1, 9, Advance([])),
        ("params", 1, 5, Ignore()),
        ("gap", 1, 6, MISSED),
        ("gap", 1, 9, MISSED),
        ("gap", 1, 5, Ignore()),
        ("delta", 2, 6, Ignore()),
        ("gap", 2, 9, Ignore()),
    ],
)
def test_only_versions_that_follow_the_base_are_applied(
    kind: str, lineage: int, number: int, action: LearnerAction
) -> None:
    arrivals = learner(DELTAS)
    assert arrivals.on_version(made(kind, lineage, number), b"") == action
    assert arrivals.push_log.base == Version(1, number if isinstance(action, Advance) else 5)


def test_a_version_acknowledges_the_pushes_of_this_generation_that_it_contains() -> None:
    arrivals = learner(DELTAS)
    seqs = [push(arrivals), push(arrivals)]
    assert arrivals.on_version(made("delta", 1, 6, merged=2, generation=0), b"") == Advance([])
    assert arrivals.on_version(made("delta", 1, 7, merged=1), b"") == Advance(seqs[:1])
    assert arrivals.on_version(made("state", 1, 9, merged=2), b"") == LoadVersion(keep_work=True, acked=seqs[1:])


def test_after_a_phase_a_learner_rejoins_unless_it_holds_the_state_or_the_run_is_over() -> None:
    assert learner(PHASES, 2).on_version(made("gradient", 1, 3, donor="a", ends=(3,)), b"") == Advance([], upload=True)
    assert learner(PHASES, 5, (3,)).on_version(made("delta", 1, 6, ends=(3, 6)), b"") == Advance([], rejoin=True)
    over = learner(PHASES, 5, (3,))
    assert over.on_version(made("delta", 1, 6, ends=(3, 6), final=True), b"") == Advance([])
    assert over.holds_final


def test_parameters_of_a_later_phase_cannot_be_applied() -> None:
    assert learner(PHASES, 4, (3,)).on_version(made("params", 1, 8, ends=(3, 6)), b"") == MISSED_PHASE
    assert learner(PHASES, 4, (3,)).on_version(made("params", 1, 6, ends=(3, 6)), b"") == Advance([], rejoin=True)


# -- states


@pytest.mark.parametrize(
    ("committed_seq", "voided", "action"),
    [
        (0, (), LOST),
        (1, (), LoadVersion(keep_work=True, acked=[1], rolled_back=True)),
        (0, (1,), LoadVersion(keep_work=True, acked=[1], rolled_back=True)),
    ],
    ids=["never arrived", "committed", "merged into a lost version"],
)
def test_a_gradient_of_a_former_phase_is_not_sent_again_as_a_delta(
    committed_seq: int, voided: tuple[int, ...], action: LearnerAction
) -> None:
    arrivals = learner(PHASES, 2)
    push(arrivals)
    assert arrivals.on_version(made("gradient", 1, 3, ends=(3,)), b"") == Advance([])
    assert arrivals.on_roll_back(roll_back(2, voided, committed_seq, number=3)) == []
    assert arrivals.on_version(made("state", 2, 3, ends=(3,)), b"") == action


def test_a_delta_of_the_phase_after_gradients_is_sent_again() -> None:
    arrivals = learner(PHASES, 2)
    push(arrivals)
    assert arrivals.on_version(made("gradient", 1, 3, merged=1, ends=(3,)), b"") == Advance([1])
    push(arrivals)
    assert arrivals.on_roll_back(roll_back(2, number=3)) == []
    assert arrivals.on_version(made("state", 2, 3, ends=(3,)), b"") == LoadVersion(
        keep_work=True, returned=[2], rolled_back=True
    )


def test_a_state_of_the_same_lineage_keeps_unmerged_deltas_but_not_gradients() -> None:
    for schedule, keep in ((DELTAS, True), (GRADIENTS, False)):
        arrivals = learner(schedule)
        push(arrivals)
        assert arrivals.on_version(made("state", 1, 5), b"") == Ignore()
        assert arrivals.on_version(made("state", 1, 7, final=True), b"") == LoadVersion(keep_work=keep)
        assert list(arrivals.push_log.in_flight) == [1] and not arrivals.holds_final
    assert learner(PHASES, 5, (3,)).on_version(made("state", 1, 7, ends=(3, 6)), b"") == MISSED_PHASE


@pytest.mark.parametrize("state_first", [True, False])
def test_versions_of_a_new_lineage_wait_for_the_announcement_of_the_roll_back(state_first: bool) -> None:
    arrivals = learner(DELTAS)
    kept, voided = push(arrivals), push(arrivals)
    state, change = made("state", 2, 5), made("delta", 2, 6)
    if state_first:
        assert arrivals.on_version(state, b"state") == arrivals.on_version(change, b"change") == Ignore()
        assert arrivals.push_log.base == Version(1, 5)
        assert arrivals.on_roll_back(roll_back(2, (voided,))) == [(state, b"state"), (change, b"change")]
        assert not arrivals.stashed
    else:
        assert arrivals.on_roll_back(roll_back(2, (voided,))) == []
    assert arrivals.on_version(state, b"state") == LoadVersion(
        keep_work=True, returned=[kept], acked=[voided], rolled_back=True
    )
    assert arrivals.on_version(change, b"change") == Advance([])
    assert arrivals.push_log.unsent.steps == 1 and not arrivals.push_log.in_flight
    assert arrivals.push_log.base == Version(2, 6)


def test_a_state_of_a_newer_lineage_replaces_the_stashed_versions() -> None:
    arrivals = learner(DELTAS)
    for message in (made("state", 2, 5), made("delta", 2, 6), made("state", 3, 5), made("delta", 2, 7)):
        assert arrivals.on_version(message, b"") == Ignore()
    assert arrivals.on_roll_back(roll_back(2)) == [(made("state", 3, 5), b"")]
    assert arrivals.on_version(made("state", 3, 5), b"") == Ignore(), "no roll-back to this lineage was announced"


def test_roll_backs_for_another_generation_or_an_old_lineage_are_ignored() -> None:
    arrivals = learner(DELTAS)
    arrivals.on_version(made("state", 2, 5), b"")
    assert (
        arrivals.on_roll_back(e.RollBack("a", 7, 2, Version(2, 5), (), 0)) == arrivals.on_roll_back(roll_back(1)) == []
    )
    assert arrivals.roll_back is None and arrivals.stashed


@pytest.mark.parametrize(("voided", "committed_seq", "lost"), [((), 0, True), ((1,), 0, False), ((), 1, False)])
def test_a_learner_rejoins_after_a_roll_back_if_a_gradient_never_arrived(
    voided: tuple[int, ...], committed_seq: int, lost: bool
) -> None:
    arrivals = learner(GRADIENTS)
    push(arrivals, (0, 0))
    arrivals.on_roll_back(roll_back(2, voided, committed_seq))
    assert arrivals.on_version(made("state", 2, 5), b"") == (LOST if lost else LoadVersion(acked=[1], rolled_back=True))


def test_a_learner_rejoins_after_a_roll_back_if_a_gradient_was_not_sent_yet() -> None:
    arrivals = learner(GRADIENTS)
    arrivals.push_log.add_step(1, [(0, 0)], ends=True)
    arrivals.on_roll_back(roll_back(2))
    assert arrivals.on_version(made("state", 2, 5), b"") == LOST


@pytest.mark.parametrize("schedule", [DELTAS, GRADIENTS], ids=["deltas", "gradients"])
def test_a_learner_rejoins_if_a_roll_back_voids_a_part_of_its_unit(schedule: Schedule) -> None:
    arrivals = learner(schedule)
    seq = push(arrivals, (0, 0), ends=False)
    arrivals.on_roll_back(roll_back(2, (seq,)))
    assert arrivals.on_version(made("state", 2, 5), b"") == LOST


def test_a_learner_does_not_wait_for_a_roll_back_once_the_run_is_over() -> None:
    arrivals = learner(DELTAS)
    push(arrivals)
    assert arrivals.on_version(made("state", 2, 5), b"final") == Ignore()
    assert arrivals.on_run_end() == [(made("state", 2, 5), b"final")]
    assert arrivals.on_version(made("state", 2, 5), b"final") == LoadVersion(keep_work=True)


# -- generations, refused pushes, uploads


def test_between_two_generations_all_versions_are_ignored() -> None:
    arrivals = learner(DELTAS)
    arrivals.on_version(made("state", 2, 5), b"")
    arrivals.reset()
    assert not arrivals.stashed
    for kind in ("state", "delta", "params", "gap"):
        assert arrivals.on_version(made(kind, 2, 9), b"") == Ignore() and arrivals.push_log.base is None
    assert arrivals.on_welcome(e.WelcomeLearner("a", 2, spec(DELTAS), 3))
    assert not arrivals.on_welcome(e.WelcomeLearner("a", 2, spec(DELTAS), 3))
    assert arrivals.on_version(made("params", 3, 9), b"") == Ignore(), "the learner has no base yet"
    assert arrivals.on_version(made("state", 3, 9), b"") == LoadVersion(first=True)


@pytest.mark.parametrize(
    ("reason", "action"),
    [
        ("stale", DropPushes([1], frozenset({(0, 0)}))),
        ("lineage", DropPushes([], frozenset())),  # a roll-back follows, and decides about the push
        ("generation", DropPushes([], frozenset())),
        ("lease", RejoinRun("push 1 was refused (lease)")),
        ("future", RejoinRun("push 1 was refused (future)")),
        ("run", RejoinRun("push 1 was refused (run)")),
    ],
)
def test_a_refused_push_is_dropped_only_if_it_is_stale(reason: str, action: LearnerAction) -> None:
    arrivals = learner(DELTAS)
    push(arrivals, (0, 0), ends=False)
    assert arrivals.on_push_refused(e.AnswerPush("a", 7, 1, reason)) == Ignore()
    assert arrivals.on_push_refused(e.AnswerPush("a", 1, 9, "stale")) == DropPushes([], frozenset())
    assert arrivals.on_push_refused(e.AnswerPush("a", 1, 1, reason)) == action
    assert bool(arrivals.push_log.in_flight) == (reason != "stale")


def test_a_learner_rejoins_if_it_has_continued_the_unit_of_a_refused_push() -> None:
    arrivals = learner(DELTAS)
    push(arrivals, (0, 0), ends=False)
    arrivals.push_log.add_step(1, [(0, 0)], ends=True)
    action = arrivals.on_push_refused(e.AnswerPush("a", 1, 1, "stale"))
    assert action == RejoinRun("a unit lost the part that was in a refused push")


def test_a_learner_uploads_its_base_or_the_first_version_if_the_run_has_none() -> None:
    arrivals = learner(DELTAS)
    assert arrivals.version_to_upload(e.DonateState("a", 1, False)) == Version(1, 5)
    assert arrivals.version_to_upload(e.DonateState("a", 1, True)) == Version(1, 5)
    assert arrivals.version_to_upload(e.DonateState("a", 2, False)) is None
    arrivals.reset()
    arrivals.on_welcome(e.WelcomeLearner("a", 2, spec(DELTAS), 4))
    assert arrivals.version_to_upload(e.DonateState("a", 2, False)) is None
    assert arrivals.version_to_upload(e.DonateState("a", 2, True)) == Version(4, 0)


# -- any order of events

small = st.integers(0, 2)
events = st.one_of(
    st.tuples(st.just("work"), st.booleans()),
    st.tuples(
        st.just("version"), st.sampled_from(["delta", "params", "state", "gap"]), small, small, st.integers(0, 5)
    ),
    st.tuples(st.just("roll back"), small, st.sets(st.integers(1, 5)), st.integers(0, 5)),
    st.tuples(st.just("refusal"), st.integers(1, 5), st.sampled_from(["stale", "lineage", "lease"])),
    st.tuples(st.just("end")),
)


class Watched:
    """A learner with checks after each event: which pushes may have left its push log, and where its base may be."""

    def __init__(self) -> None:
        self.arrivals = learner(PHASES, 2)
        self.generation = 1

    def give(self, event: tuple[Any, ...]) -> None:
        arrivals, push_log = self.arrivals, self.arrivals.push_log
        kind, *rest = event
        if kind == "work":
            if push_log.base is not None and not push_log.is_full():
                push(arrivals, (0, push_log.seq), rest[0])
        elif kind == "version" and push_log.base is not None:
            what, lineages, numbers, merged = rest
            at = Version(push_log.base.lineage + lineages, push_log.base.number + numbers)
            self.on_version(made(what, at.lineage, at.number, merged, self.generation, ends=ends_at(at.number)), b"")
        elif kind == "roll back" and push_log.base is not None:
            lineage = push_log.base.lineage + rest[0]
            message = e.RollBack("a", self.generation, lineage, Version(lineage, 0), tuple(rest[1]), rest[2])
            self.on_versions(arrivals.on_roll_back(message))
        elif kind == "refusal":
            before = set(push_log.in_flight)
            action = arrivals.on_push_refused(e.AnswerPush("a", self.generation, *rest))
            if isinstance(action, RejoinRun):
                self.rejoin()
            else:
                assert isinstance(action, DropPushes) and before - set(push_log.in_flight) == set(action.pushes)
                assert action.pushes or not action.units
        elif kind == "end":
            self.on_versions(arrivals.on_run_end())

    def on_versions(self, stashed: list[tuple[Any, Any]]) -> None:
        for message, payload in stashed:
            self.on_version(message, payload)

    def on_version(self, message: Any, payload: Any) -> None:
        push_log = self.arrivals.push_log
        base, unsent = push_log.base, push_log.unsent.steps
        steps = {seq: work.steps for seq, work in push_log.in_flight.items()}
        action = self.arrivals.on_version(message, payload)
        dropped = set(steps) - set(push_log.in_flight)
        if isinstance(action, (Ignore, RejoinRun)):
            assert not dropped and push_log.base == base and push_log.unsent.steps == unsent
            if isinstance(action, RejoinRun):
                self.rejoin()
            return
        assert isinstance(action, (Advance, LoadVersion))
        assert push_log.base == message.version and (base is None or base < message.version), "the base went back"
        returned = action.returned if isinstance(action, LoadVersion) else []
        assert sorted([*returned, *action.acked]) == sorted(dropped), "the action names each dropped push once"
        assert push_log.unsent.steps == unsent + sum(steps[seq] for seq in returned), "a step is lost or counted twice"
        assert self.arrivals.lineage == message.version.lineage
        if isinstance(action, LoadVersion):
            assert not (returned and not action.keep_work), "work is returned to a model that does not have it"
            assert not (action.rolled_back and push_log.in_flight)

    def rejoin(self) -> None:
        self.arrivals.reset()
        self.generation += 1
        assert self.arrivals.on_welcome(e.WelcomeLearner("a", self.generation, spec(PHASES), self.arrivals.lineage))
        self.on_version(made("state", self.arrivals.lineage, 4, ends=ends_at(4)), b"")


@settings(max_examples=300)
@given(st.lists(events, max_size=40))
def test_no_sequence_of_events_makes_a_learner_forget_a_push_or_go_back(sequence: list[tuple[Any, ...]]) -> None:
    watched = Watched()
    for event in sequence:
        watched.give(event)
