"""The batches of an earlier epoch, which come again after a roll-back."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from plesio.processes import logs
from plesio.training.prepared.sampling import past_orders
from plesio.training.prepared.sampling.past_orders import FORGOTTEN, PastOrders

BATCHES = [[3, 1], [0, 2]]


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    said: list[str] = []
    monkeypatch.setattr(logs, "warn", said.append)
    return said


class Samples(torch.utils.data.Dataset[Any]):
    def __init__(self, values: Any) -> None:
        self.values = values

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> Any:
        self.last_index = index
        return self.values[index]


@pytest.mark.parametrize("data", [Samples([0, 1, 2, 3]), TensorDataset(torch.eye(4).to_sparse()), range(4)])
def test_an_order_outlasts_its_loader_and_the_use_of_its_data(data: Any, warnings: list[str]) -> None:
    past = PastOrders()
    past.keep(DataLoader(data, 2, sampler=[3, 1, 0, 2]), 7, 0, BATCHES)
    data[1]
    assert past.find(DataLoader(data, 2, sampler=[0, 1, 2, 3]), 7, 0) == BATCHES and not warnings


@pytest.mark.parametrize("kind", [list, np.array, torch.tensor])
@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: Subset(x, range(4)), lambda x: ConcatDataset([x])])
def test_an_order_is_not_used_after_its_data_set_has_changed(kind: Any, wrap: Any, warnings: list[str]) -> None:
    past, data = PastOrders(), Samples(kind([0, 1, 2, 3]))
    past.keep(loader := DataLoader(wrap(data), 2, sampler=[3, 1, 0, 2]), 7, 0, BATCHES)
    data.values = kind([2, 1, 0, 3])
    assert past.find(loader, 7, 0) == past.find(loader, 7, 0) == [] and warnings == [FORGOTTEN]


def test_an_unknown_order_is_a_problem_only_if_the_script_can_change_it(warnings: list[str]) -> None:
    assert not PastOrders().find(DataLoader(Samples([0, 1, 2, 3]), 2, shuffle=True), 7, 0) and not warnings
    assert not PastOrders().find(DataLoader(range(4), 2, sampler=[3, 1, 0, 2]), 7, 0) and warnings == [FORGOTTEN]


def test_tensors_count_more_towards_the_limit_than_numbers(monkeypatch: pytest.MonkeyPatch, warnings: list[str]) -> None:
    monkeypatch.setattr(past_orders, "KEPT_SAMPLES", 20_000)
    loader, kept = DataLoader(range(1000), sampler=list(range(1000))), []
    for samples in (list(range(1000)), list(torch.arange(1000))):
        past = PastOrders()
        for epoch in range(10):
            past.keep(loader, 7, epoch, [samples])
        kept.append([epoch for epoch in range(10) if past.find(loader, 7, epoch)])
    assert kept == [list(range(10)), [8, 9]]
