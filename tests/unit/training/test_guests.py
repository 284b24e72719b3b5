"""A guest's push neither commits absurd values nor ends the run, and honest guests pass the same checks."""

from __future__ import annotations

import asyncio
import contextlib
import math
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from plesio import codecs
from plesio.errors import CodecError
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.text import parse
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors import buffers
from plesio.training.tensors.optimizers import Clip, MeanStep, read_step
from plesio.training.tensors.served import rule_of
from tests.unit.training.test_hostile_peers import FIRST, GUEST, OWN, loaded, state_file

STEP = msgspec.msgpack.encode(MeanStep((({"lr": 0.1},),)))


class HeldPushes:
    """A synchronizer whose model has two parameters and a buffer."""

    def __init__(self, strategy: str, buffer: float = 0.0) -> None:
        self.synchronizer, self.told, self.seq = Synchronizer(Path(), "token", "y"), list[Any](), 0
        versions, receiver = self.synchronizer.versions, self.synchronizer.receiver
        versions.spec, versions.lineage = RunSpec(run="r", learners=2, schedule=parse(strategy)), 1
        versions.loaded(FIRST)
        receiver.outer = loaded(state_file({"buffer.mask": torch.tensor([buffer, -math.inf])}))
        receiver.tell = self.synchronizer._tell = self.told.append  # type: ignore[method-assign, assignment]

    def push(self, name: str, value: float, buffer: float | None = None, rule: bytes = STEP) -> bool:
        """Return whether the synchronizer holds this push."""
        self.seq += 1
        data = codecs.parse("none").encode(torch.full((2,), value), None)[0].to_bytes()
        push = Contribution("r", name, 1, self.seq, (FIRST,), 8, 1, digest=digest(data), size_bytes=len(data))
        mine = buffers.pack({} if buffer is None else {"mask": torch.full((2,), buffer)})
        with contextlib.suppress(CodecError):
            self.synchronizer.receiver.hold(m.Push(push, mine, rule), memoryview(data))
        assert isinstance(answer := self.told.pop(), s.PushArrived | s.PushTooLarge)
        return isinstance(answer, s.PushArrived)

    def merge(self) -> None:
        pushes = tuple(self.synchronizer.versions.held)
        order = e.CloseRound(Version(1, 1), pushes, (1 / len(pushes),) * len(pushes), 1, False, "", "")
        asyncio.run(self.synchronizer.carry_out(order))


@pytest.mark.parametrize("strategy", ["sync", "localsgd"])
def test_a_guests_values_are_compared_with_those_of_the_runs_own_learners(strategy: str) -> None:
    run = HeldPushes(strategy)
    assert run.push(OWN, 1.0, 2.0)
    assert [run.push(GUEST, value) for value in (1e3, 1e6, 1e8, 1e14)] == [True, True, False, False]
    assert [run.push(GUEST, 1.0, buffer) for buffer in (1e6, 1e9, -3e38)] == [True, False, False]
    assert run.push(OWN, 1e8, 1e20) and run.push(GUEST, 1e8, 1e20), "only the run's own learners raise the limits"


def test_large_values_of_an_honest_guest_pass() -> None:
    run = HeldPushes("sync")
    assert run.push(OWN, 0.0) and run.push(GUEST, 1e10, 1e20), "a regression on large numbers begins like this"
    run = HeldPushes("sync", buffer=-3e38)
    assert run.push(OWN, 1.0) and run.push(GUEST, 1.0, -3e38), "the model had this value from the start"


def test_all_learners_step_with_the_settings_of_the_runs_own_learner() -> None:
    run = HeldPushes("sync")
    assert run.push(GUEST, 1.0, rule=msgspec.msgpack.encode(MeanStep((({"eps": 1e9}, {}),)))) and run.push(OWN, 1.0)
    run.merge()
    assert read_step(run.synchronizer.versions.history[-1][0].step) == read_step(STEP)


@pytest.mark.parametrize("own_steps", [True, False])
def test_a_guests_clipping_applies_only_if_no_own_learner_steps(own_steps: bool) -> None:
    run, clips = HeldPushes("sync"), (Clip((0,), 1e-20, 2.0),)
    assert run.push(GUEST, 1.0, rule=msgspec.msgpack.encode(MeanStep((({"lr": 0.1},),), clips=clips)))
    assert run.push(OWN, 1.0, rule=STEP if own_steps else msgspec.msgpack.encode(MeanStep((None,), (0,))))
    run.merge()
    assert read_step(run.synchronizer.versions.history[-1][0].step).clips == (() if own_steps else clips)


@pytest.mark.parametrize(
    ("kind", "settings"),
    [(torch.optim.Adam, [{"eps": 0.0}]), (torch.optim.SGD, 2 * [{"momentum": 0.9, "dampening": 1e99}])],
    ids=["NaN", "error of torch"],
)  # fmt: skip
def test_a_guests_push_that_cannot_be_merged_does_not_end_the_run(kind: Any, settings: list[dict[str, Any]]) -> None:
    def merged(name: str) -> list[Any]:
        run, parameter = HeldPushes("async"), torch.zeros(1, 2)
        for options in settings:
            (optimizer := kind([parameter])).param_groups[0].update(options)  # the constructor would check them
            assert run.push(name, 0.0, rule=rule_of([optimizer], [parameter]))
        run.merge()
        return run.told

    blamed, restart = merged(GUEST)
    assert isinstance(blamed, s.PushTooLarge) and blamed.learner == GUEST
    assert restart == s.SynchronizerUp("y+1", None), "the coordinator rolls the run back after this message"
    with pytest.raises(CodecError, match="the snapshots are intact"):
        merged(OWN)


@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.Adagrad])
def test_a_push_that_overflows_only_the_optimizers_state_does_not_become_a_version(optimizer: Any) -> None:
    run, parameter = HeldPushes("async"), torch.zeros(1, 2)
    run.synchronizer.outer.theta.fill_(1e6)
    assert run.push(GUEST, 0.0, rule=rule_of([optimizer([parameter], lr=0.0, weight_decay=9e14)], [parameter]))
    run.merge()
    assert run.synchronizer.versions.newest is None and "NaN or Inf" in run.told[0].reason
