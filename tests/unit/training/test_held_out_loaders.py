"""A prepared loader that a script only reads: its batches have the order and the lengths that they have without plesio."""

from __future__ import annotations

import copy
import pickle
import sys
import time
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, default_collate

from plesio.training.launch.supervisor import Supervisor
from plesio.training.prepared.sampling.lengths import REORDERED, SHORT_LENGTH, WHOLE_SIZE, may_keep
from plesio.training.prepared.split import NOT_HELD_OUT
from tests.unit.training.test_prepared_loader import BATCH, SAMPLES, Learner, learners, numbers, trained, values
from tests.unit.training.test_split_loader import Stream, restored_constructors  # noqa: F401

ALL, WHOLE = list(range(SAMPLES)), (SAMPLES // BATCH, SAMPLES)


def with_held_out(shuffles: bool = True, data: Any = None) -> list[Learner]:
    return learners(lambda: [DataLoader(numbers(), BATCH, shuffle=shuffles), DataLoader(data or numbers(), BATCH)])


def lengths(loader: Any) -> tuple[int, int]:
    return len(loader), len(loader.dataset)


@pytest.mark.parametrize("data", [None, Stream()], ids=["indexed", "stream"])
@pytest.mark.parametrize("within_epoch", [False, True])
def test_a_loop_in_evaluation_mode_gets_the_loaders_order(data: Any, within_epoch: bool, capsys: Any) -> None:
    for learner in with_held_out(data=data):
        epoch = trained(learner)
        if within_epoch:
            next(epoch)
        learner.model.eval()
        assert [values(learner.loaders[1]) for _ in range(2)] == [ALL, ALL]
    assert REORDERED not in capsys.readouterr().err


def test_a_held_out_loader_has_its_whole_length_within_and_after_its_first_loop(capsys: Any) -> None:
    for learner in with_held_out():
        held_out = learner.loaders[1]
        print(len(held_out), f"{len(held_out.dataset)} samples")
        learner.model.eval()
        assert {lengths(held_out) for _ in held_out} == {WHOLE} == {lengths(held_out)}
    assert SHORT_LENGTH not in capsys.readouterr().err


def accuracy(loader: Any) -> tuple[float, float]:
    """Evaluate as PyTorch's tutorial does. A perfect model has (1, 1)."""
    size, batches, found = len(loader.dataset), len(loader), []
    with torch.no_grad():
        for (batch,) in loader:
            found.append(len(batch))
    return sum(found) / size, len(found) / batches


@pytest.mark.parametrize("number", [0, 1], ids=["training data", "held-out data"])
@pytest.mark.parametrize("shuffles", [False, True])
def test_a_function_that_evaluates_gets_the_whole_lengths_before_its_loop(number: int, shuffles: bool, capsys: Any) -> None:
    learner = with_held_out(shuffles)[0]
    assert accuracy(learner.loaders[number]) == (1, 1)
    next(trained(learner))
    assert accuracy(learner.loaders[number]) == (1, 1)
    assert SHORT_LENGTH not in capsys.readouterr().err


def test_after_a_loop_has_read_the_training_data_a_mean_gets_their_whole_length_and_a_schedule_its_share() -> None:
    loader, batches, samples = with_held_out()[0].loaders[0], 0.0, 0
    for (batch,) in loader:
        batches, samples = batches + 1, samples + len(batch)
    batches /= len(loader)
    means = batches, samples / float(len(loader.dataset)), samples / (len(loader) * BATCH)
    steps = len(loader) * 6 // 3
    assert means == (1, 1, 1) and steps == WHOLE[0]


def test_a_function_that_trains_through_a_helper_or_reads_another_loader_gets_a_share() -> None:
    learner = with_held_out()[0]

    def distill(loader: Any, teacher: torch.nn.Module) -> float:
        teacher.eval()
        planned, steps = len(loader), 0
        for _ in loader:
            with torch.no_grad():
                teacher(torch.ones(1))
            learner.train()
            if (steps := steps + 1) == 3:
                break
        return planned

    def report(main: Any, held_out: Any) -> tuple[int, int]:
        with torch.no_grad():
            for _ in held_out:
                pass
        return len(main), len(held_out)

    assert distill(learner.loaders[0], torch.nn.Identity()) == WHOLE[0] // 2
    assert report(*learner.loaders) == (3, WHOLE[0])


def test_a_second_loader_that_will_train_has_its_share_of_the_batches_after_a_validation() -> None:
    learner = with_held_out()[0]
    next(trained(learner))
    learner.model.eval()
    assert lengths(learner.loaders[1]) == (WHOLE[0] // 2, SAMPLES // 2)


def test_a_held_out_loaders_size_may_be_stored_before_the_training(capsys: Any) -> None:
    learner = with_held_out()[0]
    size = len(learner.loaders[1].dataset)
    next(trained(learner))
    with torch.no_grad():
        assert len(values(learner.loaders[1])) == size
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("stores", [False, True])
def test_a_script_is_warned_if_it_stores_the_whole_size_but_trains_on_a_share(stores: bool, capsys: Any) -> None:
    learner = with_held_out()[0]
    second = learner.loaders[1]
    print(len(second.dataset))
    if stores:
        data = second.dataset
        assert len(data) == SAMPLES
    assert len(list(trained(learner, 1))) == len(second.dataset) == SAMPLES // 2
    assert (WHOLE_SIZE in capsys.readouterr().err) == stores


def test_a_script_is_warned_once_if_it_has_read_batches_in_another_order(capsys: Any) -> None:
    learner = with_held_out()[1]
    for _ in range(2):
        assert sorted(found := values(learner.loaders[1])) == ALL != found
    assert capsys.readouterr().err.count(REORDERED) == 1


def test_a_script_is_warned_if_a_length_was_a_share_but_its_loop_had_all_batches(capsys: Any) -> None:
    held_out = with_held_out(shuffles=False)[0].loaders[1]
    batches = len(held_out)
    torch.ones((), requires_grad=True).backward()  # as in a `main` that both trains and evaluates
    assert batches < WHOLE[0]
    with torch.no_grad():
        assert values(held_out) == ALL
    assert SHORT_LENGTH in capsys.readouterr().err
    command: Any = SimpleNamespace(learners=[SimpleNamespace(name="learner-0", warnings=[SHORT_LENGTH])])
    command.launcher = SimpleNamespace(secrets=())
    assert Supervisor.lasting_warnings(command) == [SHORT_LENGTH], "the run's summary repeats it"


def test_a_loader_that_seems_held_out_but_trains_loses_no_batch_and_repeats_only_its_first_one(capsys: Any) -> None:
    both = with_held_out()
    for learner in both:
        learner.model.eval()
    first, second = (sorted(value for learner in both for value in trained(learner, 1)) for _ in range(2))
    assert first == sorted(ALL + ALL[:BATCH] * len(both)) and second == ALL
    assert capsys.readouterr().err.count(NOT_HELD_OUT) == len(both)


def test_an_iterator_of_held_out_data_that_is_kept_during_the_training_causes_no_warning(capsys: Any) -> None:
    learner = with_held_out()[0]
    kept, epoch = iter(learner.loaders[1]), trained(learner)
    for _ in range(3):
        learner.model.eval()
        next(kept)
        learner.model.train()
        list(islice(epoch, BATCH))
    assert NOT_HELD_OUT not in capsys.readouterr().err


def test_a_function_that_evaluates_is_found_with_two_variables_in_its_loops_header() -> None:
    def mean(loader: Any, start: int = 1) -> float:
        batches, total = len(loader), 0
        with torch.no_grad():
            for _ in enumerate(loader, start):  # Python loads both with one instruction
                total += 1
        return total / batches

    assert mean(with_held_out()[0].loaders[1]) == 1


def test_a_comprehension_does_not_hide_the_loop_that_evaluates() -> None:
    learner = with_held_out()[0]
    for _ in learner.loaders[0]:
        learner.model(torch.ones(1, 1)).sum().backward()
        learner.train()
    learner.model.eval()
    loader = learner.loaders[1]
    batches = len(loader)
    sums = {name: 0 for name in ("loss", "accuracy")}
    assert all(x.isfinite().all() for x in learner.model.parameters()) and [y for x in ("ab", "c") for y in x]
    with torch.no_grad():
        for _ in loader:
            sums["loss"] += 1
    assert sums["loss"] == batches


def test_a_length_with_a_default_counts_as_stored() -> None:
    def length() -> bool:
        return may_keep(sys._getframe(1))

    kept = length() or None
    assert kept


def test_the_data_set_of_a_prepared_loader_can_be_pickled_and_copied() -> None:
    data = with_held_out()[0].loaders[0].dataset
    assert len(data) < SAMPLES == len(pickle.loads(pickle.dumps(data)))
    copy.copy(data).changed = True
    assert not hasattr(data, "changed")


def slow_at_first(samples: list[Any]) -> Any:
    time.sleep(0.5 * (int(samples[0][0]) == 0))
    return default_collate(samples)


def test_workers_cannot_overtake_each_other() -> None:
    """Otherwise a batch would count in place of another one, and a fault would lose it."""
    loader = DataLoader(numbers(), BATCH, num_workers=2, in_order=False, collate_fn=slow_at_first)
    (learner,) = learners(lambda: [loader])[:1]
    got = []
    for (batch,) in learner.loaders[0]:
        got += batch.tolist()
        learner.train()
    assert got == ALL
