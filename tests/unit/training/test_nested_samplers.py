"""Samplers inside of other samplers shuffle in each epoch, and alike on all learners."""

from __future__ import annotations

import importlib
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Sampler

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


class Shuffled(Sampler[int]):
    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def __iter__(self) -> Iterator[int]:
        if isinstance(self.generator, torch.Generator):
            return iter(torch.randperm(80, generator=self.generator).tolist())
        return iter(sorted(range(80), key=lambda _: self.generator.random()))


class Pairs:
    def __init__(self, *generators: Any) -> None:
        self.parts = dict(enumerate(map(Shuffled, generators)))

    def __iter__(self) -> Iterator[list[int]]:
        return map(list, zip(*self.parts.values(), strict=True))


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, lambda n: torch.Generator().manual_seed(n)])
def test_inner_samplers_have_the_same_order_only_if_they_would_without_plesio(make: Any) -> None:
    for generators, alike in ([make(1), make(2)], False), ([make(1)] * 2, False), ([make(1), make(1)], True):
        one, late = (BatchOrder(DataLoader(numbers(80), batch_sampler=Pairs(*generators))) for _ in range(2))
        assert one.batches(5, 1) != one.batches(5, 2) == late.batches(5, 2)
        assert all(a == b for a, b in one.batches(5, 2)) == alike


def test_a_sampler_in_lightnings_wrapper_shuffles_each_epoch() -> None:
    wrap = importlib.import_module("lightning.fabric.utilities.distributed").DistributedSamplerWrapper
    sampler = wrap(RandomSampler(data := numbers(80), generator=torch.Generator()), num_replicas=1, rank=0, shuffle=False)
    order = BatchOrder(DataLoader(data, 2, sampler=sampler))
    assert order.batches(5, 0) != order.batches(5, 1)


def test_accelerates_wrapped_sampler_shuffles_each_epoch() -> None:
    library = importlib.import_module("accelerate.data_loader")
    batches = BatchSampler(library.SeedableRandomSampler(data := numbers(80)), 2, False)
    order = BatchOrder(DataLoader(data, batch_sampler=library.BatchSamplerShard(batches)))
    assert order.batches(5, 0) != order.batches(5, 1)


def test_two_distributed_samplers_keep_their_different_epochs() -> None:
    pairs: Any = Pairs()
    pairs.parts = {number: DistributedSampler(numbers(80), 1, 0) for number in range(2)}
    pairs.parts[1].set_epoch(1)
    assert any(a != b for a, b in BatchOrder(DataLoader(numbers(80), batch_sampler=pairs)).batches_to_deal(5, 0))


def test_a_generator_in_a_helper_object_shuffles_each_epoch() -> None:
    outer: Any = Pairs()
    outer.parts = {"no Sampler": Pairs(random.Random(1))}
    one, late = (BatchOrder(DataLoader(numbers(80), batch_sampler=outer)) for _ in range(2))
    assert one.batches(5, 1) != one.batches(5, 2) == late.batches(5, 2)
