"""plesio warns if a learning rate that the script computes is not what it would be without plesio."""

from __future__ import annotations

import contextlib
import json
import math
import re
from collections import deque
from collections.abc import Callable
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from plesio.processes.logs import LOG_VARIABLE
from plesio.training.launch.supervisor import Supervisor
from plesio.training.learner.last_rate import LastRate
from plesio.training.prepared import dealt, schedules, script
from tests.unit.training.test_bookmarks import BATCHES, loader
from tests.unit.training.test_prepared_loader import Dealer, Learner, numbers, trained

Schedule = Callable[[int], float]
SCHEDULES: dict[str, Schedule] = {
    "constant": lambda step: 0.1, "warm-up": lambda step: (step + 1) / 1000, "decay": lambda step: 0.995**step,
    "drops": lambda step: 0.5 ** (step // 60), "to zero": lambda step: max(0.0, 1 - step / 150),
}  # fmt: skip


@pytest.fixture(autouse=True)
def own_log(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner.log"))
    monkeypatch.setattr(schedules, "_following", type(schedules._following)())


def joined(dealer: Dealer, index: int, step: int) -> Learner:
    learner = Learner(dealer, index, base=step)
    learner.script.engine.participant.first = SimpleNamespace(held=index == 0)
    return learner


def take(learner: Learner, step: int, rate: float) -> None:
    learner.script.engine.arrivals.steps = step * learner.script.learners
    learner.optimizer.param_groups[0]["lr"] = rate
    learner.train()


@pytest.mark.parametrize("resumed", [False, True])
@pytest.mark.parametrize("factor", [1.0, 0.5, 2.0])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_late_learner_warns_once_if_its_rate_is_not_the_runs(
    name: str, factor: float, resumed: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    rate, first = SCHEDULES[name], joined(dealer := Dealer(), 0, 0)
    for step in range(90):
        take(first, step, rate(step))
    if resumed:
        dealer.shared.clear()
    late = joined(dealer, int(not resumed), 90)
    for step in range(90, 300):
        if not resumed:
            take(first, step, rate(step))
        take(late, step, factor * rate(step))
    assert capsys.readouterr().err.count("but the run's was") == (factor != 1)


def test_a_late_learner_warns_if_it_misses_a_milestone_long_after_its_restart(capsys: pytest.CaptureFixture[str]) -> None:
    first, late = joined(dealer := Dealer(), 0, 0), joined(dealer, 1, 10)
    for step in range(10, 620):
        take(first, step, 0.1 if step < 550 else 0.01)
        take(late, step, 0.1)
    assert capsys.readouterr().err.count("but the run's was") == 1


@pytest.mark.parametrize("state", [(7.0, 1.0, 0.0, math.inf), ()], ids=["known", "lost"])
def test_a_late_learner_awaits_the_answer_before_it_calls_a_plateau_lost(state: Any, monkeypatch: Any, capsys: Any) -> None:
    late = joined(Dealer(), 1, 6)
    monkeypatch.setattr(lr_scheduler.ReduceLROnPlateau, "step", lr_scheduler.ReduceLROnPlateau.step)
    monkeypatch.setattr(late.script.engine, "share", lambda *_: None)
    late.script.plateaus.install("run")
    scheduler = lr_scheduler.ReduceLROnPlateau(late.optimizer)
    for _ in range(2):
        scheduler.step(9.0)
    for _ in range(3):
        late.train()
    late.script.engine.participant.answers.newest["newest plateau 0"] = state
    late.train()
    assert ("no longer knows" in capsys.readouterr().err, scheduler.best) == ((False, 7.0) if state else (True, math.inf))


def test_a_short_cycle_causes_no_warning(capsys: pytest.CaptureFixture[str]) -> None:
    first, late = joined(dealer := Dealer(), 0, 0), joined(dealer, 1, 90)
    for step in range(90, 700):
        for learner in (late,) if step % 3 else (first, late):
            take(learner, step, 0.05 + abs(step % 20 - 10) / 10)
    assert "but the run's was" not in capsys.readouterr().err


@pytest.mark.parametrize("period", [3, 40, 1000])
def test_a_slow_first_learner_causes_no_warning(period: int, capsys: pytest.CaptureFixture[str]) -> None:
    first, late = joined(dealer := Dealer(), 0, 0), joined(dealer, 1, 90)
    for step in range(600):
        rate = 1.05 - step % 120 / 120
        if step < 90 or not step % period:
            take(first, step, rate)
        if step >= 90:
            take(late, step, rate)
    assert "but the run's was" not in capsys.readouterr().err


def test_a_resume_between_two_epochs_may_change_the_rate(capsys: pytest.CaptureFixture[str]) -> None:
    dealer = Dealer()
    for base, epochs in ((0, 2), (BATCHES, 4)):
        learner = Learner(dealer, 0, loader(), base=base)
        learner.optimizer.param_groups[0]["initial_lr"] = 0.1
        for epoch in range(epochs):
            learner.optimizer.param_groups[0]["lr"] = 0.5**epoch
            list(trained(learner))
        dealer.shared.clear()
    assert "but the run's was" not in capsys.readouterr().err


def final_warnings(learner: Any, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> list[str]:
    """End the script normally, and return the warnings that the summary repeats."""
    learner.script.engine.exit_requested, succeeded = False, Event()
    succeeded.set()
    for module in (dealt, script):
        monkeypatch.setattr(module, "succeeded", succeeded)
    learner.script.at_exit()
    supervisor: Any = SimpleNamespace(learners=[SimpleNamespace(name="a", warnings=capsys.readouterr().err.splitlines())])
    supervisor.launcher = SimpleNamespace(secrets=())
    return Supervisor.lasting_warnings(supervisor)


@pytest.mark.parametrize(("epochs", "warnings"), [(2, 0), (4, 1), (None, 0)])
@pytest.mark.parametrize("by_hand", [True, False])
@pytest.mark.filterwarnings("ignore:Detected call of")  # `Learner.train` calls only the hooks of a step
def test_a_schedule_that_ends_halfway_gets_a_warning(
    epochs: int | None, warnings: int, by_hand: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One of two learners trains all batches of four epochs, so `run.step` reaches the length of two epochs.

    Without `epochs`, the schedule is the Transformer's, which has no end.
    """
    learner = Learner(Dealer(), 0, loader())
    engine: Any = learner.script.engine

    def rate(step: int) -> float:
        return 1 - step / (epochs * BATCHES + 1) if epochs else (step + 9) ** -0.5

    scheduler = None if by_hand else LambdaLR(learner.optimizer, rate)
    for _ in range(4):
        for _ in learner.loaders[0]:
            learner.train()
            engine.arrivals.steps += 1
            if scheduler is None:
                learner.optimizer.param_groups[0]["lr"] = rate(learner.script.step)
            else:
                scheduler.step()
    assert sum("after run.prepare(...), not before" in x for x in final_warnings(learner, monkeypatch, capsys)) == warnings


@pytest.mark.parametrize("form", ["complex", "negative", "raises", "chained"])
@pytest.mark.filterwarnings("ignore:Detected call of")  # `Learner.train` calls only the hooks of a step
def test_a_schedule_keeps_its_last_rate_for_a_few_steps_after_its_end(form: str, capsys: Any) -> None:
    learner, total = Learner(Dealer(), 0, loader()), 40
    engine: Any = learner.script.engine
    factors = {
        "complex": lambda step: (1 - step / total) ** 0.9, "negative": lambda step: 1 - step / total,
        "raises": lambda step: max((1 - step / total) ** 0.9, 0.0),
    }  # fmt: skip
    inner = LambdaLR(learner.optimizer, factors.get(form, factors["complex"]))
    scheduler = lr_scheduler.ChainedScheduler([inner]) if form == "chained" else inner

    def train_until(step: int) -> None:
        while engine.arrivals.steps < 2 * step:
            for _ in learner.loaders[0]:
                learner.train()
                engine.arrivals.steps += 1
                scheduler.step()

    train_until(total + 2)
    assert scheduler.get_last_lr() == [learner.optimizer.param_groups[0]["lr"]] == [0]
    assert "has run past its end" not in (said := capsys.readouterr().err) and "the last rate holds" in said
    with contextlib.suppress(TypeError):
        train_until(2 * total)
    assert "has run past its end" in capsys.readouterr().err and inner.last_epoch > total


def advanced(factor: Schedule, *rates: float) -> list[Any]:
    """Return the rates after 30 steps of a schedule."""
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)], "lr": rate} for rate in rates])
    scheduler, last = LambdaLR(optimizer, factor), LastRate()
    optimizer.step()
    for _ in range(30):
        last.advance(scheduler, LambdaLR.step)
    return scheduler.get_last_lr()


def test_a_rate_that_is_negative_on_purpose_or_by_rounding_does_not_stop_a_schedule() -> None:
    assert advanced(lambda step: abs(step - 20) / 20 - 1e-17, 1.0) == [0.5]
    assert advanced(lambda step: 1 - step / 40, 2.0, -1.0) == [0.5, -0.25]


def test_an_error_in_a_schedule_that_has_not_decayed_is_not_hidden() -> None:
    with pytest.raises(ZeroDivisionError):
        advanced(lambda step: 1.0 if step < 25 else 1 / 0, 1.0)


def test_a_replayed_batch_does_not_lower_a_loaded_rate_again() -> None:
    first = Learner(dealer := Dealer(), 0, loader())
    for _ in range(2):
        list(trained(first))
    dealer.shared.clear()
    late = Learner(dealer, 1, loader(), base=BATCHES)
    late.script.engine.replica.optimizers.loaded.load([late.optimizer], [[{"lr": 0.1}]], [[{"lr": 0.05}]])
    for epoch in range(3):
        for index, _ in enumerate(trained(late)):
            late.optimizer.param_groups[0]["lr"] /= 2 if (epoch, index) == (1, 0) else 1
    assert not late.script.replaying and late.optimizer.param_groups[0]["lr"] == 0.05


def test_an_error_after_a_replayed_epoch_gets_a_hint(tmp_path: Path) -> None:
    list(trained(Learner(dealer := Dealer(), 0, loader())))
    list(trained(late := Learner(dealer, 1, loader(), base=BATCHES)))
    (path := tmp_path / "learner.log.error").write_text('{"type": "ZeroDivisionError"}')
    late.script.at_exit()
    assert "only about one batch" in json.loads(path.read_text())["hint"]


@pytest.mark.parametrize(
    ("make", "warnings"),
    [
        (lambda x: LambdaLR(x, lambda step: min(1, (step + 1) / 6)), 0),
        (lambda x: LambdaLR(x, lambda step: max(0, 1 - step / BATCHES)), 1),
        (lambda x: lr_scheduler.ExponentialLR(x, 0.995), 0),
        (lambda x: lr_scheduler.CosineAnnealingWarmRestarts(x, 2 * BATCHES), 0),
        (lambda x: lr_scheduler.CosineAnnealingLR(x, BATCHES), 1),
        (lambda x: lr_scheduler.CosineAnnealingLR(x, 3 * BATCHES), 0),  # early stopping
    ],
)
@pytest.mark.filterwarnings("ignore:Detected call of")  # `Learner.train` calls only the hooks of a step
def test_only_a_schedule_with_an_end_can_end_halfway(
    make: Any, warnings: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    learner, succeeded = Learner(Dealer(), 0, loader()), Event()
    engine: Any = learner.script.engine
    engine.exit_requested, scheduler = False, make(learner.optimizer)
    of_another_optimizer = LambdaLR(type(learner.optimizer)([learner.model.bias]), lambda _: 1.0)
    for _ in learner.loaders[0]:
        learner.train()
        engine.arrivals.steps += 1
        scheduler.step()
        of_another_optimizer.step()
    del scheduler  # as at the end of a script's function `main`
    succeeded.set()
    for module in (dealt, script):
        monkeypatch.setattr(module, "succeeded", succeeded)
    learner.script.at_exit()
    assert capsys.readouterr().err.count("after run.prepare(...), not before") == warnings


@pytest.mark.parametrize(("batches", "reached"), [(1, ["50%"]), (2, []), (3, ["75%"]), (11, [])])
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_schedule_from_a_rounded_length_gets_a_warning(batches: int, reached: Any, monkeypatch: Any, capsys: Any) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(batches), shuffle=True))
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(learner.optimizer, 4 * len(learner.loaders[0]))
    for _ in range(4):
        for _ in trained(learner):
            scheduler.step()
    assert re.findall(r"(\S+) of the schedule", " ".join(final_warnings(learner, monkeypatch, capsys))) == reached


@pytest.mark.parametrize("source", ["coordinator", "notes"])
@pytest.mark.parametrize("raised", [False, True])
def test_a_late_learner_gets_a_plateau_that_is_stepped_within_epochs(source: str, raised: bool, monkeypatch: Any) -> None:
    dealer, step, rates = Dealer(), lr_scheduler.ReduceLROnPlateau.step, []
    if source == "coordinator":
        monkeypatch.delenv(LOG_VARIABLE)
    for index in range(2):
        monkeypatch.setattr(lr_scheduler.ReduceLROnPlateau, "step", step)
        learner = joined(dealer, index, 6 * index)
        learner.optimizer.param_groups[0]["lr"] = 1.0
        learner.script.plateaus.install("run")
        scheduler = lr_scheduler.ReduceLROnPlateau(learner.optimizer, factor=0.5, patience=0)
        for _ in range(3):
            learner.train()
            if not index:
                scheduler.step(7.0)
        if raised and not index:  # a second stage
            take(learner, 3, 1.0)
        rates.append((learner.optimizer.param_groups[0]["lr"], scheduler.best))
        if source == "notes":
            dealer.shared.clear()
    assert rates[1] == ((1.0, float("inf")) if raised else (0.25, 7.0))


@pytest.mark.parametrize(
    "schedule",
    [lambda x: 1 + math.cos(math.pi * x), lambda x: 1 - x, lambda x: max(0, 1 - x)],
    ids=["cosine", "linear", "stops at 0"],
)
@pytest.mark.parametrize("counts_itself", [True, False])
def test_a_fast_learner_says_that_it_runs_past_the_end_of_a_schedule(
    schedule: Any, counts_itself: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(40), shuffle=True))
    for index, _ in enumerate(learner.loaders[0]):  # it takes the other learner's batches, too
        learner.optimizer.param_groups[0]["lr"] = schedule((index if counts_itself else learner.script.step) / 20)
        learner.script.engine.push_log.unsent.steps += 1
        learner.train()
    assert capsys.readouterr().err.count("the schedule has run past its end") == counts_itself


FASTAI = """
def all_batches(self):
    n_iter = len(self.dl)
    for _ in enumerate(self.dl):
        self.one_batch(self.pct_train)
        self.pct_train += 1 / (n_iter * self.n_epoch)
"""


def test_fastais_schedule_follows_the_epoch_in_a_learner_that_takes_all_batches() -> None:
    learner, positions = Learner(Dealer(), 0, DataLoader(numbers(10), shuffle=True)), []
    learner.script.engine.arrivals.live = 1
    exec(FASTAI, module := dict[str, Any](__name__="fastai.learner"))

    def one_batch(position: float) -> None:
        positions.append(position)
        learner.train()

    for epoch in range(2):
        learn = SimpleNamespace(dl=learner.loaders[0], epoch=epoch, n_epoch=2, pct_train=epoch / 2, one_batch=one_batch)
        module["all_batches"](learn)
    assert positions == pytest.approx([batch / 20 for batch in range(20)])


def test_fastais_warm_up_is_not_skipped_by_a_learner_that_gets_a_later_block_of_batches() -> None:
    learner, positions = Learner(dealer := Dealer(), 0, DataLoader(numbers(40), shuffle=True)), []
    dealer.free[0] = deque(range(8, 16))
    exec(FASTAI, module := dict[str, Any](__name__="fastai.learner"))

    def one_batch(position: float) -> None:
        positions.append(position)
        learner.train()

    module["all_batches"](SimpleNamespace(dl=learner.loaders[0], epoch=0, n_epoch=1, pct_train=0, one_batch=one_batch))
    assert positions == pytest.approx([batch / 20 for batch in range(8)])


@pytest.mark.parametrize("rates", [(1.0, 0.1, 0.2, 0.4, 0.8), (1.0, -0.1)])
def test_a_rate_may_rise_from_epoch_to_epoch_but_never_be_negative(rates: Any, capsys: pytest.CaptureFixture[str]) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(10), shuffle=True))
    for rate in rates:
        learner.optimizer.param_groups[0]["lr"] = rate
        for _ in learner.loaders[0]:
            learner.script.engine.arrivals.steps += 1
            learner.train()
            if rate < 0:
                print(learner.script.step)
    assert ("past its end" in capsys.readouterr().err) == (min(rates) < 0)


@pytest.mark.parametrize("schedule", [lambda i: 1 - i / 39, lambda i: i % 2 / 10], ids=["at the end", "in turns"])
def test_a_fast_learners_rate_may_touch_zero(schedule: Schedule, capsys: pytest.CaptureFixture[str]) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(40), shuffle=True))
    for index, _ in enumerate(learner.loaders[0]):
        learner.optimizer.param_groups[0]["lr"] = schedule(index)
        learner.script.engine.push_log.unsent.steps += 1
        learner.train()
    assert "past its end" not in capsys.readouterr().err


def test_a_short_lag_of_a_changing_rate_causes_no_warning(capsys: pytest.CaptureFixture[str]) -> None:
    first, late = joined(dealer := Dealer(), 0, 0), joined(dealer, 1, 10)
    for step in range(10, 400):
        take(first, step, 0.999**step / (1 if step < 200 else 10))
        take(late, step, 0.999**step / (1 if step < 270 else 10))
    assert "but the run's was" not in capsys.readouterr().err


def test_a_warm_up_reaches_the_end_of_its_epoch_before_another_scheduler_multiplies_the_rate() -> None:
    dealer = Dealer()
    slow, fast = (Learner(dealer, index, DataLoader(range(10))) for index in range(2))
    warm_up = lr_scheduler.LinearLR(slow.optimizer, 0.01, total_iters=10)
    schedules.set_scale(warm_up, 1)
    slow.optimizer.step()
    for _ in slow.loaders[0]:
        slow.train()
        warm_up.step()
        for _ in fast.loaders[0] if not fast.script.own_steps else ():
            fast.train()
        slow.script.engine.arrivals.steps = fast.script.own_steps + slow.script.own_steps
    assert slow.script.own_steps < 5 and slow.optimizer.param_groups[0]["lr"] == pytest.approx(0.1)
