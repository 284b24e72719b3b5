"""A learner that repeats a refused message is told the reason and must leave, so that the run does not wait for ever."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from plesio import codecs
from plesio.records import Contribution, Dataset, Span, Version
from plesio.training import protocol as m
from plesio.training.coordinator import RunCoordinator
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.text import parse
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors import buffers
from plesio.wire.resumable import MessagePart
from tests.unit.training.test_core_defences import A, B, Pair
from tests.unit.training.test_hostile_peers import loaded, state_file

FIRST, SPEC = Version(1, 0), RunSpec(run="r", learners=2, schedule=parse("sync"))


def reports_about(message: Any, payload: bytes, subscribed: bool = True) -> list[s.Stimulus]:
    """Give a synchronizer a message of learner A. Return what the coordinator receives."""
    synchronizer, told, channel = Synchronizer(Path(), "token", "y"), list[bytes](), mock.Mock(role="learner", peer=A)
    synchronizer._tell = synchronizer.receiver.tell = lambda x: told.append(m.encode(x))  # type: ignore[method-assign]
    synchronizer.versions.spec, synchronizer.versions.lineage, synchronizer.versions.newest = SPEC, 1, FIRST
    synchronizer.receiver.outer = loaded(state_file({}))
    synchronizer.learners.admit(A, 1, "x")
    if subscribed:
        synchronizer.learners.subscribe(channel, A, 1, "x")
    if isinstance(message, m.StateUpload):
        synchronizer.versions.newest, synchronizer.versions.needs_first = None, True
        asyncio.run(synchronizer._take_upload(message, memoryview(payload)))
    else:
        part = MessagePart(id="1.1", offset=0, total=len(payload), body=m.encode(message))
        synchronizer.receiver.receive(channel, m.encode(part), memoryview(payload))
    reports = [m.decode("to", x) for x in told]
    for report in reports:
        m.check_role("synchronizer", report)
    return reports


def wrong_push(subscribed: bool = True) -> list[s.Stimulus]:
    data = codecs.parse("none").encode(torch.zeros(2), None)[0].to_bytes()
    push = Contribution("r", A, 1, 1, (FIRST,), 8, 1, digest=digest(data), size_bytes=len(data))
    return reports_about(m.Push(push, buffers=buffers.pack({"mask": torch.zeros(8)})), data, subscribed)


def told_after(run: Pair, reports: list[s.Stimulus], times: int, pause_s: int) -> list[tuple[str, str]]:
    for _ in range(times):
        run.give(*reports)
        run.pause(pause_s)
    return [(x.to, x.reason) for x in run.of(e.RefuseJoin)]


def test_a_learner_whose_push_is_always_refused_hears_why_and_the_round_closes_without_it() -> None:
    run = Pair()
    for name in (A, B, B):  # the first round would also wait for a learner that has left
        run.push(name)
    [(name, reason)] = told_after(run, wrong_push(), 20, 1)
    assert name == A and "'mask', which does not fit the model" in reason
    assert not run.state.durable.members[A].live and run.state.durable.merging is not None


def test_a_learner_whose_upload_is_always_refused_hears_why() -> None:
    reports = reports_about(m.StateUpload(A, 1, Version(1, 0)), b"no state")
    [(name, reason)] = told_after(Pair(), reports, 6, 10)
    assert name == A and reports[0].reason in reason  # type: ignore[attr-defined]


def test_refusals_that_pass_or_that_name_no_proven_learner_end_nothing() -> None:
    run, reports = Pair("localsgd"), wrong_push()
    for _ in range(4):
        assert not told_after(run, reports, 3, 5)
        run.push(A)
        run.push(B)
    assert not told_after(run, reports, 100, 0), "a short burst"
    assert not told_after(Pair(), wrong_push(subscribed=False), 20, 1)


def test_a_learner_that_joins_again_after_each_refused_push_hears_why() -> None:
    run = Pair("localsgd")
    for generation in range(1, 8):
        run.give(s.PushArrived("y", Contribution("r", A, generation, 1, (FIRST,), 8, 1, ended=(Span(0, 0, 1),))))
        run.now_s += 2.0
        run.give(s.Join(A, f"x.{generation}", "m", 10))
    assert ["not leased" in x.reason for x in run.of(e.RefuseJoin)] == [True]


def test_a_request_for_an_invalid_data_set_is_answered() -> None:
    [(name, reason)] = told_after(Pair(), [s.AskUnits(A, 1, 1, 1, Dataset(8, 1, -1))], 1, 0)
    assert name == A and "invalid dataset" in reason


@pytest.mark.parametrize("pushes", [False, True])
def test_a_learner_that_only_repeats_what_the_coordinator_cannot_read_hears_why(pushes: bool, tmp_path: Path) -> None:
    run, clock, sent = Pair("localsgd"), mock.Mock(), list[Any]()
    coordinator = RunCoordinator(tmp_path, SPEC, "", clock)
    coordinator.state.durable.members.update(run.state.durable.members)
    for second in range(8):
        clock.now_s.return_value, channel = float(second), mock.Mock(role="learner", kind="control")
        coordinator.bound.admit(channel, s.ReportBase(A, 1, FIRST, "x"), run.state.durable.members[A], False)
        coordinator._on_message(channel, m.encode(m.Metrics(A, 1, phase="\n")), None)
        sent += [m.decode("from", call.args[0]) for call in channel.send.call_args_list if not channel.abort.called]
        coordinator.state.durable.members[A].seq += pushes
    asyncio.run(coordinator.journal.store.close())
    assert [(type(x), x.incarnation) for x in sent] == ([] if pushes else [(e.RefuseJoin, "x")])
