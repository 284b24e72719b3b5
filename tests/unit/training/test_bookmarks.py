"""A restarted learner whose script loads its own checkpoint continues with the epoch of that checkpoint."""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import ChainedScheduler, StepLR
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler, SubsetRandomSampler

from plesio.processes.logs import LOG_VARIABLE
from plesio.training.learner import loads
from plesio.training.prepared import schedules
from plesio.training.prepared.checkpoints import find_loaded
from plesio.training.prepared.objects import prepare_loaders
from plesio.training.prepared.order import first_batches
from plesio.training.prepared.script import PreparedScript
from tests.unit.training.test_prepared_loader import BATCH, LEARNERS, SAMPLES, Dealer, Engine, Learner, numbers, trained
from tests.unit.training.test_split_loader import at_own_step, with_stream

BATCHES = SAMPLES // BATCH


def loader() -> DataLoader[Any]:
    return DataLoader(numbers(), BATCH, shuffle=True)


def checkpoints(learner: Learner, epochs: int) -> list[dict[str, Any]]:
    """Train, and return the optimizer's state after each epoch."""
    return [copy.deepcopy(learner.optimizer.state_dict()) for _ in range(epochs) if list(trained(learner))]


def restarted(dealer: Dealer, state: dict[str, Any], steps: int, data: DataLoader[Any], early: bool = True) -> Learner:
    """Return a late learner that has loaded `state`. `early`: before `run.prepare`. `steps`: of each learner so far."""
    learner = Learner(dealer, 0, data, base=steps)
    if early:
        learner.optimizer = torch.optim.SGD(learner.model.parameters(), lr=0.1)
        learner.optimizer.load_state_dict(state)
        engine: Any = Engine(dealer, steps)
        loaded = find_loaded([learner.optimizer])
        learner.script = PreparedScript(engine, [learner.model], [learner.optimizer], 0, True, *loaded)
        learner.loaders = prepare_loaders([data], learner.script)
    else:
        learner.model.load_state_dict(learner.model.state_dict())
        learner.optimizer.load_state_dict(state)
    assert "plesio" not in learner.optimizer.param_groups[0]
    return learner


def epochs_of_passes(learner: Learner, dealer: Dealer, passes: int) -> list[set[int]]:
    """Return the run's epochs on which each of the next passes trains."""
    return [one_pass(learner, dealer) for _ in range(passes)]


@pytest.mark.parametrize("early", [True, False], ids=["before prepare", "after prepare"])
@pytest.mark.parametrize("saved", [1, 2, 4])
def test_the_epochs_since_the_checkpoint_are_replayed(saved: int, early: bool) -> None:
    dealer = Dealer()
    states = checkpoints(Learner(dealer, 0, loader()), 4)
    learner = restarted(dealer, states[saved - 1], 2 * BATCHES, loader(), early)
    assert epochs_of_passes(learner, dealer, 6 - saved) == [set()] * (4 - saved) + [{4}, {5}]


def test_a_checkpoint_from_inside_the_loop_continues_with_its_epoch() -> None:
    dealer = Dealer()
    checkpoints(first := Learner(dealer, 0, loader()), 1)
    states = [first.optimizer.state_dict() for _ in trained(first)]
    assert epochs_of_passes(restarted(dealer, states[9], BATCHES, loader()), dealer, 2) == [set(), {2}]


@pytest.mark.parametrize("early", [True, False], ids=["before prepare", "after prepare"])
def test_a_checkpoint_of_an_earlier_run_skips_no_epoch_of_this_one(early: bool) -> None:
    state, dealer = checkpoints(Learner(Dealer(2.0), 0, loader()), 3)[-1], Dealer()
    checkpoints(Learner(dealer, 0, loader()), 2)
    assert epochs_of_passes(restarted(dealer, state, BATCHES, loader(), early), dealer, 3) == [set(), set(), {2}]


def test_a_checkpoint_from_before_the_run_skips_no_epoch_of_it(capsys: pytest.CaptureFixture[str]) -> None:
    dealer, state = Dealer(), torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).state_dict()
    checkpoints(Learner(dealer, 0, loader()), 2)
    assert epochs_of_passes(restarted(dealer, state, BATCHES, loader(), early=False), dealer, 3) == [set(), set(), {2}]
    assert capsys.readouterr().err.count("without the entry 'plesio'") == 1


def test_a_checkpoint_after_a_loop_that_was_left_continues_with_the_epoch_of_the_run() -> None:
    dealer = Dealer()
    next(trained(first := Learner(dealer, 0, loader())))
    state = first.optimizer.state_dict()
    checkpoints(first, 4)
    assert epochs_of_passes(restarted(dealer, state, 2 * BATCHES, loader()), dealer, 2) == [{4}, {5}]


@pytest.mark.parametrize("early", [True, False], ids=["before prepare", "after prepare"])
def test_a_run_that_went_back_to_its_start_deals_up_to_the_checkpoint(early: bool, capsys: Any) -> None:
    state, dealer = checkpoints(Learner(Dealer(), 0, loader()), 2)[-1], Dealer()
    assert epochs_of_passes(restarted(dealer, state, 0, loader(), early), dealer, 2) == [{2}, {3}]  # Dealer skips 0 and 1
    assert capsys.readouterr().err.count("has loaded a later checkpoint") == 1


def one_pass(learner: Learner, dealer: Dealer) -> set[int]:
    dealer.done.clear()
    list(trained(learner))
    return {epoch for epoch, _ in dealer.done}


def with_for(learner: Learner, dealer: Dealer, start: int, stop: int) -> list[set[int]]:
    found = []
    for _phase in (1,):
        for _number in range(start + 1, stop + 1):
            found.append(one_pass(learner, dealer))
    return found


def with_while(learner: Learner, dealer: Dealer, epoch: int, stop: int) -> list[set[int]]:
    found = []
    while epoch < stop:
        found, epoch = [*found, one_pass(learner, dealer)], epoch + 1
    return found


def with_numpy(learner: Learner, dealer: Dealer, start: int, stop: int) -> list[set[int]]:
    return [one_pass(learner, dealer) for _number in np.arange(start, stop)]


def with_enumerate(learner: Learner, dealer: Dealer, start: int, stop: int) -> list[set[int]]:
    return [one_pass(learner, dealer) for _number, _rate in enumerate([0.1] * (stop - start), start)]


def with_index(learner: Learner, dealer: Dealer, start: int, stop: int) -> list[set[int]]:
    return [one_pass(learner, dealer) for _index, epoch in enumerate(range(start, stop))]


@pytest.mark.parametrize(("start", "warnings"), [(2, 1), (4, 0), (0, 0)])  # 0: as with `range(epochs - start)`
def test_a_loop_that_begins_before_its_checkpoint_gets_a_warning(
    start: int, warnings: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    with_for(first := Learner(dealer := Dealer(), 0, loader()), dealer, 0, 4)
    with_for(restarted(dealer, first.optimizer.state_dict(), 2 * BATCHES, loader()), dealer, start, 6)
    assert capsys.readouterr().err.count("more epochs than planned") == warnings


@pytest.mark.parametrize("loop", [with_for, with_while, with_numpy, with_enumerate, with_index])
@pytest.mark.parametrize("start", [0, 2, 4])
def test_a_script_that_skips_epochs_without_its_optimizer_trains_all_others(
    loop: Any, start: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    loop(Learner(dealer := Dealer(), 0, loader()), dealer, 0, 4)
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-1.log"))
    assert loop(Learner(dealer, 1, loader(), base=2 * BATCHES), dealer, start, 6) == [set()] * (4 - start) + [{4}, {5}]
    assert loop(Learner(dealer, 0, loader(), base=3 * BATCHES), dealer, start, 7) == [set()] * (6 - start) + [{6}]


def test_a_script_that_skips_epochs_without_its_optimizer_continues_its_stream(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    with_for(with_stream(Dealer()), Dealer(), 0, 3)
    with_for(late := at_own_step(47), Dealer(), 2, 4)
    assert late.script.position.steps == 4 * SAMPLES // LEARNERS


@pytest.mark.parametrize("case", ["new machine", "same machine", "older file", "no epoch"])
def test_a_late_learner_warns_if_it_cannot_tell_where_its_script_continues(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torch, "load", torch.load)
    monkeypatch.setattr(loads, "_written_unix_s", {})
    loads.watch()
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    with_for(Learner(dealer := Dealer(), 0, loader()), dealer, 0, 4)
    torch.save({"meta": {"epochs" if case == "no epoch" else "last_epoch": 2}}, path := tmp_path / "last.pt")
    if case == "older file":
        os.utime(path, (0, 0))
    if case != "same machine":
        monkeypatch.delenv(LOG_VARIABLE)
    with path.open("rb") as file:
        (start,) = torch.load(file)["meta"].values()
    with_for(Learner(dealer, 1, loader(), base=2 * BATCHES), dealer, start, 6)
    assert capsys.readouterr().err.count(f"has read {path}") == (case == "new machine")


def in_two_lines(learner: Learner, dealer: Dealer, ranges: dict[str, tuple[int, int]]) -> list[set[int]]:
    first = with_for(learner, dealer, *ranges["first"])
    return first + with_for(learner, dealer, *ranges["second"])


def in_a_loop(learner: Learner, dealer: Dealer, ranges: dict[str, tuple[int, int]]) -> list[set[int]]:
    found = []
    for phase in ranges:
        found += with_for(learner, dealer, *ranges[phase])
    return found


@pytest.mark.parametrize("phases", [in_two_lines, in_a_loop])
def test_two_phases_with_the_same_loop_are_told_apart(phases: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dealer, found = Dealer(), []
    for ranges, index in (({"first": (0, 3), "second": (0, 2)}, 0), ({"first": (3, 3), "second": (1, 4)}, 1)):
        (logs := tmp_path / f"joined-pool-{index}/logs").mkdir(parents=True)  # as on a pool
        monkeypatch.setenv(LOG_VARIABLE, str(logs / "learner.log"))
        found = phases(Learner(dealer, index, loader(), base=index * 5 * BATCHES // 2), dealer, ranges)
    assert found == [set(), {5}, {6}]


def position_after_steps(learner: Learner, scheduler: Any, steps: int = 3) -> int:
    """Take some steps as the only learner that trains. Return by how much the schedule is ahead of the run."""
    for _ in range(steps):
        schedules.catch_up()
        learner.train()
        learner.optimizer.step()  # otherwise torch warns
        scheduler.step()
    return int(getattr(scheduler, "_schedulers", [scheduler])[0].last_epoch - learner.script.steps // LEARNERS)


def new_scheduler(learner: Learner, **options: int) -> Any:
    learner.optimizer.param_groups[0].setdefault("initial_lr", 0.1)
    with pytest.MonkeyPatch.context() as patch:  # the scripts of earlier tests must not adopt it
        patch.setattr(schedules, "_follow", lambda *_: None)
        scheduler = StepLR(learner.optimizer, 1000, **options)
        scheduler = scheduler if options else ChainedScheduler([scheduler])
    schedules._follow(scheduler, learner.script, LEARNERS)
    return scheduler


@pytest.mark.filterwarnings("ignore:Detected call of")  # torch warns of the loop
@pytest.mark.parametrize("how", ["last_epoch", "a loop"])
@pytest.mark.parametrize("of_run", [True, False], ids=["of this run", "of an earlier run"])
def test_a_schedule_that_the_script_moves_to_its_checkpoint_counts_no_step_twice(how: str, of_run: bool) -> None:
    state = checkpoints(Learner(Dealer(1.0 if of_run else 2.0), 0, loader()), 1)[0]
    learner = restarted(Dealer(), state, 50, loader())
    scheduler = new_scheduler(learner, last_epoch=29) if how == "last_epoch" else new_scheduler(learner)
    for _ in range(30 if how == "a loop" else 0):
        scheduler.step()
    assert position_after_steps(learner, scheduler) == (0 if of_run else 30)


@pytest.mark.parametrize("of_run", [True, False], ids=["saved in this run", "saved before"])
def test_a_schedule_that_began_before_the_run_keeps_its_lead_after_a_restart(of_run: bool) -> None:
    first = Learner(Dealer(), 0, loader())
    scheduler = new_scheduler(first, last_epoch=29)
    states = copy.deepcopy((first.optimizer.state_dict(), scheduler.state_dict()))
    position_after_steps(first, scheduler)
    states = (first.optimizer.state_dict(), scheduler.state_dict()) if of_run else states
    learner = restarted(Dealer(), states[0], 50, loader(), early=False)
    (scheduler := new_scheduler(learner, last_epoch=-1)).load_state_dict(states[1])
    assert position_after_steps(learner, scheduler) == 30


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter(numbers())  # type: ignore[call-overload, no-any-return]


@pytest.mark.parametrize("early", [True, False], ids=["before prepare", "after prepare"])
def test_a_stream_skips_only_the_batches_since_the_checkpoint(early: bool) -> None:
    dealer, share = Dealer(), BATCHES // 2
    states = checkpoints(Learner(dealer, 0, DataLoader(Stream(), BATCH)), 3)
    learner = restarted(dealer, states[1], 3 * share, DataLoader(Stream(), BATCH), early)
    assert [len(list(trained(learner))) // BATCH for _ in range(2)] == [1, share]


@pytest.mark.parametrize(("case", "rate"), [("guarded", 0.025), ("edited rate", 0.3), ("edited schedule", 0.1 / 9)])
def test_a_resumed_script_gets_the_rate_that_it_had_set_by_hand_unless_it_was_edited(
    case: str, rate: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    first = Learner(dealer := Dealer(), 0, loader())
    assert first.script.engine.participant.first.held
    for _ in range(2):
        list(trained(first))
        first.optimizer.param_groups[0]["lr"] /= 2
    next(trained(first))
    dealer.shared.clear()  # a resumed run has a new coordinator
    late = Learner(dealer, 0, base=BATCHES)
    group = late.optimizer.param_groups[0]
    group["lr"] = 0.3 if case == "edited rate" else 0.1
    late.loaders = prepare_loaders([loader()], late.script)
    while list(trained(late)) and late.script.replaying:
        group["lr"] /= 3 if case == "edited schedule" else 1
    assert group["lr"] == pytest.approx(rate)
    assert ("but the run had 0.025" in capsys.readouterr().err) == (case == "edited schedule")


def test_batches_that_a_roll_back_has_lost_get_their_earlier_rates(capsys: pytest.CaptureFixture[str]) -> None:
    learner = Learner(Dealer(), 0, loader())
    group, optimizers = learner.optimizer.param_groups[0], learner.script.engine.replica.optimizers
    for rate in (0.1, 0.2, 0.3):
        group["lr"] = rate
        list(trained(learner))
    group["lr"] = 0.4
    learner.script.engine.participant.units.put_back([(1, 0), (1, BATCHES - 1), (2, 0)])
    used = []
    for _ in learner.loaders[0]:
        used.append(next((rate for _, rate in optimizers.rates_of_step), group["lr"]))
        learner.train()
    assert used == [0.2, 0.2, 0.3, *[0.4] * BATCHES]
    assert capsys.readouterr().err.count("has gone back to a snapshot") == 1


@pytest.mark.parametrize("first_has_begun", [False, True])
def test_a_look_at_a_batch_before_a_fixed_decay_changes_no_rate(first_has_begun: bool) -> None:
    def epochs(learner: Learner) -> None:
        for epoch in range(2):
            list(trained(learner))
            next(iter(learner.loaders[0]))
            learner.optimizer.param_groups[0]["lr"] *= 0.1 if epoch == 1 else 1

    epochs(first := Learner(dealer := Dealer(), 0, loader()))
    if first_has_begun:
        next(trained(first))
    late = Learner(dealer, 1, loader(), base=BATCHES)
    late.script.engine.participant.first = SimpleNamespace(held=False)
    epochs(late)
    assert list(trained(late)) and not late.script.replaying
    assert late.optimizer.param_groups[0]["lr"] == pytest.approx(0.01)


def test_a_script_whose_checkpoint_has_another_rate_gets_the_runs_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Learner(dealer := Dealer(), 0, loader())
    for _ in range(2):
        list(trained(first))
        first.optimizer.param_groups[0]["lr"] /= 2
    next(trained(first))
    late = Learner(dealer, 1, base=BATCHES)
    late.optimizer.param_groups[0]["lr"] = 0.05
    monkeypatch.setattr(PreparedScript, "resumed", property(lambda script: script is late.script))
    late.loaders = prepare_loaders([loader()], late.script)
    while list(trained(late)) and late.script.replaying:
        pass
    assert late.optimizer.param_groups[0]["lr"] == 0.025


@pytest.mark.parametrize("before", [0, np.float32(0.5)])
def test_each_group_gets_its_own_earlier_rate(before: Any) -> None:
    learner = Learner(Dealer(), 0, loader())
    learner.optimizer.add_param_group({"params": [torch.zeros(1)], "lr": 0.25})
    groups, optimizers = learner.optimizer.param_groups, learner.script.engine.replica.optimizers
    groups[0]["lr"] = before
    list(trained(learner))
    groups[0]["lr"] = 0.001
    learner.script.engine.participant.units.put_back([(0, 0)])
    next(iter(learner.loaders[0]))
    assert [(id(x), rate) for x, rate in optimizers.rates_of_step] == [(id(groups[0]), before), (id(groups[1]), 0.25)]


def test_an_optimizer_gets_no_earlier_rate_of_another_one() -> None:
    learner = Learner(Dealer(), 0, loader())
    list(trained(learner))
    learner.script.optimizers.append(torch.optim.Adam(learner.model.parameters(), lr=1e-4))
    learner.script.engine.participant.units.put_back([(0, 0)])
    next(iter(learner.loaders[0]))
    [(group, rate)] = learner.script.engine.replica.optimizers.rates_of_step
    assert group is learner.optimizer.param_groups[0] and rate == 0.1


def test_a_late_learner_gets_the_rate_of_a_group_that_the_script_has_added() -> None:
    first = Learner(dealer := Dealer(), 0, loader())
    first.optimizer.add_param_group({"params": [torch.zeros(1)], "lr": 0.5})
    list(trained(first))
    first.optimizer.param_groups[1]["lr"] /= 4
    next(trained(first))
    late = Learner(dealer, 1, loader(), base=BATCHES)
    late.optimizer.add_param_group({"params": [torch.zeros(1)], "lr": 0.5})
    while list(trained(late)) and late.script.replaying:
        pass
    assert [group["lr"] for group in late.optimizer.param_groups] == [0.1, 0.125]


@pytest.mark.parametrize(("case", "rate"), [("fixed", 0.025), ("guarded", 0.025), ("by step", 0.05), ("no record", 0.05)])
def test_a_replay_does_not_lower_a_rate_again_that_was_loaded_with_the_runs_state(case: str, rate: float) -> None:
    """The loaded rate is that of the second epoch, and the run is in its third."""
    first = Learner(dealer := Dealer(), 0, loader())
    for _ in range(2):
        list(trained(first))
        first.optimizer.param_groups[0]["lr"] /= 2
    next(trained(first))
    if case in ("by step", "no record"):
        dealer.shared.clear()
    late = Learner(dealer, 1, base=BATCHES)
    late.script.engine.replica.optimizers.loaded.load([late.optimizer], [[{"lr": 0.1}]], [[{"lr": 0.05}]])
    late.loaders, group = prepare_loaders([loader()], late.script), late.optimizer.param_groups[0]
    for _ in range(3):
        for _ in trained(late):
            assert case != "by step" or group["lr"] == 0.05
        group["lr"] /= 2 if case == "fixed" and late.script.replaying else 1
    assert not late.script.replaying and group["lr"] == rate


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_break_that_may_exclude_samples_gets_a_warning(shuffle: bool, capsys: pytest.CaptureFixture[str]) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), 1, shuffle=shuffle))
    for _ in range(3):
        for index, _ in enumerate(learner.loaders[0]):
            learner.train()
            if index == SAMPLES // 5:
                break
    assert capsys.readouterr().err.count("also trained on the later batches") == (not shuffle)


def test_a_script_without_a_loader_keeps_the_loaded_rate() -> None:
    late = Learner(Dealer(), 1, base=BATCHES)
    late.script.loads = False
    (loaded := late.script.engine.replica.optimizers.loaded).hide_rates(False)
    loaded.load([late.optimizer], [[{"lr": 0.1}]], [[{"lr": 0.05}]])
    prepare_loaders([], late.script)
    assert late.optimizer.param_groups[0]["lr"] == 0.05


def test_only_a_loader_that_is_in_order_is_cut_to_its_first_batches() -> None:
    ordered, chosen = (BatchSampler(x, 2, False) for x in (SequentialSampler(range(8)), SubsetRandomSampler(range(4, 12))))
    for given in (DataLoader(numbers(), 2), DataLoader(numbers(), batch_sampler=ordered)):
        assert [batch.tolist() for (batch,) in first_batches(given, 2)] == [[0, 1], [2, 3]]
    assert first_batches(given := DataLoader(numbers(), batch_sampler=chosen), 2) is given


def test_a_kept_iterator_does_not_hide_where_a_script_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    with_for(Learner(dealer := Dealer(), 0, loader()), dealer, 0, 4)
    kept = iter((late := Learner(dealer, 0, loader(), base=2 * BATCHES)).loaders[0])
    next(kept)
    assert with_for(late, dealer, 2, 6) == [set(), set(), {4}, {5}]


def test_a_replay_does_not_lower_a_rate_again_that_is_a_tensor() -> None:
    late = Learner(Dealer(), 1, base=BATCHES)
    (group := late.optimizer.param_groups[0])["lr"] = torch.tensor(0.5)
    (loaded := late.script.engine.replica.optimizers.loaded).load([late.optimizer], [[{"lr": 0.5}]], [[{"lr": 0.25}]])
    loaded.hide_rates(True)
    group["lr"] *= 0.5
    loaded.hide_rates(False)
    assert group["lr"].item() == 0.25
