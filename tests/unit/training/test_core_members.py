"""What the coordinator's core decides when learners come and go."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from plesio.errors import WireError
from plesio.records import NO_PART, Contribution, DataPosition, Dataset, Version
from plesio.training import protocol
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core import stream_parts
from plesio.training.core.arrivals import Arrivals
from plesio.training.core.positions import StreamPart
from plesio.training.core.push_log import PushLog
from plesio.training.core.spec import RunSpec
from plesio.training.core.transaction import RunState
from plesio.training.core.versions import VersionMade
from plesio.training.run import Run
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.strategies.text import parse


class Members:
    """A run with two learners that has merged one round, and the messages that they got."""

    def __init__(self, names: tuple[str, str] = ("learner-0", "learner-1"), guests: int = 0, strategy: str = "sync") -> None:
        self.state, self.now_s = RunState(), 0.0
        self.first: dict[str, bool] = {}  # by learner: what the coordinator told it last
        self.granted: dict[str, int] = {}  # by learner: number of units
        self.give(s.TakeLead(1))
        self.give(s.StartRun(RunSpec(run="r", learners=2, schedule=parse(strategy, None, 0), expected_guests=guests)))
        self.give(s.SynchronizerUp("y", None))
        for name in reversed(names):
            self.join(name, "x")
        self.give(s.SnapshotWritten("y", Version(1, 0), "file", "digest"))
        for name in names:
            self.give(s.ReportBase(name, 1, Version(1, 0)))
        for name in names:
            self.give(s.PushArrived("y", Contribution("r", name, 1, 1, (Version(1, 0),), 8, 1)))
        self.give(s.Merged("y", Version(1, 1)))

    def give(self, *stimuli: s.Stimulus) -> None:
        for effect in core.handle_all(self.state, self.now_s, stimuli)[1]:
            if isinstance(effect, e.SetFirst):
                self.first[effect.to] = effect.first
            elif isinstance(effect, e.GrantUnits):
                self.granted[effect.to] = sum(map(len, effect.spans))

    def join(self, name: str, incarnation: str) -> None:
        self.give(s.Join(name, incarnation, "m", 10))


def test_the_learner_that_saves_is_the_one_that_has_seen_most_of_the_run() -> None:
    members = Members()
    assert members.first == {"learner-0": True, "learner-1": False}
    members.give(s.ProcessEnded("learner-0", "x", "killed"))
    members.join("learner-0", "x2")
    assert members.first == {"learner-0": False, "learner-1": True}
    members.join("laptop-7", "z")
    members.give(s.ProcessEnded("learner-1", "x", "killed"))
    assert (members.first["learner-0"], members.first["laptop-7"]) == (True, False)


def test_a_resumed_learner_does_not_seize_the_role_if_the_roll_back_falls_between_the_joins() -> None:
    members = Members()
    members.give(s.SnapshotWritten("y", Version(1, 1), "file", "digest"))
    for name in members.first:
        members.give(s.PushArrived("y", Contribution("r", name, 1, 2, (Version(1, 1),), 8, 1)))
    members.give(s.Merged("y", Version(1, 2)))
    members.join("learner-1", "x2")
    members.give(s.SynchronizerUp("y2", None))
    assert members.state.durable.merged == Version(2, 1)
    effects = core.handle_all(members.state, 1.0, [s.Join("learner-0", "x2", "m", 10)])[1]
    assert [x.died for x in effects if isinstance(x, e.SetFirst) and x.first] == [False, False]


def test_the_learners_of_a_pool_have_numbers_and_one_of_them_saves() -> None:
    members = Members(("pool-0", "pool-1"))
    assert members.first == {"pool-0": True, "pool-1": False}
    members.give(s.ProcessEnded("pool-0", "x", "killed"))
    assert members.first["pool-1"]
    assert [Run(SimpleNamespace(name=name), first=False).index for name in members.first] == [1, 0]


def test_a_coordinator_that_was_killed_tells_the_learners_again_which_one_saves() -> None:
    members = Members()
    core.handle_all(members.state, 0.0, [s.ProcessEnded("learner-0", "x", "killed")])  # its effects are lost
    core.recover(members.state, 1.0)
    assert members.first["learner-1"] is False
    members.give(s.ReportBase("learner-1", 1, Version(1, 1)))
    assert members.first["learner-1"] is True


def ask_for_epoch(members: Members, name: str) -> None:
    members.give(s.AskUnits(name, 1, 1, 2, Dataset(64, 8, 0), until_epoch=0))


def test_no_learner_begins_an_epoch_before_the_first_learner() -> None:
    members = Members()
    ask_for_epoch(members, "learner-1")
    assert members.granted == {}
    ask_for_epoch(members, "learner-0")
    assert members.granted == {"learner-0": 2, "learner-1": 2}


@pytest.mark.parametrize(
    "event", [s.ProcessEnded("learner-0", "x", "killed"), s.Leave("learner-0", 1), s.Beat("learner-0", 1, "x", 31.0, 1.0)]
)
def test_an_epoch_does_not_wait_for_a_first_learner_that_dies_leaves_or_hangs(event: s.Stimulus) -> None:
    members = Members()
    members.give(s.Beat("learner-1", 1, "x", 0.0, 1.0))
    ask_for_epoch(members, "learner-1")
    assert members.granted == {}
    members.give(event)
    assert members.granted == {"learner-1": 2}


def test_units_of_a_learner_whose_connection_was_closed_are_free_after_a_few_seconds() -> None:
    times = []
    for closed in (False, True):
        members = Members()
        members.give(s.AskUnits("learner-1", 1, 1, 8, Dataset(8, 1, 1)))
        assert members.granted.pop("learner-1") > 0
        taken = members.state.durable.cursor
        if closed:
            members.give(s.ConnectionClosed("learner-1", 1))
        members.give(s.AskUnits("learner-0", 1, 1, 8, Dataset(8, 1, 1)))
        request = 2
        while members.state.durable.unit_table.reissued == 0 and members.now_s < 60.0:
            members.now_s += 0.25
            members.give(s.Beat("learner-0", 1))
            if members.granted.pop("learner-0", 0):
                members.give(s.AskUnits("learner-0", 1, request, 8, Dataset(8, 1, 1)))
                request += 1
        assert taken > 0
        times.append(members.now_s)
    assert times[1] < 4.0 < 8.0 < times[0] < 60.0


def test_a_learner_saves_if_the_run_begins_before_learner_0_has_joined() -> None:
    members = Members(("learner-1", "learner-2"))
    assert members.first == {"learner-1": True, "learner-2": False}
    members.join("learner-0", "x")
    assert members.first == {"learner-0": False, "learner-1": True, "learner-2": False}


@pytest.mark.parametrize(("leased", "merged", "rejoins"), [(1, 1, False), (2, 1, True), (1, 2, True)])
def test_a_learner_joins_again_if_a_restored_journal_lacks_its_work(leased: int, merged: int, rejoins: bool) -> None:
    members = Members()
    members.give(s.AskUnits("learner-1", 1, 1, 4, Dataset(100, 1, 1, 0)))
    effects = core.handle(members.state, 0.0, s.ReportBase("learner-1", 1, Version(1, 1), leased=leased, merged=merged))[1]
    assert (e.Rejoin("learner-1", 1, e.REWOUND) in effects) == rejoins
    assert members.state.durable.members["learner-1"].live != rejoins


def test_the_first_round_waits_for_all_learners_also_after_a_slow_import_of_torch() -> None:
    state, push = RunState(), Contribution("r", "learner-1", 1, 1, (Version(1, 0),), 8, 1)
    core.recover(state, 0.0)
    core.handle_all(state, 0.0, [s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=2, schedule=Schedule.of(Sync())))])
    joins = [s.SynchronizerUp("y", None), s.Join("learner-1", "x", "m", 10), s.SnapshotWritten("y", Version(1, 0), "f", "d")]
    core.handle_all(state, 100.0, [*joins, s.ReportBase("learner-1", 1, Version(1, 0)), s.PushArrived("y", push)])
    assert state.durable.held and state.durable.merging is None


@pytest.mark.parametrize(
    ("name", "roll_back", "steps"),
    [("learner-1", "never", 3), ("learner-1", "before", 2), ("learner-1", "after", 2), ("laptop", "never", None)],
)
def test_a_learner_continues_after_its_last_step_that_the_run_has_kept(name: str, roll_back: str, steps: int | None) -> None:
    members, arrivals = Members(), Arrivals(PushLog("r", name))
    for seq in (2, 3):
        for sender, position in (("learner-0", DataPosition(90, (4.0,))), ("learner-1", DataPosition(seq, (4.0,)))):
            push = Contribution("r", sender, 1, seq, (Version(1, seq - 1),), 8, 1, position=position)
            members.give(s.PushArrived("y", push))
        members.give(s.Merged("y", Version(1, seq)))
    members.give(s.SnapshotWritten("y", Version(1, 2), "file", "digest"))
    if roll_back == "before":
        members.give(s.SynchronizerUp("z", None))
    effects = core.handle(members.state, 0.0, s.Join(name, "x2", "m", 10))[1]
    arrivals.on_welcome(next(effect for effect in effects if isinstance(effect, e.WelcomeLearner)))
    if roll_back == "after":
        members.give(s.SynchronizerUp("z", None))
    arrivals.on_version(VersionMade(members.state.durable.merged, "state", {}), b"")
    assert arrivals.position == DataPosition(steps, (4.0,))


def test_a_resumed_run_does_not_wait_for_a_learner_that_has_finished_its_part() -> None:
    members = Members()
    members.give(s.SnapshotWritten("y", Version(1, 1), "file", "digest"))
    members.give(s.StartRun(members.state.durable.spec, gather=True))
    for name in ("learner-0", "learner-1"):
        members.join(name, "x2")
        members.give(s.ReportBase(name, 2, Version(1, 1)))
    members.give(s.Leave("learner-0", 2), s.PushArrived("y", Contribution("r", "learner-1", 2, 1, (Version(1, 1),), 8, 1)))
    assert members.state.durable.merging is not None


@pytest.mark.parametrize("batches", [(1e18,), (float("nan"),), (-1.0,), (1.0,) * 17])
def test_a_push_with_an_impossible_position_is_refused(batches: tuple[float, ...]) -> None:
    def send(position: DataPosition) -> None:
        push = Contribution("r", "guest", 1, 1, (Version(1, 0),), 8, 1, position=position)
        protocol.decode("bulk", protocol.encode(protocol.Push(push)))

    send(DataPosition(1, (4.0,)))
    with pytest.raises(WireError):
        send(DataPosition(1, batches))


def with_stream() -> Members:
    """Return a run with one guest. Each learner has pushed 3 steps, and the first 2 are committed."""
    members = Members(("learner-0", "laptop"), guests=1)
    for seq in (2, 3):
        for sender in ("learner-0", "laptop"):
            push = Contribution("r", sender, 1, seq, (Version(1, seq - 1),), 8, 1, position=DataPosition(seq, (1.0,)))
            members.give(s.PushArrived("y", push))
        members.give(s.Merged("y", Version(1, seq)))
    members.give(s.SnapshotWritten("y", Version(1, 2), "file", "digest"))
    return members


def welcome(members: Members, name: str, incarnation: str = "x2") -> tuple[int | None, ...]:
    """Let a learner join. Return its part, its position, and its position after a roll-back."""
    effects = core.handle(members.state, members.now_s, s.Join(name, incarnation, "m", 10))[1]
    found = next(effect for effect in effects if isinstance(effect, e.WelcomeLearner))
    return found.part, found.position.steps, found.committed_position.steps


@pytest.mark.parametrize("end", [s.ProcessEnded("laptop", "x", "killed"), s.ConnectionClosed("laptop", 1)])
def test_a_new_name_continues_the_part_of_a_lost_learner(end: s.Stimulus) -> None:
    members = with_stream()
    assert welcome(members, "surplus") == (NO_PART, None, None)
    members.give(end)
    assert welcome(members, "surplus", "x2.1")[0] == NO_PART  # its process already reads another part
    assert welcome(members, "new") == (1, 3, 2)
    assert welcome(members, "laptop", "x.1")[0] == NO_PART
    members.give(s.SynchronizerUp("z", None))
    assert welcome(members, "new", "x3") == (1, 2, 2)


@pytest.mark.parametrize("standbys", [False, True])
def test_the_part_of_an_own_learner_moves_only_in_a_run_with_standbys(standbys: bool) -> None:
    members = with_stream()
    members.give(*[s.AllowStandbys(False)] * standbys, s.ProcessEnded("learner-0", "x", "killed"))
    assert welcome(members, "new") == ((0, 3, 2) if standbys else (NO_PART, None, None))


@pytest.mark.parametrize("committed", [True, False])
def test_a_new_learner_prefers_a_lost_learners_part_to_a_finished_one(committed: bool) -> None:
    members = with_stream()
    members.give(*[s.SnapshotWritten("y", Version(1, 3), "file", "digest")] * committed)
    members.give(s.AllowStandbys(False), s.Leave("learner-0", 1, done=True), s.ProcessEnded("learner-0", "x", "left"))
    members.give(s.ConnectionClosed("laptop", 1))
    assert welcome(members, "new")[0] == 1
    rolled_back = ("learner-0", False, 2), ("new", True, 2)  # only the two lost learners had the newest version
    assert stream_parts.unfinished(members.state.durable) == ((("new", True, 3),) if committed else rolled_back)
    assert welcome(members, "further")[0] == 0 and stream_parts.unfinished(members.state.durable)[0][:2] == ("further", True)


@pytest.mark.parametrize("done", [False, True])
def test_a_learner_takes_its_last_steps_without_outer_momentum_if_another_has_finished(done: bool) -> None:
    members = Members(strategy="decoupled")
    members.give(s.Leave("learner-0", 1, done=done))
    members.give(s.PushArrived("y", Contribution("r", "learner-1", 1, 2, (Version(1, 1),), 64, 8)))
    assert members.state.durable.merging.averaging == done


def test_a_run_waits_for_an_expected_guest_unless_the_coordinator_deals_the_data() -> None:
    members = Members(("learner-0", "laptop"), guests=1)
    assert ("laptop", True, 0) in stream_parts.unfinished(members.state.durable)
    members.give(s.AskUnits("learner-0", 1, 1, 1, Dataset(8, 1, 1)))
    assert not stream_parts.unfinished(members.state.durable)


@pytest.mark.parametrize("own", ["learner", "pool"])
@pytest.mark.parametrize("guests_first", [False, True])
@pytest.mark.parametrize("strategy", ["sync", "async", "localsgd"])
def test_a_guest_may_have_another_optimizer_only_with_local_steps(strategy: str, guests_first: bool, own: str) -> None:
    members = Members((f"{own}-0", f"{own}-1"), strategy=strategy)
    joins = [(f"{own}-0", "Adam"), ("same", "Adam"), ("older-build", ""), ("other", "SGD")]
    for name, optimizers in reversed(joins) if guests_first else joins:
        members.give(s.Join(name, "z", "m", 10, optimizers=optimizers))
    refused = dict(joins).keys() - {member.name for member in members.state.durable.live_members}
    assert refused == (set() if strategy == "localsgd" else {"other"})


@pytest.mark.parametrize("steps", [3, 10])
def test_a_finished_run_counts_the_steps_of_a_stream_that_have_never_arrived(steps: int) -> None:
    members = with_stream()
    members.give(s.Leave("laptop", 1, done=True, position=DataPosition(steps)))
    assert not stream_parts.lost_steps(members.state)
    members.state.durable.finished = "all scripts ended"
    assert stream_parts.lost_steps(members.state) == steps - 3


@pytest.mark.parametrize(("every", "is_careful"), [(1, True), (8, False)])
def test_a_late_round_of_one_step_is_careful_with_momentum_only_if_all_are_short(every: int, is_careful: bool) -> None:
    members = Members(strategy="decoupled")
    for seq, steps in enumerate([every] * 250 + [1], 2):
        pushes = (Contribution("r", name, 1, seq, (Version(1, seq - 1),), 8, steps) for name in members.first)
        members.give(*(s.PushArrived("y", push) for push in pushes))
        closed = members.state.durable.merging
        members.give(s.Merged("y", closed.version))
    assert (closed.chance > 0) == is_careful


def test_the_outer_step_is_careful_with_momentum_again_while_half_of_the_learners_are_absent() -> None:
    members, careful = Members(strategy="decoupled"), []
    for seq in range(2, 42):
        if seq == 40:
            members.give(s.ProcessEnded("learner-0", "x", "killed"))
        names = [member.name for member in members.state.durable.live_members]
        members.give(*(s.PushArrived("y", Contribution("r", x, 1, seq, (Version(1, seq - 1),), 8, 8)) for x in names))
        careful.append((closed := members.state.durable.merging).chance > 0)
        members.give(s.Merged("y", closed.version))
    assert careful[-4:] == [False, False, True, True]


@pytest.mark.parametrize(
    ("strategy", "every", "averages"), [("decoupled", 1, True), ("decoupled", 8, False), ("diloco", 1, False)]
)
def test_a_run_whose_rounds_all_have_one_step_gets_no_adaptive_momentum(strategy: str, every: int, averages: bool) -> None:
    members = Members(strategy=strategy)
    for seq, steps in enumerate([every] * 100 + [1], 2):
        pushes = (Contribution("r", name, 1, seq, (Version(1, seq - 1),), 8, steps) for name in members.first)
        members.give(*(s.PushArrived("y", push) for push in pushes))
        closed = members.state.durable.merging
        members.give(s.Merged("y", closed.version))
    assert closed.averaging == averages


def test_an_own_learner_that_comes_late_begins_its_part_at_the_start() -> None:
    members = Members()
    members.give(s.PushArrived("y", Contribution("r", "learner-0", 1, 2, (Version(1, 1),), 8, 1, position=DataPosition(2))))
    assert welcome(members, "learner-1") == (1, 0, 0)
    assert welcome(members, "learner-0")[2] == 0  # its push is not committed


def test_a_standbys_silent_learner_keeps_its_steps_on_a_stream_until_it_is_lost() -> None:
    members = with_stream()
    members.give(s.AllowStandbys(False), s.ProcessEnded("laptop", "x", "killed"))
    assert welcome(members, "learner-s1-0")[0] == 1
    members.now_s = 100.0
    members.give(s.Beat("learner-0", 1))
    assert members.state.durable.members["learner-s1-0"].live


def test_an_idle_coordinator_wakes_to_end_a_lost_learner() -> None:
    members = with_stream()
    members.now_s = core.wake_s(members.state, 100.0)
    members.give(s.Tick())
    assert not members.state.durable.live_members


def test_a_resumed_run_on_a_pool_does_not_wait_for_a_learner_whose_script_has_ended() -> None:
    members = Members(("pool-0", "pool-1"), strategy="async")
    members.give(s.Merged("y", Version(1, 2)), s.Leave("pool-0", 1, done=True))
    members.state.volatile.left_early.clear()  # a resumed run has a new coordinator
    members.give(s.StartRun(members.state.durable.spec, gather=True), s.ReportBase("pool-1", 1, Version(1, 2)))
    members.give(s.PushArrived("y", Contribution("r", "pool-1", 1, 2, (Version(1, 2),), 8, 1)))
    assert members.state.durable.merging is not None


@pytest.mark.parametrize(
    ("steps", "slack", "is_late", "warns"),
    [(47, 4, True, True), (99, 4, True, True), (76, 4, True, False), (47, None, True, False), (47, 4, False, False)],
)
def test_a_finished_run_compares_its_parts_after_a_restart(steps: int, slack: Any, is_late: bool, warns: bool) -> None:
    state = (members := with_stream()).state
    if is_late:
        welcome(members, "laptop")
    ends = DataPosition(80, slack=slack), DataPosition(steps, slack=slack)
    state.durable.parts = {number: StreamPart(committed=end, done=True) for number, end in enumerate(ends)}
    assert not stream_parts.unequal_steps(state)
    state.durable.finished = "all scripts ended"
    assert stream_parts.unequal_steps(state) == (80, steps) * warns


def test_a_coordinator_that_was_killed_still_knows_that_a_restarted_learner_saw_less_than_the_first() -> None:
    members = Members()
    members.give(s.ProcessEnded("learner-1", "x", "killed"))
    members.join("learner-1", "x2")
    members.give(s.Leave("learner-0", 1, done=True), s.SnapshotWritten("y", Version(1, 1), "file", "digest"))
    members.give(s.ProcessEnded("learner-0", "x", "killed"))
    core.recover(members.state, 1.0)
    effects = core.handle_all(members.state, 1.0, [s.ReportBase("learner-1", 2, Version(1, 1))])[1]
    assert [(x.first, x.saw_less) for x in effects if isinstance(x, e.SetFirst)] == [(True, True)]


@pytest.mark.parametrize(("terminated", "stops", "died"), [(True, False, True), (True, True, False), (False, False, False)])
def test_only_a_lone_preemption_hands_the_role_over_at_once(terminated: bool, stops: bool, died: bool) -> None:
    members = Members()
    if stops:  # as at Ctrl-C, which ends all learners
        members.give(s.Drain())
    stimuli = [s.Leave("learner-0", 1, terminated=terminated), s.ProcessEnded("learner-0", "x", "left")]
    effects = core.handle_all(members.state, 1.0, stimuli)[1]
    assert [(x.died, x.terminated) for x in effects if isinstance(x, e.SetFirst) and x.first] == [(died, terminated)]
