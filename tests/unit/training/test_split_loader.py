"""Loaders whose batches the coordinator cannot deal: what each learner gets, and where a late learner continues."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from plesio.processes import logs
from plesio.training.prepared.accelerated import AcceleratedLoader
from tests.unit.training.test_prepared_loader import BATCH, SAMPLES, Dealer, Learner, learners, numbers, trained, values

OWN = list(range(0, SAMPLES, 2))  # the samples of learner 0 in each epoch of a stream


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[tuple[int]]:
        return ((n,) for n in range(SAMPLES))


def with_stream(dealer: Dealer, base: int = 0) -> Learner:
    return Learner(dealer, 0, DataLoader(Stream()), base=base)


def counted_samples(learner: Learner, group: int = 1, reads_ahead: bool = False) -> list[int]:
    """Train for four epochs with `group` batches in a step. Return the samples of the steps that count."""
    found = []
    for _ in range(4):
        batches, samples = learner.loaders[0], []
        if reads_ahead:
            batches = (batch for batch, _ in itertools.pairwise(itertools.chain(batches, [None])))
        for (batch,) in batches:
            samples.append(int(batch))
            learner.model(torch.ones(1, 1)).sum().backward()
            if len(samples) % group == 0:
                found += [] if learner.script.ignores_steps else samples[-group:]
                learner.train()
    return found


@pytest.mark.parametrize("source", ["the coordinator", "a note"])
def test_a_late_learner_skips_all_batches_of_each_step(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if source == "a note":
        monkeypatch.setenv(logs.LOG_VARIABLE, str(tmp_path / "log"))
    counted_samples(with_stream(dealer := Dealer()), 4)
    late = with_stream(Dealer() if source == "a note" else dealer, base=12)
    assert counted_samples(late, 4) == (4 * OWN)[4 * 13 :]  # a late learner's first step is ignored
    assert not late.script.late


@pytest.mark.parametrize(("group", "shared", "warnings"), [(1, (), 0), (4, (), 1), (4, (1e18,), 1), (4, (float("nan"),), 1)])
def test_a_late_learner_warns_if_it_has_skipped_too_few_batches(
    group: int, shared: tuple[float, ...], warnings: int, capsys: pytest.CaptureFixture[str]
) -> None:
    (dealer := Dealer()).shared["newest batches 1"] = shared
    counted_samples(with_stream(dealer, base=12), group)
    assert capsys.readouterr().err.count("were trained twice") == warnings


def test_a_late_learner_that_reads_ahead_skips_its_epochs() -> None:
    assert counted_samples(with_stream(Dealer(), base=45), reads_ahead=True) == (4 * OWN)[45:]


@pytest.mark.parametrize("base", [7, 20, 45])
@pytest.mark.parametrize("looks_at", [1, SAMPLES])
def test_a_look_at_the_data_changes_nothing_for_a_late_learner(base: int, looks_at: int) -> None:
    late = with_stream(Dealer(), base)
    seen = values(late.loaders[0] if looks_at == SAMPLES else itertools.islice(late.loaders[0], 1))
    assert len(seen) == len(set(seen)) == looks_at
    assert counted_samples(late) == counted_samples(with_stream(Dealer(), base))


def test_a_look_at_the_data_in_each_epoch_does_not_use_up_the_missed_batches() -> None:
    late, lengths = with_stream(Dealer(), base=65), []
    for _ in range(4):
        next(iter(late.loaders[0]))
        lengths.append(len(list(trained(late))))
    assert lengths == [1, 1, 1, 15]


@pytest.mark.parametrize("base", [7, 45])
def test_a_kept_iterator_does_not_use_up_the_missed_batches(base: int) -> None:
    late = with_stream(Dealer(), base)
    next(kept := iter(late.loaders[0]))
    assert counted_samples(late) == (4 * OWN)[base:]
    kept.close()


def test_a_late_trainer_skips_all_finished_epochs_of_a_stream() -> None:
    late, counted = with_stream(Dealer(), base=65), []
    late.loaders[0].trains = True
    for _ in range(4):
        for (batch,), _last in AcceleratedLoader(None, late.loaders[0], late.script)._marked():
            counted += [] if late.script.ignores_steps else [int(batch)]
            late.train()
    assert counted == OWN[5:]


def test_a_late_learner_knows_of_groups_that_have_become_smaller() -> None:
    first = with_stream(dealer := Dealer())
    for group in (4, 4, 4, 4, 2):  # 400 batches in 120 steps
        counted_samples(first, group)
    assert dealer.shared["newest batches 1"][0] == pytest.approx(400 / 120, rel=0.02)


class WithoutLength:
    def __init__(self, order: Any) -> None:
        self.order = order

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.order(SAMPLES).view(-1, BATCH).tolist())


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_sampler_without_a_length_is_divided_or_causes_a_warning(shuffles: bool, capsys: Any) -> None:
    sampler = WithoutLength(torch.randperm if shuffles else torch.arange)
    both = learners(lambda: [DataLoader(numbers(), batch_sampler=sampler)])
    loops = [value for learner in both for value in trained(learner)], values(both[0].loaders[0])
    assert shuffles or all(sorted(seen) == list(range(SAMPLES)) for seen in loops)
    assert capsys.readouterr().err.count("were trained twice") == shuffles * len(both)


class Crops(list[Any]):
    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def __getitem__(self, _: Any) -> Any:
        return (self.generator.getrandbits(60),)


@pytest.mark.parametrize("workers", [0, 1])
def test_a_late_learner_does_not_repeat_the_random_numbers_of_skipped_batches(workers: int) -> None:
    def first_five(base: int) -> set[int]:
        data: Any = Crops(random if workers else random.Random(0))
        loader = DataLoader(data, sampler=range(10**9), num_workers=workers, generator=torch.Generator().manual_seed(0))
        return set(values(itertools.islice(Learner(Dealer(), 0, loader, base=base).loaders[0], 5)))

    assert not first_five(0) & first_five(5)
