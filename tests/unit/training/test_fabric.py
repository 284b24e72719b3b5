"""Loaders of Lightning's Fabric: learners divide their batches, and Fabric's device still gets them."""

from __future__ import annotations

import torch
from lightning.fabric import Fabric
from torch.utils.data import DataLoader

from plesio.training.prepared.objects import sort
from tests.unit.training.test_prepared_loader import BATCH, SAMPLES, learners, numbers, trained


def loaders() -> list[DataLoader[tuple[torch.Tensor, ...]]]:
    loader = Fabric(accelerator="cpu", devices=1).setup_dataloaders(DataLoader(numbers(), BATCH, shuffle=True))
    return sort([loader], first=False).loaders


def test_each_sample_of_a_loader_of_fabric_is_trained_once_in_an_epoch() -> None:
    seen = [value for pair in zip(*map(trained, learners(loaders)), strict=True) for value in pair]
    assert sorted(seen) == list(range(SAMPLES))


def test_the_batches_of_a_loader_of_fabric_are_on_its_device() -> None:
    (loader,) = loaders()
    loader._device = torch.device("meta")  # every machine has this device
    (batch,) = next(iter(learners(lambda: [loader])[0].loaders[0]))
    assert batch.is_meta
