"""What the coordinator's core decides when it closes a round."""

from __future__ import annotations

import pytest

from plesio.records import Contribution, Dataset, Version
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.transaction import RunState
from plesio.training.core.units import to_spans
from plesio.training.learner.units import LeasedUnits
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.strategies.text import parse


def test_the_held_out_loss_is_measured_at_the_end_of_each_epoch_if_that_is_cheap() -> None:
    state, now_s, epochs, units = RunState(), 0.0, 4, 3
    closed: list[f.RoundClosed] = []

    def give(*stimuli: s.Stimulus) -> None:
        facts, _ = core.handle_all(state, now_s, stimuli)
        closed.extend(fact for fact in facts if isinstance(fact, f.RoundClosed))

    give(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))))
    give(
        s.SynchronizerUp("y", None), s.Join("a", "x", "m", 10), s.SnapshotWritten("y", Version(1, 0), "file", "digest")
    )
    give(s.ReportBase("a", 1, Version(1, 0)), s.LossMeasured("a", 1, Version(1, 0), 2.0, seconds=0.01))
    for seq in range(1, epochs * units + 1):
        epoch, now_s = (seq - 1) // units, now_s + 0.3
        give(s.AskUnits("a", 1, seq, 1, Dataset(units, 1, 0), until_epoch=epoch))
        ended = to_spans([unit.id for unit in state.durable.unit_table.leased_to("a", 1)])
        give(s.PushArrived("y", Contribution("r", "a", 1, seq, (Version(1, seq - 1),), 8, 1, ended)))
        give(s.Merged("y", Version(1, seq)))
    assert [bool(fact.evaluator) for fact in closed] == epochs * [False, False, True]


def test_slow_snapshots_make_measurements_rarer() -> None:
    def measured(snapshot_s: float) -> int:
        state, spec = RunState(), RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
        start = [s.TakeLead(1), s.StartRun(spec), s.SynchronizerUp("y", None), s.Join("a", "x", "m", 10)]
        saved = s.SnapshotWritten("y", Version(1, 0), "file", "digest", snapshot_s)
        loss = s.LossMeasured("a", 1, Version(1, 0), 2.0, seconds=0.01)
        facts, _ = core.handle_all(state, 0.0, [*start, saved, s.ReportBase("a", 1, Version(1, 0)), loss])
        for seq in range(1, 121):
            push = Contribution("r", "a", 1, seq, (Version(1, seq - 1),), 8, 1, ())
            facts += core.handle_all(state, seq / 2, [s.PushArrived("y", push), s.Merged("y", Version(1, seq))])[0]
        return sum(bool(fact.evaluator) for fact in facts if isinstance(fact, f.RoundClosed))

    assert 0 < measured(10.0) <= 2 and measured(0.1) == 12


@pytest.mark.parametrize("switches", [True, False])
def test_a_synchronous_phase_waits_for_a_learner_that_switches_late_but_not_for_ever(switches: bool) -> None:
    state, now_s = RunState(), 0.0
    schedule = parse("localsgd(every=1) until rounds=1; sync")

    def give(*stimuli: s.Stimulus) -> list[f.RoundClosed]:
        return [x for x in core.handle_all(state, now_s, stimuli)[0] if isinstance(x, f.RoundClosed)]

    def push(name: str, seq: int, base: Version) -> s.PushArrived:
        return s.PushArrived("y", Contribution("r", name, 1, seq, (base,), 8, 1))

    give(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=2, schedule=schedule)), s.SynchronizerUp("y", None))
    give(s.Join("a", "x", "m", 10), s.Join("b", "x", "m", 10), s.SnapshotWritten("y", Version(1, 0), "0", "digest"))
    give(s.ReportBase("a", 1, Version(1, 0)), s.ReportBase("b", 1, Version(1, 0)))
    assert give(push("a", 1, Version(1, 0)), push("b", 1, Version(1, 0)))
    give(s.Merged("y", Version(1, 1)), s.SnapshotWritten("y", Version(1, 1), "1", "digest"))
    give(s.ReportBase("a", 1, Version(1, 1)))  # version 1 has not reached the other learner, which trains on
    assert not give(push("a", 2, Version(1, 1)))
    if switches:
        assert not give(s.Join("b", "x.1", "m", 10)) and not give(s.ReportBase("b", 2, Version(1, 1)))
        closed = give(s.PushArrived("y", Contribution("r", "b", 2, 1, (Version(1, 1),), 8, 1)))
    else:
        while not (closed := give(s.Beat("a", 1, "x"), s.Beat("b", 1, "x"), s.Tick())) and now_s < 60:
            now_s += 0.5
    assert [(x.contributors, now_s) for x in closed] == [(2, 0.0) if switches else (1, 10.0)]


@pytest.mark.parametrize(
    ("text", "epochs", "link_s", "rounds"),
    [
        ("decoupled", 100, 0.0, 60),
        ("decoupled", 2, 0.0, 8),  # an eighth of the run
        ("decoupled", 100, 0.02, 60),  # learners wait as long as they compute
        ("decoupled", 100, 0.5, 8),  # waits of 3.5 s
        ("decoupled", 100, 60.0, 2),
        ("sync until rounds=70; decoupled", 2, 60.0, 70),  # the user has set it
    ],
)
def test_the_synchronous_start_lasts_as_long_as_it_costs_little(
    text: str, epochs: int, link_s: float, rounds: int
) -> None:
    state, now_s, step_s, units = RunState(), 0.0, 0.02, 32

    def give(*stimuli: s.Stimulus) -> None:
        core.handle_all(state, now_s, stimuli)

    give(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=1, schedule=parse(text))), s.SynchronizerUp("y", None))
    give(s.Join("a", "x", "m", 10), s.SnapshotWritten("y", Version(1, 0), "file", "digest"))
    give(s.ReportBase("a", 1, Version(1, 0)), s.AskUnits("a", 1, 1, 1000, Dataset(units, 1, epochs)))
    number = 0
    while not state.durable.ends:
        now_s += step_s + link_s
        push = Contribution("r", "a", 1, number + 1, (Version(1, number),), 8, 1, step_s=step_s)
        number += 1
        give(s.PushArrived("y", push), s.Merged("y", Version(1, number)))
    assert state.durable.ends == (rounds,)


def test_the_last_push_counts_as_a_part_of_a_round_although_the_other_learner_has_no_units_left() -> None:
    state, data = RunState(), Dataset(2, 1, 1)

    def give(*stimuli: s.Stimulus) -> list[f.RoundClosed]:
        return [x for x in core.handle_all(state, 0.0, stimuli)[0] if isinstance(x, f.RoundClosed)]

    def push(name: str, seq: int, number: int) -> s.PushArrived:
        ended = to_spans([unit.id for unit in state.durable.unit_table.leased_to(name, 1)])
        return s.PushArrived("y", Contribution("r", name, 1, seq, (Version(1, number),), 8, 8, ended, last=True))

    schedule = parse("decoupled(every=8)", start_rounds=0)
    give(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=2, schedule=schedule)), s.SynchronizerUp("y", None))
    give(s.Join("a", "x", "m", 10), s.Join("b", "x", "m", 10), s.SnapshotWritten("y", Version(1, 0), "0", "digest"))
    give(s.ReportBase("a", 1, Version(1, 0)), s.ReportBase("b", 1, Version(1, 0)))
    give(s.AskUnits("a", 1, 1, 1, data), s.AskUnits("b", 1, 1, 1, data))
    (first,) = give(push("a", 1, 0), s.AskUnits("a", 1, 2, 1, data), s.Tick())
    give(s.Merged("y", Version(1, 1)))
    (last,) = give(push("b", 1, 0))
    assert (sum(first.factors), sum(last.factors)) == (0.5, 0.5)
    assert (first.averaging, last.averaging) == (False, True), "no round follows that could correct a step of momentum"


@pytest.mark.parametrize(("newcomer", "ends"), [("learner-1", ()), ("far", (1,))])
def test_the_synchronous_start_ends_when_another_machine_joins(newcomer: str, ends: tuple[int, ...]) -> None:
    state, first = RunState(), Version(1, 0)
    stimuli = [
        s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=1, schedule=parse("decoupled"))), s.SynchronizerUp("y", None),
        s.Join("learner-0", "x", "m", 10), s.SnapshotWritten("y", first, "0", "digest"), s.ReportBase("learner-0", 1, first),
        s.Join(newcomer, "z", "m", 10), s.PushArrived("y", Contribution("r", "learner-0", 1, 1, (first,), 8, 1)),
    ]  # fmt: skip
    assert [x.ends for x in core.handle_all(state, 0.0, stimuli)[0] if isinstance(x, f.RoundClosed)] == [ends]


@pytest.mark.parametrize(("now_s", "then"), [(1.0, s.Join("learner-0", "x", "m", 10)), (61.0, s.Beat("far", 1))])
def test_another_machine_uploads_the_first_version_only_if_no_own_learner_comes(now_s: float, then: s.Join) -> None:
    state, spec = RunState(), RunSpec(run="r", learners=1, schedule=parse("decoupled"), own_learners=True)
    first = [s.TakeLead(1), s.StartRun(spec), s.SynchronizerUp("y", None), s.Join("far", "z", "m", 10)]
    assert not [x for x in core.handle_all(state, 0.0, first)[1] if isinstance(x, e.DonateState)]
    assert [x.to for x in core.handle(state, now_s, then)[1] if isinstance(x, e.DonateState)] == [then.name]


@pytest.mark.parametrize("other", ["has left", "loads its version after a roll-back"])
def test_a_push_counts_as_a_part_of_a_round_although_the_other_learner_is_absent(other: str) -> None:
    state, data = RunState(), Dataset(100, 1, 1)

    def give(*stimuli: s.Stimulus) -> list[f.RoundClosed]:
        return [x for x in core.handle_all(state, 0.0, stimuli)[0] if isinstance(x, f.RoundClosed)]

    def merge(name: str, seq: int, number: int, synchronizer: str = "y") -> float:
        give(s.AskUnits(name, 1, seq, 1, data))
        ended = to_spans([unit.id for unit in state.durable.unit_table.leased_to(name, 1)])
        push = Contribution("r", name, 1, seq, (Version(state.durable.lineage, number),), 8, 1, ended, last=True)
        (closed,) = give(s.PushArrived(synchronizer, push), s.Tick())
        give(s.Merged(synchronizer, closed.version))
        return sum(closed.factors)

    schedule = parse("strategy(sends=delta, every=1, barrier=free, merge=mean)", start_rounds=0)
    give(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=2, schedule=schedule)), s.SynchronizerUp("y", None))
    give(s.Join("a", "x", "m", 10), s.Join("b", "x", "m", 10), s.SnapshotWritten("y", Version(1, 0), "0", "digest"))
    give(s.ReportBase("a", 1, Version(1, 0)), s.ReportBase("b", 1, Version(1, 0)))
    merge("a", 1, 0)
    if other != "has left":
        give(s.SnapshotWritten("y", Version(1, 1), "1", "digest"))
        give(s.SynchronizerUp("z", None), s.ReportBase("b", 1, Version(2, 1)))
        assert merge("b", 1, 1, "z") == 0.5
        return
    give(s.Leave("a", 1), s.Tick())
    assert [member.name for member in state.durable.live_members] == ["b"]
    assert (merge("b", 1, 0), merge("b", 2, 2)) == (0.5, 1.0), "only the push that has missed the work of `a` is scaled"


@pytest.mark.parametrize("has_unit", [False, True])
def test_an_epochs_last_round_waits_only_briefly_for_a_learner_without_units(has_unit: bool) -> None:
    state, data, first = RunState(), Dataset(1 + has_unit, 1, 1), Version(1, 0)

    def closes(*stimuli: s.Stimulus, now_s: float = 0.0) -> bool:
        return any(isinstance(x, f.RoundClosed) for x in core.handle_all(state, now_s, stimuli)[0])

    schedule = parse("decoupled(every=1)", start_rounds=0)
    closes(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=2, schedule=schedule)), s.SynchronizerUp("y", None))
    closes(s.Join("a", "x", "m", 10), s.Join("b", "x", "m", 10), s.SnapshotWritten("y", first, "0", "digest"))
    closes(*(s.ReportBase(name, 1, first) for name in "ab"))
    closes(*(s.AskUnits(name, 1, 1, 1, data) for name in ("ab" if has_unit else "a")))
    state.volatile.heartbeats["b"].tokens = 800
    ended = to_spans([unit.id for unit in state.durable.unit_table.leased_to("a", 1)])
    closes(s.PushArrived("y", Contribution("r", "a", 1, 1, (first,), 8, 1, ended, last=True)))
    closes(s.AskUnits("a", 1, 2, 1, data))
    times_s = [n / 4 for n in range(60) if closes(s.Beat("a", 1, "x"), s.Beat("b", 1, "x"), s.Tick(), now_s=n / 4)]
    assert times_s == ([] if has_unit else [10.0])


@pytest.mark.parametrize("units", [200, 1000])
@pytest.mark.parametrize("slowdown", [1, 2, 3, 10])
def test_a_slow_learner_gets_so_few_units_that_both_end_an_epoch_together(slowdown: int, units: int) -> None:
    state, data, ticks = RunState(), Dataset(units, 1, 0), {"slow": slowdown, "fast": 1}
    leased, ends, start = {name: LeasedUnits() for name in ticks}, dict.fromkeys(ticks, 0), Version(1, 0)
    spec = RunSpec(run="r", learners=2, schedule=parse("decoupled", start_rounds=0))
    stimuli: list[s.Stimulus] = [s.TakeLead(1), s.StartRun(spec), s.SynchronizerUp("y", None)]
    stimuli += [*(s.Join(name, "x", "m", 10) for name in ticks), s.SnapshotWritten("y", start, "0", "digest")]
    stimuli += [s.ReportBase(name, 1, start) for name in ticks]
    stimuli += [s.PushArrived("y", Contribution("r", name, 1, 1, (start,), 8, 1, step_s=x)) for name, x in ticks.items()]
    core.handle_all(state, 0.0, stimuli)
    for tick in range(units * slowdown):
        for name, own in ((name, own) for name, own in leased.items() if ends[name] <= tick):
            if own.runs_low(64, 1 / ticks[name]):
                for effect in core.handle_all(state, 0.0, [own.request(name, 1, 64, data, 0)])[1]:
                    if isinstance(effect, e.GrantUnits):
                        own.grant(effect)
            if own.waiting:
                own.waiting.popleft()
                ends[name] = tick + ticks[name]
    assert state.durable.data_epoch == 1
    assert max(ends.values()) <= 1.05 * units / (1 + 1 / slowdown) + 2 * slowdown
