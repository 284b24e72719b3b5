"""What coordinator and synchronizer refuse: false identities, absurd sizes, invalid pushes and states."""

from __future__ import annotations

import asyncio
import gc
import json
import math
import weakref
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import torch

from plesio import codecs
from plesio.core.refusals import MAX_KINDS, OTHERS, REASON_LENGTH, WHO_LENGTH, WINDOW_S, Refusals
from plesio.core.shared_facts import Fact
from plesio.errors import CodecError, WireError
from plesio.pool import protocol as poolmessages
from plesio.pool.core import stimuli
from plesio.records import Contribution, Dataset, Span, Version
from plesio.training import protocol as m
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import leases, ledger
from plesio.training.core import stimuli as s
from plesio.training.core.effects import CloseRound
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunState
from plesio.training.core.versions import MAX_HELD_PER_LEARNER
from plesio.training.identities import LearnerGenerations, LearnerNames, UnknownGeneration
from plesio.training.reports.status import StatusBoard
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.presets import LocalSGD
from plesio.training.strategies.schedule import Schedule
from plesio.training.synchronizer.outer_state import OuterState, largest_in
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout, pack_state
from plesio.training.tensors.models import tensors_of
from plesio.training.tensors.updates import Update
from plesio.wire.resumable import MessagePart

SPEC = RunSpec(run="r", learners=1, schedule=Schedule.of(Strategy(name="decoupled", every=8)))
PUSH = Contribution("r", "a", 1, 1, (Version(1, 0),), 8, 1)


class Driver:
    """A coordinator's core with one learner, 'a', and its first version."""

    def __init__(self) -> None:
        self.state = RunState()
        self.now_s = 0.0
        self.facts: list[Fact] = []
        first = (s.TakeLead(1), s.StartRun(SPEC), s.SynchronizerUp("y", None), s.Join("a", "x", "m", 10))
        for stimulus in (
            *first,
            s.SnapshotWritten("y", Version(1, 0), "file", "digest"),
            s.ReportBase("a", 1, Version(1, 0)),
        ):
            self.give(stimulus)

    def give(self, stimulus: s.Stimulus) -> list[e.Effect]:
        facts, effects = core.handle(self.state, self.now_s, stimulus)
        self.facts += facts
        return effects

    def refused(self) -> list[f.PeerRefused]:
        return [x for x in self.facts if isinstance(x, f.PeerRefused)]


def test_repeated_refusals_are_recorded_once_and_then_counted() -> None:
    it = Driver()
    for _ in range(1000):
        it.give(s.Refused("10.0.0.9", "garbage"))
    assert it.refused() == [f.PeerRefused("10.0.0.9", "garbage")]
    due_s = core.wake_s(it.state, it.now_s)
    assert due_s is not None and due_s <= WINDOW_S
    it.now_s = WINDOW_S
    it.give(s.Tick())
    assert it.refused()[1:] == [f.PeerRefused("10.0.0.9", "garbage", 999)]


def test_a_flood_of_different_refusals_is_counted_together() -> None:
    it = Refusals()
    new = [it.add(0.0, f"10.0.0.{n}", f"garbage {n}") for n in range(10_000)]
    assert sum(fact is not None for fact in new) == MAX_KINDS
    assert it.take_due(WINDOW_S) == [f.PeerRefused(*OTHERS, 10_000 - MAX_KINDS)]
    assert it.add(WINDOW_S, "x\x1b[2J" + "y" * 1000, "z" * 10_000) is not None
    [(who, reason)] = it.counts
    assert "\x1b" not in who and len(who) < 100 and len(reason) < 500


def test_counts_of_refusals_are_recorded_when_the_run_ends() -> None:
    it = Refusals()
    for _ in range(3):
        it.add(0.0, "a", "b")
    assert it.take_due(1.0) == [] and it.take_due(1.0, at_once=True) == [f.PeerRefused("a", "b", 2)]


def test_the_units_of_one_request_are_limited() -> None:
    it = Driver()
    it.give(s.AskUnits("a", 1, 1, 1 << 62, Dataset(1 << 40, 1, 0)))
    [leased] = [x for x in it.facts if isinstance(x, f.UnitsLeased)]
    assert sum(map(len, leased.spans)) == leases.MAX_UNITS_PER_REQUEST


@pytest.mark.parametrize("dataset", [Dataset(0, 1, 1), Dataset(8, 0, 1), Dataset(8, -1, 1), Dataset(8, 1, -1)])
def test_a_dataset_without_units_is_refused(dataset: Dataset) -> None:
    it = Driver()
    it.give(s.AskUnits("a", 1, 1, 1, dataset))
    assert len(it.refused()) == 1 and it.state.durable.dataset is None


@pytest.mark.parametrize("dataset", [Dataset(2**64 - 1, 1, 2**64 - 1), Dataset(8, 1, 2**63 - 1), Dataset(2**63, 1, 0)])
def test_a_dataset_with_more_units_than_a_message_can_count_is_refused(dataset: Dataset) -> None:
    it = Driver()
    it.give(s.AskUnits("a", 1, 1, 1, dataset))
    assert len(it.refused()) == 1 and it.state.durable.dataset is None


def test_learners_whose_samples_differ_are_named_once() -> None:
    it = Driver()
    for request, check in enumerate((5, 5, 0, 6, 6), 1):
        it.give(s.AskUnits("a", 1, request, 1, Dataset(64, 1, 1, check=check)))
    assert [x.learners for x in it.facts if isinstance(x, f.OtherSamples)] == [("a",)]


def test_a_push_that_ends_a_unit_twice_is_refused() -> None:
    it = Driver()
    it.give(s.AskUnits("a", 1, 1, 4, Dataset(8, 1, 1)))
    effects = it.give(s.PushArrived("y", msgspec.structs.replace(PUSH, bases=(Version(1, 0),), ended=(Span(0, 0, 2),) * 2)))
    assert [x.reason for x in effects if isinstance(x, e.AnswerPush)] == ["lease"]


@pytest.mark.parametrize("base", [Version(1, 0), Version(1, 5)])
def test_a_push_that_claims_a_billion_units_is_refused_at_once(base: Version) -> None:
    it = Driver()
    it.give(s.AskUnits("a", 1, 1, 4, Dataset(8, 1, 1)))
    push = msgspec.structs.replace(PUSH, bases=(base,), ended=(Span(0, 0, 1 << 62),), begun=(Span(0, -(1 << 62), 0),))
    effects = it.give(s.PushArrived("y", push))
    [answer] = [x for x in effects if isinstance(x, e.AnswerPush)]
    assert answer.reason == ("future" if base.number else "lease") and len(it.refused()) == 1
    assert ledger.units_of_refused_push(it.state.durable, push)[0] == (Span(0, 0, 4),)


def test_a_push_that_continues_a_unit_without_its_first_part_is_refused() -> None:
    """The first part was refused, and the unit was leased to the same learner again before it knew that."""
    it = Driver()
    it.give(s.AskUnits("a", 1, 1, 1, Dataset(8, 1, 1)))
    unit = (Span(0, 0, 1),)
    effects = it.give(s.PushArrived("y", msgspec.structs.replace(PUSH, ended=unit, continued=unit)))
    assert e.AnswerPush("a", 1, 1, "stale") in effects
    [voided] = [x for x in it.facts if isinstance(x, f.ContributionVoided)]
    assert voided.returned == unit


@pytest.mark.parametrize("name", ["", "synchronizer", "coordinator", "a b", "<script>", "x" * 81, "é", "../x"])
def test_invalid_names_are_refused(name: str) -> None:
    it = Driver()
    effects = it.give(s.Join(name, "x", "m", 10))
    assert name not in it.state.durable.members and [type(x) for x in effects] == [e.RefuseJoin]


WRONG: list[dict[str, Any]] = [
    {"bases": ()}, {"bases": (Version(1, 0), Version(1, 0))}, {"seq": 0}, {"tokens": -1}, {"steps": 1 << 60},
    {"momentum": math.nan}, {"momentum": math.inf}, {"momentum": -1.0},
    {"step_s": math.nan}, {"step_s": math.inf}, {"step_s": -1.0}, {"ended": (Span(0, 3, 3),)}, {"begun": (Span(-1, 0, 1),)},
    {"run": "x" * 10_000}, {"codec": "x" * 10_000}, {"digest": "x" * 10_000}, {"size_bytes": -1},
    {"continued": (Span(0, 0, 1),) * 20_000},
]  # fmt: skip


@pytest.mark.parametrize("wrong", WRONG)
def test_an_invalid_push_header_is_found(wrong: dict[str, Any]) -> None:
    assert ledger.malformed(PUSH) == ""
    assert ledger.malformed(msgspec.structs.replace(PUSH, **wrong))


def test_metrics_with_nan_or_infinity_do_not_stop_the_coordinator() -> None:
    board = StatusBoard()
    board.add_metrics(m.Metrics("a", 1, busy_s=math.inf, wait_s=math.nan, tokens_per_s=-math.inf, loss=math.inf))
    state = RunState()
    assert board.metrics_line(state, 0) == "", "the learner is not a member"
    state.durable.members["a"] = Member("a", 1, "x")
    board.add_metrics(m.Metrics("a", 1, busy_s=math.inf, wait_s=math.nan, tokens_per_s=-math.inf, loss=math.inf))
    row = json.loads(board.metrics_line(state, 0))["learners"]["a"]
    assert row["loss"] is None and row["busy_s"] == row["wait_s"] == row["tokens_per_s"] == 0.0


def test_the_live_table_counts_a_killed_learner_as_a_fault_but_not_one_that_joins_again() -> None:
    board = StatusBoard()
    board.add_facts([f.MemberEnded("a", 1, reason, (), ()) for reason in ("rejoined", "left", "killed")], 0.0)
    assert board.faults == 1


def test_a_process_whose_generation_a_restored_journal_knows_from_another_join_must_join_again() -> None:
    with pytest.raises(UnknownGeneration):
        LearnerNames().admit(object(), s.ReportBase("a", 2, Version(1, 0), "x.3"), Member("a", 2, "x.1"), False)


def test_a_learner_proves_its_identity_by_its_incarnation() -> None:
    it, one, two = LearnerNames(), object(), object()
    member = Member("a", 2, "x")

    def admitted(channel: Any, message: Any, taken: bool = False, known: Member | None = member) -> bool:
        try:
            return bool(it.admit(channel, message, known, taken))
        except WireError:
            return False

    assert not admitted(one, s.Leave("a", 2)), "it has not proved its identity"
    assert not admitted(one, s.ReportBase("a", 2, Version(1, 0), "y"))
    assert admitted(one, s.ReportBase("a", 2, Version(1, 0), "x")) and admitted(one, s.Leave("a", 2))
    assert not admitted(one, s.Leave("b", 2)) and not admitted(one, s.Leave("a", 3))
    assert not admitted(two, s.Join("a", "y", "m", 1), taken=True) and admitted(
        two, s.Join("a", "x.1", "m", 1), taken=True
    )
    it.disconnected(two)
    assert not admitted(two, s.ReportBase("b", 1, Version(1, 0), "x"), known=None)
    assert it.admit(two, s.ReportBase("b", 3, Version(1, 0), "x"), None, False, forgotten=3) == "b", (
        "it is admitted, and told to join again"
    )
    it.disconnected(two)
    with pytest.raises(WireError, match="has no generation 4"):
        it.admit(two, s.ReportBase("b", 4, Version(1, 0), "x"), None, False, forgotten=3)
    assert admitted(two, s.Join("a", "y", "m", 1)), "the earlier learner has left"
    assert admitted(object(), s.Join("b", "z", "m", 1), known=None) and not admitted(
        object(), s.Beat("b", 1, "z"), known=None
    )
    assert not admitted(object(), s.Beat("a", 2, "y")) and admitted(object(), s.Beat("a", 1, "old")), (
        "an old heartbeat is only late"
    )


def test_a_subscription_at_the_synchronizer_needs_the_incarnation() -> None:
    it: Any = LearnerGenerations()
    it.admit("a", 2, "x")
    it.admit("a", 1, "old")
    for claim in (("a", 2, "y"), ("a", 1, "old"), ("b", 0, "")):
        with pytest.raises(WireError):
            it.subscribe("channel", *claim)
    it.subscribe("channel", "a", 2, "x")
    it.check("channel", "a", 2)
    for wrong in (("a", 1), ("b", 2)):
        with pytest.raises(WireError):
            it.check("channel", *wrong)
    with pytest.raises(WireError, match="already subscribed"):
        it.subscribe("channel", "a", 2, "x")
    it.disconnected("channel")
    with pytest.raises(WireError):
        it.check("channel", "a", 2)


@pytest.mark.parametrize("codec", ["none", "bf16", "fp16"])
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_push_that_is_not_finite_is_refused(codec: str, bad: float) -> None:
    outer, model = model_of(torch.nn.Linear(2, 1))
    outer.load(model)
    values = torch.zeros(3)
    chosen = codecs.parse(codec)
    good, _ = chosen.encode(values, None)
    assert isinstance(outer.check(good.to_bytes(), b"", b"", "local"), Update)
    values[1] = bad
    packet, _ = chosen.encode(values, None)
    with pytest.raises(CodecError, match="NaN or Inf"):
        outer.check(packet.to_bytes(), b"", b"", "local")


def test_a_learner_with_too_many_waiting_pushes_is_refused_before_the_coordinator_hears_of_more() -> None:
    """The coordinator will order every reported push to be merged, so the synchronizer must hold it."""
    model = torch.nn.Linear(2, 1)
    outer, state = model_of(model)
    outer.load(state)
    synchronizer = Synchronizer(Path(), "token", "y")
    versions, receiver = synchronizer.versions, synchronizer.receiver
    versions.spec, versions.lineage, versions.newest, receiver.outer = SPEC, 1, Version(1, 0), outer
    messages: list[Any] = []
    receiver.tell = messages.append
    data = codecs.parse("none").encode(torch.zeros(3), None)[0].to_bytes()
    for seq in range(1, 9):
        push = msgspec.structs.replace(PUSH, seq=seq, digest=digest(data), size_bytes=len(data))
        if seq <= MAX_HELD_PER_LEARNER:
            receiver.hold(m.Push(push), memoryview(data))
            continue
        with pytest.raises(WireError, match="already holds"):
            receiver.hold(m.Push(push), memoryview(data))
    arrived = [x.contribution.seq for x in messages if isinstance(x, s.PushArrived)]
    assert arrived == [key[2] for key in versions.held] == list(range(1, MAX_HELD_PER_LEARNER + 1))


def model_of(model: torch.nn.Module, **extra: torch.Tensor) -> tuple[OuterState, bytes]:
    named, kept, *_ = tensors_of([model], [])
    layout = Layout.of(named, buffers.describe(kept))
    flat = layout.gather([p for p in named.values()], torch.empty(layout.numel))
    more = {buffers.PREFIX + name: buffer.clone() for name, buffer in kept.items()}
    return OuterState("none"), pack_state(layout, flat, {}, {**more, **extra})


def test_a_state_of_another_model_is_refused() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    outer, good = model_of(model)
    outer.check_state(good)
    outer.load(good)
    outer.check_state(good)
    broken = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    with torch.no_grad():
        broken[0].weight[0, 0] = math.nan
    extra = model_of(model, **{buffers.PREFIX + "mine": torch.zeros(3)})[1]
    for bad in (b"", b"x" * 100, model_of(torch.nn.Linear(2, 2))[1], model_of(broken)[1], extra,
                model_of(model, shadow=torch.zeros(1))[1]):  # fmt: skip
        with pytest.raises(CodecError):
            outer.check_state(bad)


def test_a_push_before_the_first_model_is_an_error() -> None:
    packet, _ = codecs.parse("none").encode(torch.zeros(1 << 10), None)
    with pytest.raises(CodecError, match="before the synchronizer had a model"):
        OuterState("none").check(packet.to_bytes(), b"", b"", "local")


def test_a_client_may_report_short_refusals_and_a_slot_none() -> None:
    longest = stimuli.Refused("w" * WHO_LENGTH, "r" * REASON_LENGTH)
    assert poolmessages.decode("to", poolmessages.encode(longest)) == longest
    poolmessages.check_role("client", longest)
    for role in ("slot", "node"):
        with pytest.raises(WireError, match="may not send"):
            poolmessages.check_role(role, longest)
    for long in (stimuli.Refused("w" * (WHO_LENGTH + 1), ""), stimuli.Refused("", "r" * (REASON_LENGTH + 1))):
        with pytest.raises(WireError, match="does not contain a message"):
            poolmessages.decode("to", poolmessages.encode(long))


def packet_of(value: float, codec: str = "none") -> Update:
    return Update({(0, 3): codecs.parse(codec).encode(torch.tensor([0.0, value, 0.0]), None)[0]})


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_a_finite_push_that_would_destroy_the_model_is_too_large(codec: str) -> None:
    outer, state = model_of(torch.nn.Linear(2, 1))
    outer.load(state)
    assert all(outer.excess(largest_in(packet_of(-3e38, codec)), kind) for kind in ("local", "served", "replicated"))
    assert not outer.excess(largest_in(packet_of(1e5, codec)), "local"), "a regression on large numbers begins like this"
    assert not outer.excess(largest_in(packet_of(1e6, codec)), "local")
    assert outer.excess(largest_in(packet_of(1e10, codec)), "local")
    assert not outer.excess(largest_in(packet_of(1e10, codec)), "replicated"), "optimizers such as Adam normalize gradients"


def test_a_merge_that_overflows_does_not_become_a_version() -> None:
    outer, state = model_of(torch.nn.Linear(2, 1))
    outer.load(state)
    order = CloseRound(Version(1, 1), (), (1.0, 1.0), 1, False, "", "")
    with pytest.raises(CodecError, match="the merged model contains NaN or Inf"):
        outer.merge(order, [packet_of(3.4e38)] * 2, (), LocalSGD())


def test_the_memory_of_unfinished_messages_is_freed_after_their_learners_have_left() -> None:
    async def main() -> None:
        server, channel = Synchronizer(Path(), "token", "y"), mock.Mock(bytes_sent=0, bytes_received=0)
        server.versions.spec = SPEC
        server.learners.admit("a", 1, "x")
        server.receiver.receive(channel, m.encode(m.SubscribeVersions("a", 1, None, "x")), None)
        buffer_for = channel.receive_into.call_args.args[0]
        memory = weakref.ref(buffer_for(m.encode(MessagePart("1.1", 0, 64 << 20)), 10).obj)
        server._on_close(channel, None)
        del buffer_for
        channel.reset_mock()
        for later_s, freed in ((0.0, False), (1000.0, True)):
            server.forget_absent(server.subscribers.left_s["a"] + later_s)
            gc.collect()
            assert (memory() is None) is freed

    asyncio.run(main())
