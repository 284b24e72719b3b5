"""What the coordinator's core does about learners that hang, lie or diverge, and about a model that is not on disk yet."""

from __future__ import annotations

import math
from typing import Any
from unittest.mock import Mock

import pytest

from plesio.records import Contribution, Dataset, Version
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import ledger
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.transaction import RunState
from plesio.training.learner.connection import LearnerConnection
from plesio.training.strategies.text import parse

A, B = NAMES = ("learner-0", "learner-1")


class Pair:
    """A run with two learners, and all of its facts and effects."""

    def __init__(self, strategy: str = "sync", until_tokens: int | None = None) -> None:
        self.state, self.now_s = RunState(), 0.0
        self.seen: list[Any] = []
        spec = RunSpec(run="r", learners=2, schedule=parse(strategy), until_tokens=until_tokens)
        self.give(s.TakeLead(1), s.StartRun(spec), s.SynchronizerUp("y", None))
        self.give(*(s.Join(name, "x", "m", 10) for name in NAMES), s.SnapshotWritten("y", Version(1, 0), "s0", "d0"))
        self.give(*(s.ReportBase(name, 1, Version(1, 0)) for name in NAMES))

    def give(self, *stimuli: s.Stimulus) -> None:
        facts, effects = core.handle_all(self.state, self.now_s, stimuli)
        self.seen += [*facts, *effects]

    def of(self, kind: type) -> list[Any]:
        return [x for x in self.seen if isinstance(x, kind)]

    def push(self, name: str, tokens: int = 8, steps: int = 1, weight: float = 0.0) -> None:
        durable, member = self.state.durable, self.state.durable.members[name]
        assert durable.merged is not None
        push = Contribution(
            "r", name, member.generation, member.seq + 1, (durable.merged,), tokens, steps, weight=weight
        )
        self.give(s.PushArrived("y", push))
        if durable.merging is not None:
            self.give(s.Merged("y", durable.merging.version))

    def pause(self, seconds: int, *pausing: str, longest_s: float = 1.0) -> None:
        """Let time pass. Both learners send heartbeats, but the scripts of `pausing` do not call plesio."""
        for tick in range(4 * seconds):
            self.now_s += 0.25
            self.give(*(s.Beat(name, 1, "x", tick / 4 * (name in pausing), longest_s) for name in NAMES))


@pytest.mark.parametrize(("longest_s", "seconds", "rounds"), [(1, 25, 0), (1, 40, 1), (50, 190, 0), (50, 210, 1)])
def test_a_round_waits_for_a_pausing_script_as_long_as_its_steps_suggest(
    longest_s: int, seconds: int, rounds: int
) -> None:
    run = Pair()
    run.push(A)
    run.push(B)
    run.push(A)
    run.pause(seconds, B, longest_s=longest_s)
    assert len(run.of(f.RoundClosed)) == 1 + rounds


@pytest.mark.parametrize(("cut_s", "rounds"), [((0, 55), 0), ((0, 65), 1), ((65, 65), 0)])
def test_a_round_waits_a_minute_for_a_cut_link_however_long_earlier_pauses_were(cut_s: tuple[int, int], rounds: int) -> None:
    """If all links are cut, the synchronizer has the trouble, so no learner hangs."""
    run = Pair()
    for name in (A, B, A):
        run.push(name)
    for _ in range(80):
        run.now_s += 0.25
        for name, seconds in zip(NAMES, cut_s, strict=True):
            learner = Mock(identity=s.Beat(name, 1, "x"), **{"meter.pause.return_value": (0.0, 500.0)})
            learner._bulk.cut_s.return_value = seconds
            run.give(*filter(None, [LearnerConnection._heartbeat(learner)]))
    assert len(run.of(f.RoundClosed)) == 1 + rounds


def test_a_learner_that_died_in_its_first_step_does_not_extend_the_deadline() -> None:
    run = Pair()
    run.give(s.Join("guest", "x", "m", 10), s.Beat("guest", 1, "x", 0.0, 30.0))
    run.pause(40, B)
    assert B in run.state.volatile.hung


def test_scripts_that_pause_together_do_not_hang() -> None:
    run = Pair()
    run.push(A)
    run.push(B)
    run.pause(300, A, B)
    run.give(s.Beat(A, 1, "x", 0.0, 300.0), s.Beat(B, 1, "x", 320.0, 1.0))
    assert not run.state.volatile.hung and not run.of(f.RolledBack)


def test_the_units_of_a_hung_learner_go_to_another_one_and_it_can_join_again() -> None:
    run = Pair("localsgd")
    run.give(s.AskUnits(B, 1, 1, 8, Dataset(1, 1, 1)), s.AskUnits(A, 1, 1, 8, Dataset(1, 1, 1)))
    run.pause(40, B)
    assert [x.name for x in run.of(f.UnitsLeased)] == [B, A]
    assert [x.reason for x in run.of(f.MemberEnded)] == ["hung"] and not run.of(e.Rejoin)
    run.pause(1)
    assert run.of(e.Rejoin) and not run.state.volatile.hung


def test_a_restarted_learner_does_not_wait_for_ever_for_the_model_of_a_hung_one() -> None:
    run = Pair()
    run.push(A)
    run.push(B)
    run.give(s.Join(A, "x", "m", 10))
    run.pause(60, B)
    assert run.of(f.RolledBack)


def test_a_learner_that_joins_again_after_a_pause_still_saves_for_the_run() -> None:
    run = Pair()
    run.push(A)
    run.push(B)
    run.give(s.Join(A, "x.1", "m", 10))
    assert run.state.durable.first == A


def test_a_learner_without_units_keeps_its_place_during_a_long_pause() -> None:
    run = Pair("localsgd")
    run.give(s.AskUnits(B, 1, 1, 8, Dataset(1, 1, 1)), s.AskUnits(B, 1, 2, 8, Dataset(1, 1, 1)))
    run.pause(100, A)
    assert run.state.volatile.hung == {A: "pauses"} and not run.of(f.MemberEnded)


@pytest.mark.parametrize("honest_rounds", [0, 3])
@pytest.mark.parametrize(
    "claim", [{"tokens": 2**47}, {"weight": 2.0**47}, *({"tokens": 2**47, "steps": 2**n} for n in (17, 44))]
)
def test_a_learner_that_claims_huge_counts_does_not_own_the_merge(honest_rounds: int, claim: dict[str, Any]) -> None:
    run = Pair()
    for name in NAMES * honest_rounds:
        run.push(name)
    run.push(B, **claim)
    run.push(A)
    closed = run.of(f.RoundClosed)[-1]
    assert closed.factors[1] <= 0.5 and closed.tokens <= 16 and closed.steps == 2 * honest_rounds + 2
    assert [x.name for x in run.of(f.ClaimReduced)] == [B]


@pytest.mark.parametrize(("tokens", "counted"), [(400, 400), (4000, 8)])
def test_tokens_are_bounded_by_what_other_learners_report(tokens: int, counted: int) -> None:
    run = Pair()
    for name in (*NAMES * 3, A):
        run.push(name)
    run.push(B, tokens)
    assert run.of(f.RoundClosed)[-1].tokens == 8 + counted


@pytest.mark.parametrize("weight", [math.nan, math.inf, -1.0])
def test_a_push_with_an_impossible_weight_is_malformed(weight: float) -> None:
    assert ledger.malformed(Contribution("r", A, 1, 1, (Version(1, 0),), 8, 1, weight=weight))


def test_a_learner_that_diverges_begins_again_twice_and_must_then_leave() -> None:
    run = Pair("localsgd")
    for generation in (1, 2, 3):
        run.push(B)  # after each new start, its first pushes are still small
        run.give(*[s.PushTooLarge(B, generation, "too large")] * 2, s.Join(B, f"x.{generation}", "m", 10))
    assert (len(run.of(f.PushRejected)), len(run.of(e.Rejoin)), len(run.of(e.RefuseJoin))) == (3, 2, 1)


def test_a_run_is_finished_only_when_its_model_is_on_disk_whoever_is_killed_before() -> None:
    run = Pair(until_tokens=16)
    run.push(A)
    run.push(B)
    run.give(s.SnapshotWritten("y", Version(1, 1), "s1", "d1"))
    core.recover(run.state, 1.0)
    run.give(s.SynchronizerUp("y", Version(1, 1)), s.SynchronizerUp("z", None), s.ModelWritten(Version(1, 1), ""))
    assert [x.version for x in run.of(e.WriteModel)] == [Version(1, 1), Version(1, 1), Version(2, 1)]
    assert not run.of(f.RunFinished)
    run.give(s.ModelWritten(Version(2, 1), ""))
    assert run.of(f.RunFinished)


@pytest.mark.parametrize("name", ["../../../evil.safetensors", "/etc/passwd", "..", ""])
def test_a_snapshot_outside_of_the_runs_folder_is_not_committed(name: str) -> None:
    run = Pair()
    run.push(A)
    run.push(B)
    run.give(s.SnapshotWritten("y", Version(1, 1), name, "d1"))
    assert run.state.durable.snapshot == "s0" and "not a file in the run's folder" in run.of(f.PeerRefused)[0].reason
