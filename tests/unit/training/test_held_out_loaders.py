"""A prepared loader that a script only reads: its batches have the order and the lengths that they have without plesio."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from plesio.training.prepared.loader import REORDERED, SHORT_LENGTH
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


def test_a_held_out_loader_has_its_whole_length_before_within_and_after_its_first_loop(capsys: Any) -> None:
    for learner in with_held_out():
        held_out = learner.loaders[1]
        assert lengths(held_out) == WHOLE
        learner.model.eval()
        assert {lengths(held_out) for _ in held_out} == {WHOLE} == {lengths(held_out)}
    assert SHORT_LENGTH not in capsys.readouterr().err


def test_the_training_data_have_their_whole_length_after_a_loop_has_only_read_them() -> None:
    for learner in with_held_out():
        assert len(values(learner.loaders[0])) == SAMPLES and lengths(learner.loaders[0]) == WHOLE


def test_a_script_is_warned_once_if_it_has_read_batches_in_another_order(capsys: Any) -> None:
    learner = with_held_out()[1]
    for _ in range(2):
        assert sorted(found := values(learner.loaders[1])) == ALL != found
    assert capsys.readouterr().err.count(REORDERED) == 1


def test_a_script_is_warned_if_a_length_was_a_share_but_its_loop_had_all_batches(capsys: Any) -> None:
    held_out = with_held_out(shuffles=False)[0].loaders[1]
    assert len(held_out) < WHOLE[0]
    with torch.no_grad():
        assert values(held_out) == ALL
    assert SHORT_LENGTH in capsys.readouterr().err


def test_a_loader_that_seems_held_out_but_trains_loses_no_batch_and_repeats_only_its_first_one() -> None:
    both = with_held_out()
    for learner in both:
        learner.model.eval()
    first, second = (sorted(value for learner in both for value in trained(learner, 1)) for _ in range(2))
    assert first == sorted(ALL + ALL[:BATCH] * len(both)) and second == ALL
