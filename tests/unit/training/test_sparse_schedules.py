"""A scheduler that the script steps only now and then, as with `if run.step % 200 == 0`, follows the run, too."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from plesio.training.prepared import schedules
from plesio.training.prepared.step_numbers import next_number


class Script:
    """One of two learners in a loop without a loader. It joins when `run.step` is `joined`, and ignores its first step."""

    learners, loads, between_passes, passed = 2, False, False, 0
    resumption = SimpleNamespace(is_after_epoch=False, epochs_begun=0)

    def __init__(self, joined: int, follows_steps: bool, scale: int = 2) -> None:
        self.stepped_schedules: dict[type, object] = {}
        self.optimizers = [torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=1.0)]
        self.late = self.replaying = joined > 0
        self.own_steps, self.steps, self.step, self.follows_steps = 0, 2 * joined, joined, follows_steps
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizers[0], 0.5)
        schedules._follow(self.scheduler, self, scale)  # type: ignore[arg-type]

    @property
    def moment(self) -> schedules.Moment:
        return schedules.Moment(self.steps, self.own_steps)

    def train(self, until: int, others_speed: float = 1.0) -> Iterator[None]:
        begin = self.steps
        while self.step < until:
            schedules.catch_up()
            self.optimizers[0].step()
            self.own_steps, self.replaying, self.late = self.own_steps + 1, self.late, False
            self.steps = begin + int(self.own_steps * (1 + others_speed))
            self.step = next_number(self.step, self.steps // 2)
            yield


@pytest.fixture(autouse=True)
def no_other_schedulers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "_following", type(schedules._following)())


def rates(script: Script, until: int, others_speed: float = 1.0) -> dict[int, float]:
    found = {}
    for _ in script.train(until, others_speed):
        if script.step % 200 == 0:
            script.scheduler.step()
            found[script.step] = script.optimizers[0].param_groups[0]["lr"]
    return found


@pytest.mark.parametrize("others_speed", [0.3, 0.99, 1.0, 1.5])
def test_each_call_is_one_step_whatever_the_speeds(others_speed: float, capsys: pytest.CaptureFixture[str]) -> None:
    assert rates(Script(0, True), 800, others_speed) == {200: 0.5, 400: 0.25, 600: 0.125, 800: 0.0625}
    assert not capsys.readouterr().err


@pytest.mark.parametrize("joined", [420, 582, 598, 599])
def test_a_restarted_learner_warns_and_finds_the_position(joined: int, capsys: pytest.CaptureFixture[str]) -> None:
    found = rates(Script(joined, True), 1200)
    assert (found[1000], found[1200]) == (0.5**5, 0.5**6)
    assert capsys.readouterr().err.count("does not call `step()` of its ExponentialLR in every step") == 1


def test_a_restarted_learner_that_counts_its_own_steps_finds_the_position(capsys: pytest.CaptureFixture[str]) -> None:
    script = Script(100, False)
    for i, _ in enumerate(script.train(150)):
        if i % 5 == 1:
            script.scheduler.step()
    assert abs(script.scheduler.last_epoch - 30) <= 1
    assert not capsys.readouterr().err, "so few steps with a wrong rate are not worth a warning"


@pytest.mark.parametrize(
    ("scale", "others_speed", "warnings"),
    [(1, 1.0, 1), (2, 3.0, 1), (2, 1.0, 0)],
    ids=["made before prepare", "a slow learner", "equal learners"],
)
def test_a_learner_warns_if_its_own_counter_makes_it_skip_steps_of_the_schedule(
    scale: int, others_speed: float, warnings: int, capsys: pytest.CaptureFixture[str]
) -> None:
    script = Script(0, False, scale)
    for i, _ in enumerate(script.train(600, others_speed), 1):
        if i % 50 == 0:
            script.scheduler.step()
    assert capsys.readouterr().err.count("of its ExponentialLR only every 50 steps") == warnings


@pytest.mark.parametrize("later_rate", [None, 0.2])
@pytest.mark.parametrize("head_start", [0, 15])
def test_a_warm_up_that_the_script_no_longer_calls_stays_at_its_end(later_rate: float | None, head_start: int) -> None:
    """An epoch has 20 batches. The learner gets 10 of the first, and then only 2 of each, after another one's head start."""
    script: Any = Script(0, False, scale=1)
    script.loads, script.passes, script.own_batches, script.activity = True, 1, 0, 0
    script.resumption = SimpleNamespace(is_after_epoch=False, epoch=0, epochs_begun=0)
    [group], found = script.optimizers[0].param_groups, []
    warm_up = torch.optim.lr_scheduler.LambdaLR(script.optimizers[0], lambda step: step / 20)
    schedules._follow(warm_up, script, 1)
    for epoch, batches in enumerate((10, 2, 2, 2)):
        script.passed = 20 * epoch
        script.steps = script.passed + head_start * (epoch > 0)
        for _ in range(batches):
            script.own_batches += 1
            schedules.catch_up()
            found.append(group["lr"])
            script.optimizers[0].step()
            script.own_steps += 1
            script.steps = min(script.steps + 2, script.passed + 19)  # the other learner takes the epoch's last step
            if epoch == 0:
                warm_up.step()
        group["lr"] = later_rate or group["lr"]
    assert found[10:] == [later_rate or 1.0] * 6


def warmed_up(make: Any, others_speed: float, after: Any = None, jump: int = 0) -> float:
    """Return the last rate of a script that calls its warm-up 50 times. The run then jumps ahead by `jump` steps."""
    script: Any = Script(0, False)
    script.activity, script.passes = 1, 0
    [group], warm_up = script.optimizers[0].param_groups, make(script.optimizers[0])
    schedules._follow(warm_up, script, 2)
    for i in range(100):
        schedules.catch_up()
        script.optimizers[0].step()
        script.own_steps, script.steps = i + 1, int((i + 1) * (1 + others_speed)) + jump * (i >= 50)
        if i < 50:
            warm_up.step()
        elif i == 50 and after is not None:
            group["lr"] = after
    return float(group["lr"])


@pytest.mark.parametrize("after", [None, 0.2])
def test_a_warm_up_that_ends_within_an_epoch_leaves_the_later_rate(after: float | None) -> None:
    rate = warmed_up(lambda x: torch.optim.lr_scheduler.LambdaLR(x, lambda step: step / 50), 1.0, after, jump=10)
    assert rate == (after or 1.0)


@pytest.mark.parametrize(("others_speed", "warns"), [(0.5, True), (1.0, False), (2.0, False)])
def test_a_fast_learner_warns_if_its_counter_ends_the_warm_up_early(
    others_speed: float, warns: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    rate = warmed_up(lambda x: torch.optim.lr_scheduler.LinearLR(x, 0.01, total_iters=50), others_speed)
    assert (rate < 0.99) == warns and capsys.readouterr().err.count("of its LinearLR after 50 calls") == warns


@pytest.mark.parametrize(
    ("setting", "warns"),
    [({"t_total": 90}, True), ({"schedule": SimpleNamespace(t_total=90)}, True), ({"t_total": -1}, False), ({}, False)],
)
def test_a_schedule_inside_the_optimizer_gets_a_warning(
    setting: dict[str, Any], warns: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedules, "call_for_new", lambda *_: None)
    script: Any = Script(0, False)
    script.optimizers[0].param_groups[0].update(setting)
    schedules.follow(script, 1)
    assert ("SGD seems to compute its learning rate from its own steps" in capsys.readouterr().err) == warns


def scaled_rates(make: Any, factor: float = 0.1, call: Any = None) -> list[float]:
    """Return the rates of a script that multiplies them after each call. The run's steps jump, at changing moments."""
    script: Any = Script(0, False)
    script.resumption = SimpleNamespace(is_after_epoch=False, epoch=0, epochs_begun=0)
    script.passes, script.own_batches, script.activity = 1, 0, 0
    schedules._following.clear()
    [optimizer], found = script.optimizers, []
    schedules._follow(scheduler := make(optimizer), script, 2)
    optimizer.param_groups[0]["lr"] *= factor
    for step in range(1, 41):
        schedules.catch_up()
        found.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        script.own_steps = script.own_batches = step
        script.steps = 2 * step if step % 5 == 0 else script.steps
        call(scheduler, optimizer.param_groups[0]) if call else scheduler.step()
        optimizer.param_groups[0]["lr"] *= factor
        script.steps = 2 * step if step % 7 == 0 else script.steps
    return found


def falling(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 400)


def in_sequence(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.SequentialLR(optimizer, [falling(optimizer), falling(optimizer)], [15])


@pytest.mark.parametrize("make", [falling, in_sequence])
def test_a_factor_that_the_script_applies_after_each_call_counts_once_in_each_step(make: Any) -> None:
    assert all(0.0899 <= rate <= 0.1001 for rate in scaled_rates(make))


def test_a_scheduler_that_continues_from_the_present_rate_keeps_each_factor_of_the_script() -> None:
    found = scaled_rates(lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 100))
    assert found == pytest.approx([0.1**step for step in range(1, 41)], rel=1e-9, abs=0)


class ScalesItself(torch.optim.lr_scheduler.LambdaLR):
    def step(self, epoch: int | None = None) -> None:
        super().step()
        self.optimizer.param_groups[0]["lr"] *= 0.01


def test_a_rate_that_a_scheduler_has_scaled_in_its_own_step_stays() -> None:
    assert scaled_rates(lambda optimizer: ScalesItself(optimizer, lambda _: 1.0), 1.0) == [0.01] * 40


class WithoutFormula(torch.optim.lr_scheduler.LRScheduler):
    def step(self, epoch: int | None = None) -> None:
        self.last_epoch += 1
        self.optimizer.param_groups[0]["lr"] = 1 - self.last_epoch / 100


def test_a_factor_counts_once_if_the_scheduler_writes_the_rate_in_its_own_step() -> None:
    found = scaled_rates(WithoutFormula)[10:]  # plesio learns this from the first two calls that take a step
    assert found == sorted(found, reverse=True) and found[0] <= 0.1 and found[-1] > 0.05


@pytest.mark.parametrize("rate", [0, 0.0, 0.3])
def test_a_rate_that_the_script_assigns_after_each_call_stays(rate: float) -> None:
    def call(scheduler: Any, group: dict[str, Any]) -> None:
        scheduler.step()
        group["lr"] = rate

    found = scaled_rates(lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda x: 1 - x / 50), 1, call)
    assert found[1:] == [rate] * 39


@pytest.mark.parametrize("damped", [0, 12])
def test_a_schedule_loses_no_steps_if_the_script_restores_the_rate_before_each_call(damped: int) -> None:
    saved = [(0, 1.0)]

    def call(scheduler: Any, group: dict[str, Any]) -> None:  # as `dampening` of pytorch_warmup does
        group["lr"] = saved[-1][1]
        scheduler.step()
        saved.append((scheduler.last_epoch, group["lr"]))
        group["lr"] *= 0.5 if len(saved) < damped else 1

    scaled_rates(lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), 1, call)
    assert saved[-1][0] == 40 and [rate for _, rate in saved] == pytest.approx([0.9**step for step, _ in saved])


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("calls_first", [False, True])
def test_a_rate_that_the_script_assigns_between_epochs_is_not_taken_for_a_restored_one(calls_first: bool) -> None:
    class WithLoader(Script):
        moment = property(lambda self: schedules.Moment(self.steps, self.own_steps, self.steps))

    script: Any = WithLoader(0, False)
    script.resumption = SimpleNamespace(is_after_epoch=False, epoch=0, epochs_begun=0)
    script.between_passes, script.stepped_schedules = False, {}
    schedules._following.clear()
    [optimizer] = script.optimizers
    schedules._follow(scheduler := torch.optim.lr_scheduler.StepLR(optimizer, 10, 0.5), script, 1)
    for step in range(1, 7):
        if calls_first:
            scheduler.step()
            script.steps = 12 if step == 4 else script.steps
        schedules.catch_up()
        optimizer.step()
        script.own_steps = script.own_batches = step
        script.steps = max(step, script.steps)
        if not calls_first:
            scheduler.step()
        if step == 4:  # the others have passed the milestone
            script.steps = 12
            schedules.catch_up(ends_epoch=True)
            assert optimizer.param_groups[0]["lr"] == 0.5
            optimizer.param_groups[0]["lr"] = 1.0
    assert optimizer.param_groups[0]["lr"] == 1.0
