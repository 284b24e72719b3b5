"""Schedulers and loops from public repositories: a slow learner has the rate of the plain script at the same position."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import (
    ChainedScheduler,
    CosineAnnealingLR,
    ExponentialLR,
    LambdaLR,
    LRScheduler,
    SequentialLR,
    StepLR,
)

from plesio.training.prepared import restarts, schedules

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
EPOCHS, STEPS = 4, 30
type Loop = Callable[[Any], tuple[Any, Callable[[], None]]]  # optimizer -> (scheduler, the code after each step)


@pytest.fixture(autouse=True)
def own_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "_following", type(schedules._following)())
    monkeypatch.setattr(schedules, "_unseen", [])
    for kind in (LRScheduler, SequentialLR, ChainedScheduler):
        monkeypatch.setattr(kind, "__init__", kind.__init__)


def train(loop: Loop, learners: int, rate: Any = 1.0, *, skips_first: bool = False, late: bool = False) -> dict[int, float]:
    """Return the rate at each position. `learners` 0: without plesio. `late`: make the scheduler after `prepare`."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=rate)
    script: Any = SimpleNamespace(
        optimizers=[optimizer], own_steps=0, own_batches=0, passed=0, steps=0, passes=1, activity=1, learners=learners or 1,
        equal_parts=False, between_passes=False, late=False, replaying=False, loads=True, follows_steps=False,
        stepped_schedules={}, moment=schedules.Moment(), resumption=SimpleNamespace(is_after_epoch=False, epochs_begun=0),
    )  # fmt: skip
    script.is_ahead, found = lambda: False, {}
    if late and learners:
        schedules.follow(script, 1)
    scheduler, call = loop(optimizer)
    if learners and not late:
        schedules.follow(script, 1)
    if skips_first:  # as GradScaler does
        call()
    for end in range(STEPS, EPOCHS * STEPS + 1, STEPS):
        while script.steps < end:
            schedules.catch_up()
            found[scheduler.last_epoch] = float(optimizer.param_groups[0]["lr"])
            script.own_steps = script.own_batches = script.own_steps + 1
            script.steps += script.own_steps % 4 if learners > 1 else 1
            script.steps = min(script.steps, end)
            script.moment = schedules.Moment(script.steps, script.own_steps, script.steps)
            call()
            script.steps = end if learners > 1 and script.steps >= end - 8 else script.steps  # the others end the epoch
        script.moment = schedules.Moment(script.steps, script.own_steps, script.steps)
        schedules.catch_up(ends_epoch=True)
        script.passed = end
    return found


def restoring(*made: Any) -> tuple[Any, Callable[[], None]]:
    """Step schedulers as within `dampening` of pytorch_warmup, after the warm-up."""
    group, saved = made[0].optimizer.param_groups[0], [1.0]

    def call() -> None:
        group["lr"] = saved[0]
        for scheduler in made:
            scheduler.step()
        saved[0] = group["lr"]

    return made[0], call


def scaling(scheduler: Any) -> tuple[Any, Callable[[], None]]:
    def call() -> None:
        scheduler.step()
        scheduler.optimizer.param_groups[0]["lr"] *= 0.1

    return scheduler, call


def calling(scheduler: Any, *args: None) -> tuple[Any, Callable[[], None]]:
    return scheduler, lambda: scheduler.step(*args)


class Wrapper(LRScheduler):
    def __init__(self, optimizer: Any) -> None:
        self.after = LambdaLR(optimizer, lambda step: 1 - step / 200)
        super().__init__(optimizer)

    def step(self, epoch: int | None = None) -> None:
        self.last_epoch += 1
        self.after.step()


class NeedsEpoch(ExponentialLR):
    def step(self, *epoch: None) -> None:  # type: ignore[override]
        assert epoch or self.last_epoch < 0
        super().step()


class WarmCosine(LRScheduler):
    def __init__(self, optimizer: Any, name: str, total: int = EPOCHS * STEPS) -> None:
        self.length = vars(self)[name] = total - 30
        super().__init__(optimizer)

    def get_lr(self) -> list[Any]:
        step = self.last_epoch
        return [(step + 1) / 30 if step < 30 else (1 + math.cos(math.pi * (step - 30) / self.length)) / 2]


@dataclasses.dataclass
class WithoutInit(LRScheduler):
    optimizer: Any
    last_epoch: int = 0

    def step(self, epoch: int | None = None) -> None:
        self.last_epoch += 1


LOOPS: dict[str, Loop] = {
    "restoring": lambda x: restoring(ExponentialLR(x, 0.97)),
    "two schedulers": lambda x: restoring(ExponentialLR(x, 0.97), StepLR(x, 28, 0.5)),
    "a wrapper and a factor": lambda x: scaling(Wrapper(x)),
    "step(None)": lambda x: calling(NeedsEpoch(x, 0.97), None),
    "total_steps without the warm-up": lambda x: calling(WarmCosine(x, "total_steps")),
    "T_max without the warm-up": lambda x: calling(WarmCosine(x, "T_max")),
}


def check(found: dict[int, float], plain: dict[int, float]) -> None:
    assert max(found) >= EPOCHS * STEPS - 12
    compared = [position for position in found if 10 < position <= max(plain)]
    assert [found[x] for x in compared] == pytest.approx([plain[x] for x in compared], rel=1e-5)


@pytest.mark.parametrize("skips_first", [False, True])
@pytest.mark.parametrize("learners", [1, 2])
@pytest.mark.parametrize("name", LOOPS)
def test_a_learner_has_the_plain_rate(name: str, learners: int, skips_first: bool, capsys: Any) -> None:
    check(train(LOOPS[name], learners, skips_first=skips_first), train(LOOPS[name], 0, skips_first=skips_first))
    assert not capsys.readouterr().err


def test_a_factor_counts_once_if_the_rate_is_a_tensor() -> None:
    def loop(optimizer: Any) -> Any:
        return scaling(LambdaLR(optimizer, lambda step: 1 - step / 200))

    check(train(loop, 2, torch.tensor(1.0)), train(loop, 0))


def test_an_own_cosine_for_one_learners_steps_does_not_rise_again(capsys: pytest.CaptureFixture[str]) -> None:
    found = train(lambda optimizer: calling(WarmCosine(optimizer, "total_steps", 85)), 2)
    assert max(found) == 85 and found[85] == 0
    assert "WarmCosine reached its end after 85 steps" in capsys.readouterr().err


def test_a_periodic_cosine_does_not_stop_in_each_period() -> None:
    assert max(train(lambda optimizer: calling(CosineAnnealingLR(optimizer, 10)), 2)) > 0.7 * EPOCHS * STEPS


def test_a_scheduler_that_is_made_from_the_class_of_another_follows_the_run() -> None:
    found = train(lambda optimizer: calling(type(StepLR(optimizer, 5))(optimizer, 7)), 3, late=True)
    assert EPOCHS * STEPS // 3 - 4 <= max(found) <= EPOCHS * STEPS // 3


def test_a_later_scheduler_follows_the_run_although_it_skips_the_init_of_its_base() -> None:
    found = train(lambda optimizer: calling(WithoutInit(optimizer)), 3, late=True)
    assert EPOCHS * STEPS // 3 - 4 <= max(found) <= EPOCHS * STEPS // 3


@pytest.mark.parametrize(("rates", "fits"), [((0.05, 0.5), True), ((math.nan, 1), False), ((1e3, 1), False), ((), False)])
def test_a_late_learner_ignores_an_implausible_plateau_state(rates: tuple[float, ...], fits: bool) -> None:
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD([torch.ones(1)], lr=0.1))
    assert restarts._fits((math.inf, 2, 0, 1, *rates), scheduler) == fits
