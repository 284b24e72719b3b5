"""A DistributedSampler inside of other samplers follows the run's epoch, too."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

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
