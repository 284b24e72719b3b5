"""What a guest's pushes and uploads can do to the optimizers of the run's own learners."""

from __future__ import annotations

import asyncio
import contextlib
import math
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from plesio.errors import CodecError, UserError
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.core import commits
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.transaction import RunTransaction
from plesio.training.groups.messages import CheckUpload, StoreStateChunk
from plesio.training.groups.owner import MergedFragment
from plesio.training.learner.user_optimizers import SETTINGS
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors.optimizers import MeanStep, read_step, to_tensor
from tests.unit.training.test_core_members import Members
from tests.unit.training.test_guests import STEP, HeldPushes
from tests.unit.training.test_hostile_peers import FIRST, GUEST, OWN, state_file
from tests.unit.training.test_uploads import Uploads
from tests.unit.training.test_user_optimizers import MAKERS, Learner, plain

X, Y = torch.ones(2, 4).double(), torch.ones(2, 3).double()
LATER = msgspec.msgpack.encode(MeanStep((None, ({"lr": 0.2},))))


@pytest.mark.parametrize(("name", "optimizers"), [(GUEST, 1), ("learner-1", 2)])
def test_a_guest_adds_no_optimizer_to_the_step_of_an_own_learner(name: str, optimizers: int) -> None:
    run = HeldPushes("sync")
    assert run.push(name, 1.0, rule=LATER) and run.push(OWN, 1.0)
    run.merge()
    assert read_step(run.synchronizer.versions.history[-1][0].step).groups == (({"lr": 0.1},), ({"lr": 0.2},))[:optimizers]


def test_a_push_whose_optimizer_has_a_setting_of_nan_is_refused() -> None:
    rules = [msgspec.msgpack.encode(MeanStep((({"lr": 0.1, "betas": (0.9, x)},),))) for x in (0.99, math.nan)]
    assert [HeldPushes("sync").push(GUEST, 1.0, rule=rule) for rule in rules] == [True, False]


@pytest.mark.parametrize("large", [False, True])
def test_a_learner_that_postpones_its_own_steps_warns_and_then_fails(large: bool, capfd: pytest.CaptureFixture[str]) -> None:
    learner = Learner(MAKERS["sgd"])
    optimizers, mean = learner.replica.optimizers, list[Any]([None] * len(learner.replica.parameters))
    for _ in range(1100):  # a learner without units may get any number of versions
        optimizers.apply(mean, LATER)
    assert not capfd.readouterr().err
    mean[0] = torch.empty(1 << 28, device="meta") if large else None
    with pytest.raises(UserError, match="optimizer that this script has not made"):
        for _ in range(5 if large else 1100):
            learner.optimizers[0].step()
            optimizers.apply(mean, STEP)
    assert large or capfd.readouterr().err.count("weights do not change") == 1


def test_an_own_learner_uploads_the_state_rather_than_a_guest() -> None:
    run = Members((OWN, "a"))
    for name in (OWN, "a"):
        run.give(s.ReportBase(name, 1, Version(1, 1)))
    run.join("new", "x")
    run.give(*(s.PushArrived("y", Contribution("r", name, 1, 2, (Version(1, 1),), 8, 1)) for name in ("a", OWN)))
    assert run.state.durable.merging is not None and run.state.durable.merging.donor == OWN


@pytest.mark.parametrize("steps", [0, 1])
def test_a_due_snapshot_waits_for_the_last_optimizer_of_an_iteration(steps: int) -> None:
    run = Members((OWN, "a"))
    run.give(*(s.ReportBase(name, 1, Version(1, 1)) for name in (OWN, "a")))
    run.state.volatile.snapshot_s = -1000.0
    for name in (OWN, "a"):
        run.give(s.PushArrived("y", Contribution("r", name, 1, 2, (Version(1, 1),), 8 * steps, steps, weight=8.0)))
    assert run.state.durable.merging is not None and run.state.durable.merging.donor == OWN * steps


def test_an_own_learner_uploads_the_state_between_rounds() -> None:
    tx = RunTransaction(Members((OWN, "a")).state, 0.0)
    commits.commit_now(tx)
    assert [x.to for x in tx.effects if isinstance(x, e.DonateState)] == [OWN]


@pytest.mark.parametrize(("name", "lr", "taken"), [(GUEST, 0.5, True), (GUEST, 5000.0, False), ("learner-1", 5000.0, True)])
def test_a_guests_uploaded_settings_have_the_limits_of_pushes(name: str, lr: float, taken: bool, tmp_path: Path) -> None:
    run = Uploads(tmp_path)
    run.synchronizer.versions.start_lineage(e.LoadState(HeldPushes("sync").synchronizer.versions.spec, 1, None, "", ()), ())
    run.order(e.Admit(name, 1, "x"))
    run.synchronizer.outer._largest_rates[OWN] = 0.1
    data = state_file({SETTINGS: to_tensor([[[{"lr": 0.1, "momentum": 1e4}]], [[{"lr": lr, "momentum": 1e4}]]])})
    asyncio.run(run.synchronizer._take_upload(m.StateUpload(name, 1, FIRST), memoryview(data)))
    assert isinstance(run.told[-1], s.SnapshotWritten if taken else s.MessageRefused)


def test_uploaded_settings_do_not_replace_those_of_the_scripts_scheduler() -> None:
    learner = Learner(lambda model: torch.optim.SGD(model.parameters(), lr=0.1))
    torch.optim.lr_scheduler.StepLR(learner.optimizers[0], 5)
    learner.replica.optimizers.load({SETTINGS: to_tensor([[[{"lr": 0.1}]], [[{"lr": 0.0}]]])})
    assert learner.optimizers[0].param_groups[0]["lr"] == 0.1


@pytest.mark.parametrize(
    "value", [torch.tensor([0, math.nan]), [{"a": (torch.tensor([0, math.inf]),)}], math.nan, np.array([0, math.nan])]
)
def test_nan_is_found_in_a_state_that_is_sent_as_a_value(value: Any) -> None:
    OuterState("none").check_state(state_file({"optim.0.0.x#": to_tensor([math.inf, None, "nan", torch.ones(2), 3])}))
    with pytest.raises(CodecError, match="NaN or Inf"):
        OuterState("none").check_state(state_file({"optim.0.0.exp_avg#": to_tensor(value)}))


@pytest.mark.parametrize(
    ("name", "value"),
    [("optim.0.0.x#", torch.ones(9, dtype=torch.uint8)), ("optim.0.0.x#", torch.ones(9, dtype=torch.bfloat16)),
     ("optim.x.0.x", torch.ones(1)), ("optim.0.7.x", torch.ones(1)), (SETTINGS, to_tensor(3)),
     (SETTINGS, to_tensor([[[{}]], [[{"lr": "fast"}]]]))],
)  # fmt: skip
def test_an_upload_that_no_learner_can_read_is_refused(name: str, value: torch.Tensor) -> None:
    with pytest.raises(CodecError, match="the uploaded state"):
        OuterState("none").check_state(state_file({name: value}))


def test_nan_in_the_weights_is_not_blamed_on_the_optimizers_groups() -> None:
    learner = Learner(MAKERS["sgd"])
    learner.replica.parameters[0].data.fill_(math.nan)
    plain(learner.model, learner.optimizers[0], X, Y, 0)
    assert learner.replica.take_gradient()[0].flat.isnan().any()


@pytest.mark.parametrize(("rate", "is_refused"), [(1e3, False), (1e6, True)])
def test_a_guests_push_does_not_raise_the_limit_for_its_upload_of_a_fragment(rate: float, is_refused: bool) -> None:
    fragment, data = MergedFragment(), state_file({SETTINGS: to_tensor([[[{"lr": 0.1}]], [[{"lr": rate}]]])})
    fragment.outer.load(state_file({}))
    for name, pushed in (OWN, 0.001), (GUEST, 1e3):
        step = msgspec.msgpack.encode(MeanStep((({"lr": pushed},),)))
        assert not fragment.outer.excess_of_step(name, 1.0, b"", step, "replicated")
    fragment.for_run(StoreStateChunk(first=True), data)
    fragment.for_run(StoreStateChunk(first=False, name="file"), b"")
    with pytest.raises(CodecError, match="far too large") if is_refused else contextlib.nullcontext():
        fragment.for_run(CheckUpload("file", fragment.outer.layout.to_json(), GUEST), b"")
