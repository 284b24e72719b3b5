"""Scripts that count batches themselves, or keep state that a restart loses: they are right, or they are told why not."""

from __future__ import annotations

import copy
import random
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from plesio.training.prepared.schedules import Following
from plesio.training.prepared.script import PreparedScript
from tests.unit.training.test_prepared_loader import BATCH, Dealer, Engine, Learner, learners, numbers, trained


def loader_of(batches: int) -> DataLoader[Any]:
    return DataLoader(numbers(batches * BATCH), BATCH, shuffle=True)


def test_len_is_the_same_before_each_loop_and_counts_the_batches_after_it() -> None:
    learner = learners(lambda: [loader_of(10)])[0]  # the other learner trains nothing
    loader, before, after = learner.loaders[0], [], []

    def train_one_epoch() -> None:
        before.append(len(loader))
        for _ in loader:
            learner.train()
        after.append(len(loader))

    for _ in range(3):
        before.append(len(loader))
        train_one_epoch()
        after.append(len(loader))
    assert (before, after) == ([5] * 6, [10] * 6)


def test_len_counts_the_batches_where_a_script_catches_the_end_of_an_epoch() -> None:
    learner = learners(lambda: [loader_of(10)])[0]
    loader, lengths = learner.loaders[0], []
    batches = iter(loader)
    for _ in range(25):
        if next(batches, None) is None:
            lengths.append(len(loader))
            batches = iter(loader)
            next(batches)
        learner.train()
    assert lengths == [10, 10]


@pytest.mark.parametrize("finished", [0, 2])
def test_a_replay_says_where_it_begins_and_ends(finished: int, capsys: pytest.CaptureFixture[str]) -> None:
    dealer = Dealer()
    first = Learner(dealer, 0, loader_of(10))
    for _ in range(finished):
        list(trained(first))
    late, said = Learner(dealer, 1, loader_of(10), base=3), []
    for _ in range(4):
        list(trained(late))
        text = capsys.readouterr().err
        said.append([words for words in ("replays them", "other variables begin anew", "replay is over") if words in text])
    assert said == ([["replays them", "other variables begin anew"], [], ["replay is over"], []] if finished else [[]] * 4)


@pytest.mark.parametrize(
    ("base", "made", "changes", "warnings"),
    [(3, "before", 8, 1), (0, "before", 8, 0), (3, "after", 8, 0), (3, "before", 0, 0), (3, "before", 3, 0)],
)
def test_an_ema_copy_that_a_restart_has_reset_is_found(
    base: int, made: str, changes: int, warnings: int, capsys: pytest.CaptureFixture[str]
) -> None:
    model = torch.nn.Linear(2, 3)
    optimizer, ema = torch.optim.SGD(model.parameters(), lr=0.1), copy.deepcopy(model)
    script = PreparedScript(Engine(Dealer(), base), [model], [optimizer], 0, False)  # type: ignore[arg-type]
    ema = ema if made == "before" else copy.deepcopy(model)
    for step in range(8):
        script._after_step(optimizer, None)
        if step < changes - 1:
            ema.bias.data.add_(1)
    assert capsys.readouterr().err.count("a copy of its Linear in each step") == warnings


def test_a_fast_learner_does_not_restart_its_cosine_before_the_epoch_ends() -> None:
    learner = Learner(Dealer(), 0, loader_of(12))  # it gets the batches of the other learners, too
    scheduler = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(learner.optimizer, T_0=2)
    rates, share = [], len(learner.loaders[0])
    for epoch in range(2):
        for i, _ in enumerate(learner.loaders[0]):
            learner.train()
            scheduler.step(epoch + i / share)
            rates.append(scheduler.get_last_lr()[0])
    assert len(rates) > 2 * share and rates == sorted(rates, reverse=True) and rates[-1] < 0.2 * rates[0]


def test_the_samples_of_a_batch_count_also_if_their_indices_are_a_tensor() -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), batch_sampler=torch.arange(6).split(3)))  # type: ignore[arg-type]
    next(iter(learner.loaders[0]))
    assert learner.script.samples == 3


@pytest.mark.parametrize("seed", range(12))
def test_a_restarted_learner_counts_each_step_and_loses_no_batch_if_its_tasks_take_turns(seed: int) -> None:
    """A schedule compares `own_steps` with the calls of its `step`. With 1 of 3 steps counted, a schedule ran to its end."""

    def epoch(learner: Learner) -> int:
        iterators, steps = [iter(loader) for loader in learner.loaders], 0
        tasks = [task for task, loader in enumerate(learner.loaders) for _ in range(len(loader))]
        for task in chance.sample(tasks, len(tasks)):
            if next(iterators[task], None) is not None:
                trained_tasks.extend([] if learner.script.ignores_steps else [task])
                learner.train()
                steps += 1
        return steps

    chance, dealer, trained_tasks = random.Random(seed), Dealer(), list[int]()
    first = Learner(dealer, 0, *map(loader_of, (20, 10, 4)))
    done = sum(epoch(first) for _ in range(4))
    late = Learner(dealer, 1, *map(loader_of, (20, 10, 4)), base=done // 2)
    assert sum(epoch(late) for _ in range(4)) == late.script.own_steps
    assert len(dealer.done) == trained_tasks.count(0), "a batch whose step was ignored must not count as trained"


def test_a_restarted_learners_schedule_does_not_run_ahead_if_each_iteration_steps_it_three_times() -> None:
    dealer = Dealer()
    first = Learner(dealer, 0, *map(loader_of, (20, 20, 20)))
    for _ in range(3):
        for batches in zip(*first.loaders, strict=False):
            for _ in batches:
                first.train()
    late = Learner(dealer, 1, *map(loader_of, (20, 20, 20)), base=28)
    schedule = Following(late.script, late.script.learners)
    for _ in range(4):
        for batches in zip(*late.loaders, strict=False):
            for _ in batches:
                late.train()
                schedule.called()
                assert schedule.done <= 3 * (late.script.steps // 2 + 1)
    assert schedule.done >= 3 * 27
