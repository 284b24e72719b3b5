"""Counts the samples and tokens of a batch, and checks that the script uses the prepared loader."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from plesio.errors import UserError


def size_of(batch: Any) -> int:
    """Return how many samples a batch has: the length of its first tensor."""
    first = next(_tensors(batch), None)
    return len(first) if first is not None and first.dim() else 1


def tokens_in(batch: Any) -> int:
    """Return how many tokens a batch of texts has, and 0 for other data. Texts are 2-D tensors of integers."""
    for tensor in _tensors(batch):
        if tensor.dim() == 2 and tensor.dtype in (torch.int64, torch.int32):
            return tensor.numel()
    return 0


def _tensors(batch: Any) -> Iterator[Tensor]:
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, (list, tuple, Mapping)):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _tensors(part)


def refuse_undivided(loaders: list[DataLoader[Any]]) -> None:
    """Raise UserError if the script loops over a loader that it gave to `run.prepare`, instead of the returned one."""
    samplers = {id(loader._index_sampler) for loader in loaders}
    # A DataLoader has no hook for the start of a loop, so search for its iterator.
    iterators = (found for found in gc.get_objects() if issubclass(type(found), _BaseDataLoaderIter))
    if any(id(getattr(iterator, "_index_sampler", None)) in samplers for iterator in iterators):
        raise UserError(
            "the script trains with its original DataLoader, so every learner would train on all batches; use the loader "
            "that run.prepare returns: model, optimizer, loader = run.prepare(model, optimizer, loader)"
        )
