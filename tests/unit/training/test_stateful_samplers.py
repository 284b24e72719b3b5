"""Samplers that change themselves, their batches or their data set give the samples that they give in torch."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, Dataset, Sampler, get_worker_info

from plesio.training.prepared.order import BatchOrder, load
from plesio.training.protocol import WRONG_SAMPLES
from plesio.training.tensors.seeds import separate
from tests.unit.training.test_prepared_loader import Dealer, Learner, numbers


class Cursor(Sampler[Any]):
    """Each loop continues where the last one has ended."""

    def __init__(self) -> None:
        self.samples, self.at = list(range(100)), 0

    def __len__(self) -> int:
        return 20

    def __iter__(self) -> Iterator[Any]:
        yield from self.samples[self.at : self.at + 20]
        self.at = (self.at + 20) % 100


def loader_of(sampler: Any) -> DataLoader[Any]:
    return DataLoader(numbers(100), 2, sampler=sampler)


def epoch_of(order: BatchOrder, epoch: int) -> list[int]:
    return [sample for batch in order.batches(5, epoch) for sample in batch]


@given(st.lists(st.integers(0, 9)))
def test_a_sampler_keeps_its_position_in_whatever_order_the_epochs_are_read(epochs: list[int]) -> None:
    plain, order = Cursor(), BatchOrder(loader_of(Cursor()))
    expected = [list(plain) for _ in range(10)]
    assert [epoch_of(order, epoch) for epoch in epochs] == [expected[epoch] for epoch in epochs]


class Drawing(Sampler[Any]):
    def __init__(self, samples: Iterator[int]) -> None:
        self.by_class = {0: samples}

    def __len__(self) -> int:
        return 20

    def __iter__(self) -> Iterator[Any]:
        return itertools.islice(self.by_class[0], 20)


@given(st.lists(st.integers(0, 9), min_size=1, max_size=6), st.integers(0, 250))
def test_a_sampler_keeps_its_position_in_a_cycle_of_itertools(epochs: list[int], used: int) -> None:
    plain, own = (Drawing(itertools.cycle(range(100))) for _ in range(2))
    for sampler in (plain, own):
        list(itertools.islice(sampler.by_class[0], used))
    expected, order = [list(plain) for _ in range(10)], BatchOrder(loader_of(own))
    assert [epoch_of(order, epoch) for epoch in epochs] == [expected[epoch] for epoch in epochs]
    assert list(own) == expected[0]


@pytest.mark.parametrize("make", [itertools.count, lambda: (n for n in range(100))])
def test_a_sampler_with_an_iterator_that_has_no_copy_gets_a_warning(make: Any, capsys: pytest.CaptureFixture[str]) -> None:
    epoch_of(BatchOrder(loader_of(Drawing(make()))), 0)
    assert WRONG_SAMPLES in capsys.readouterr().err


def test_a_script_trains_all_samples_of_such_a_sampler() -> None:
    learner, seen = Learner(Dealer(), 0, loader_of(Cursor())), []
    for _ in range(5):
        for (batch,) in learner.loaders[0]:
            learner.train()
            seen += batch.tolist()
    assert sorted(seen) == list(range(100))


def test_the_script_can_still_change_such_a_sampler(capsys: pytest.CaptureFixture[str]) -> None:
    order = BatchOrder(loader_of(sampler := Cursor()))
    assert epoch_of(order, 1)[0] == 20
    sampler.samples.reverse()
    assert epoch_of(order, 2)[0] == 59 and "advances twice" in capsys.readouterr().err


def test_a_sampler_that_the_script_positions_does_not_advance_twice() -> None:
    class Positioned(Cursor):
        def seek(self, at: int) -> None:
            self.at = at

    class Inherits(Positioned):
        @torch.no_grad()
        def seek(self, at: int) -> None:
            super().seek(at)

    order = BatchOrder(loader_of(sampler := Inherits()))
    for epoch in range(3):
        sampler.seek(20 * epoch)
        assert epoch_of(order, epoch)[0] == 20 * epoch


@pytest.mark.parametrize("marks", [set(), [False] * 20, np.zeros(20, bool), torch.zeros(20, dtype=torch.bool)])
def test_a_sampler_gets_no_second_loop_without_the_script_clearing_its_marks(marks: Any) -> None:
    starts = []

    class Rejects(Cursor):
        def __init__(self) -> None:
            super().__init__()
            self.used = marks

        def __iter__(self) -> Iterator[int]:
            starts.append(self.at)  # in a second loop, a real one would search for an unused sample without end
            return super().__iter__()

    assert epoch_of(BatchOrder(loader_of(Rejects())), 2) and not any(starts)


@pytest.mark.parametrize("in_dict", [False, True])
def test_a_sampler_that_advances_its_data_set_gets_no_further_loops(in_dict: bool) -> None:
    class NextShard(Cursor):
        def __iter__(self) -> Iterator[int]:
            data["shard"] = data.get("shard", -1) + 1
            yield data["shard"]

    data = vars((loader := loader_of(NextShard())).dataset)
    data = data.setdefault("positions", {}) if in_dict else data
    order = BatchOrder(loader)
    assert [epoch_of(order, epoch) for epoch in range(3)] == [[0], [1], [2]]


def test_a_sampler_that_its_data_set_holds_gets_no_further_loops() -> None:
    loader = loader_of(Cursor())
    vars(loader.dataset)["sampler"] = loader.sampler
    order = BatchOrder(loader)
    assert [epoch_of(order, epoch)[0] for epoch in range(3)] == [0, 20, 40]


def test_a_reloaded_loader_does_not_read_all_earlier_epochs_again() -> None:
    loops = []

    class Counted(Cursor):
        def __iter__(self) -> Iterator[int]:
            loops.append(self.at)
            return super().__iter__()

    order = BatchOrder(loader := loader_of(Counted()))
    for epoch in range(30):
        assert epoch_of(order := order.for_successor(loader), epoch)[0] == 20 * epoch % 100
    assert len(loops) < 4 * 30


def test_a_sampler_that_the_script_must_fill_again_stays_full() -> None:
    class Emptied(Cursor):
        def __iter__(self) -> Iterator[int]:
            while self.samples:
                yield self.samples.pop()

    assert len(epoch_of(BatchOrder(loader_of(Emptied())), 3)) == 100


@pytest.mark.parametrize("moves", [True, False])
def test_a_position_that_set_epoch_does_not_compute_gets_a_warning(moves: bool, capsys: pytest.CaptureFixture[str]) -> None:
    class WithEpochs(Cursor):
        initial_seed = epoch = 0  # accelerate's sampler has these names, too

        def set_epoch(self, epoch: int) -> None:
            self.epoch = epoch

        def __iter__(self) -> Iterator[int]:
            self.at = 20 * self.epoch if moves else self.at
            return super().__iter__()

    order = BatchOrder(loader_of(sampler := WithEpochs()))
    for epoch in range(3):
        sampler.set_epoch(epoch)
        assert epoch_of(order, epoch)[0] == 20 * epoch * moves
    assert capsys.readouterr().err.count(WRONG_SAMPLES) == (not moves)


def test_the_counter_of_a_wrapped_sampler_follows_the_epoch() -> None:
    class Counts(Cursor):
        def __iter__(self) -> Iterator[int]:
            self.at += 1
            yield self.at

    class Wraps(Cursor):
        def __init__(self) -> None:
            self.inner = Counts()

        def set_epoch(self, epoch: int) -> None:
            self.epoch = epoch

        def __iter__(self) -> Iterator[int]:
            return iter(self.inner)

    assert epoch_of(BatchOrder(loader_of(Wraps())), 3) == [4]


def test_a_sampler_may_fill_one_list_again_and_again() -> None:
    class Reuses(Cursor):
        def __iter__(self) -> Iterator[list[int]]:
            batch: list[int] = []
            for sample in range(20):
                batch.append(sample)
                yield batch
                del batch[:]

    order = BatchOrder(DataLoader(numbers(20), batch_sampler=Reuses()))
    assert epoch_of(order, 0) == list(range(20)) and list(order.endless(1, 10)) == [[1], [11]]


def test_a_sampler_that_changes_its_data_set_gets_one_warning(capsys: pytest.CaptureFixture[str]) -> None:
    class Resizes(Cursor):
        def __iter__(self) -> Iterator[int]:
            for sample in range(20):
                vars(loader.dataset)["size"] = sample, sample
                yield sample

    order = BatchOrder(loader := loader_of(Resizes()))
    assert epoch_of(order, 0) == epoch_of(order, 1) and capsys.readouterr().err.count("`size` of its data set") == 1


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
def test_a_generator_in_a_list_shuffles_each_epoch_alike_on_all_learners(make: Any) -> None:
    class Listed(Cursor):
        def __init__(self) -> None:
            self.samples, self.generators = list(range(20)), [make(None)]

        def __iter__(self) -> Iterator[int]:
            self.generators[0].shuffle(self.samples)
            return iter(self.samples)

    one, late = (BatchOrder(loader_of(Listed())) for _ in range(2))
    assert epoch_of(one, 1) != epoch_of(one, 2) == epoch_of(late, 2)


def test_a_resumed_learner_does_not_compare_a_sampler_that_set_epoch_has_shuffled() -> None:
    class Eager(Cursor):
        def set_epoch(self, epoch: int) -> None:
            random.Random(epoch).shuffle(self.samples)

    first = BatchOrder(loader := loader_of(sampler := Eager())).checksum()
    sampler.set_epoch(3)
    assert first and BatchOrder(loader).checksum(resumed=True) in (0, first)


def test_a_resumed_learner_does_not_compare_samples_that_depend_on_the_epoch() -> None:
    vars(data := numbers())["current_epoch"] = 3
    order = BatchOrder(DataLoader(data + data))
    assert order.checksum() and not order.checksum(resumed=True)


class WorkerSeeds(Dataset[int]):
    def __getitem__(self, index: int) -> int:
        return int(getattr(get_worker_info(), "seed", 0))


def test_a_loaders_generator_gives_each_learners_workers_their_own_seeds() -> None:
    seeds = []
    for rank, learner in enumerate((0, 1, 0)):
        separate(learner, 0)
        torch.manual_seed(rank)  # the ranks of one learner may need the same samples, however they seed torch
        loader = DataLoader(WorkerSeeds(), num_workers=1, generator=torch.Generator().manual_seed(0), timeout=120)
        seeds += [int(batch) for _ in range(2) for batch in load(loader, [[0]])]
    assert len(set(seeds)) == 4 and seeds[:2] == seeds[4:]
