"""If an optimizer has a high momentum of its own, an adaptive outer step adds none. A fixed one stays, with a warning."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import torch
from torch.optim import SGD, Adagrad, Adam, RMSprop

from plesio.records import Contribution
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.state import DurableRun
from plesio.training.learner import participant
from plesio.training.learner.momentum import highest_momentum
from plesio.training.reports.events import event_of
from plesio.training.reports.log import describe
from tests.unit.training.test_core_defences import NAMES, Pair
from tests.unit.training.test_learner_end import Learner, NoConnection


def averages(run: Pair, momentum: float) -> bool:
    """Let both learners push. Return whether the synchronizer must merge this round without outer momentum."""
    durable = run.state.durable
    assert durable.merged is not None
    for name in NAMES:
        push = Contribution("r", name, 1, durable.members[name].seq + 1, (durable.merged,), 64, 8, momentum=momentum)
        run.give(s.PushArrived("y", push))
    assert durable.merging is not None
    run.give(s.Merged("y", durable.merging.version))
    return bool(run.of(e.CloseRound)[-1].averaging)


def warnings(run: Pair) -> list[str]:
    return [describe(event_of(fact)) for fact in run.of(f.HighMomentum)]


@pytest.mark.parametrize("strategy", ["eager", "hierarchical"])
def test_an_adaptive_outer_step_ends_for_good_when_a_learner_reports_a_high_momentum(strategy: str) -> None:
    run = Pair(strategy)
    assert [averages(run, momentum) for momentum in (0.9, 0.99, 0.99, 0.0)] == [False, True, True, True]
    (text,) = warnings(run)
    assert "momentum of 0.99" in text and "without outer momentum" in text


def test_the_decision_is_part_of_the_saved_state() -> None:
    run = Pair("eager")
    averages(run, 0.99)
    run.state.durable = msgspec.msgpack.decode(msgspec.msgpack.encode(run.state.durable), type=DurableRun)
    assert averages(run, 0.0) and len(warnings(run)) == 1


@pytest.mark.parametrize("strategy", ["diloco", "eager(momentum=0.9)"])
def test_a_fixed_outer_momentum_stays_with_one_warning(strategy: str) -> None:
    run = Pair(strategy)
    assert not averages(run, 0.99) and not averages(run, 0.99)
    (text,) = warnings(run)
    assert "momentum of 0.99" in text and "decoupled(lr=1, momentum=0)" in text


@pytest.mark.parametrize(
    ("strategy", "momentum"),
    [("eager", 0.9), ("eager", 0.9500001), ("sync", 0.99), ("eager(lr=1, momentum=0)", 0.99)],
)
def test_nothing_changes_for_a_usual_momentum_or_without_outer_momentum(strategy: str, momentum: float) -> None:
    run = Pair(strategy)
    assert not averages(run, momentum) and not warnings(run)


@pytest.mark.parametrize(
    ("kind", "settings", "momentum"),
    [
        (SGD, {"momentum": 0.99}, 0.99),
        (RMSprop, {"momentum": 0.98}, 0.98),
        (RMSprop, {}, 0.0),
        (SGD, {"momentum": 1.5}, 1.0),
        (Adam, {}, 0.9),
        (Adam, {"betas": (torch.tensor(0.99), torch.tensor(0.999))}, 0.99),
        (Adagrad, {}, 0.0),
        (SGD, {"beta1": 0.99}, 0.99),
        (SGD, {"beta1": None, "betas": (None, 0.999), "momentum": "nesterov"}, 0.0),
    ],
)
def test_the_momentum_is_found_in_any_group_of_any_optimizer(kind: Any, settings: dict[str, Any], momentum: float) -> None:
    first, second = torch.nn.Linear(1, 1).parameters()
    optimizer = kind([{"params": [first]}, {"params": [second], **settings}])
    assert highest_momentum([SGD([first]), optimizer]) == pytest.approx(momentum)


def test_a_delta_names_the_momentum_that_the_optimizer_has_now(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[float] = []
    monkeypatch.setattr(participant, "LearnerConnection", NoConnection)
    monkeypatch.setattr(NoConnection, "push", lambda self, push, *_: sent.append(push.contribution.momentum))
    engine = Learner(start_rounds=0).engine
    try:
        engine.replica.optimizers.optimizers[0].param_groups[0]["momentum"] = 0.99
        engine.push_log.add_step(1)
        engine.participant.push_delta(last=False)
        engine.participant.codec_thread.wait()
    finally:
        engine.participant.codec_thread.stop()
    assert sent == [0.0, 0.99]
