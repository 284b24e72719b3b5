"""A DistributedSampler inside of other samplers follows the run's epoch, too."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler

from plesio.training.prepared.order import BatchOrder
from tests.unit.training.test_prepared_loader import Dealer, Learner, numbers


class Wrapper:
    def __init__(self, batch_sampler: BatchSampler) -> None:
        self.batch_sampler = batch_sampler

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.batch_sampler)

    def __len__(self) -> int:
        return len(self.batch_sampler)


def build(kind: str, dealer: Dealer, index: int) -> tuple[Learner, Any]:
    sampler: Any = DistributedSampler(data := numbers(80), 1, 0)
    batches: Any = BatchSampler(sampler, 2, drop_last=False)
    batches = Wrapper(batches) if kind == "wrapped" else batches
    loader = DataLoader(data, None, sampler=batches) if kind == "sampler" else DataLoader(data, batch_sampler=batches)
    return Learner(dealer, index, loader), sampler


@pytest.mark.parametrize("kind", ["batch_sampler", "sampler", "wrapped"])
def test_a_loop_that_ends_early_misses_no_sample(kind: str) -> None:
    dealer, seen = Dealer(), []
    fast, slow = (build(kind, dealer, index) for index in range(2))
    for (learner, sampler), epoch in (fast, 0), (slow, 0), (fast, 1), (fast, 2), (fast, 3), (slow, 1), (fast, 4), (slow, 2):
        sampler.set_epoch(epoch)
        for index, (batch,) in enumerate(learner.loaders[0]):
            learner.train()
            seen += batch.tolist()
            if index == 9:
                break
    assert (len(seen), len(set(seen[:80])), len(set(seen[80:]))) == (160, 80, 80)


def test_the_checksum_does_not_depend_on_the_epoch_of_a_nested_sampler() -> None:
    sampler: Any = DistributedSampler(data := numbers(80), 1, 0)
    loader = DataLoader(data, None, sampler=BatchSampler(sampler, 2, drop_last=False))
    first = BatchOrder(loader).checksum()
    sampler.set_epoch(3)
    assert BatchOrder(loader).checksum(resumed=True) == first


def test_a_wrapped_sampler_with_a_generator_shuffles_each_epoch() -> None:
    sampler = RandomSampler(data := numbers(80), generator=torch.Generator())
    order = BatchOrder(DataLoader(data, batch_sampler=Wrapper(BatchSampler(sampler, 2, drop_last=False))))
    assert order.batches(5, 0) != order.batches(5, 1)


class Tasks:
    def __init__(self, *parts: BatchSampler) -> None:
        self.parts = parts

    def __iter__(self) -> Iterator[list[int]]:
        return (batch for part in self.parts for batch in part)

    def __len__(self) -> int:
        return sum(map(len, self.parts))


def test_a_list_of_samplers_with_generators_shuffles_each_epoch() -> None:
    data = numbers(80)
    tasks = Tasks(*(BatchSampler(RandomSampler(data, generator=torch.Generator()), size, False) for size in (2, 4)))
    one, other = (BatchOrder(DataLoader(data, batch_sampler=tasks)) for _ in range(2))
    assert one.batches(5, 0)[-1] != one.batches(5, 1)[-1] and one.batches(5, 1) == other.batches(5, 1)
