"""Remembers the order of batches in earlier epochs. A roll-back can repeat them while the script is in a later epoch."""

from __future__ import annotations

from collections.abc import Sized
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, RandomSampler, SequentialSampler, Subset

from plesio.processes import logs
from plesio.training.prepared.order import has_own_epochs, knows_epoch, only_shuffles, samplers_of
from plesio.training.prepared.sampling.epochs import data_settings
from plesio.training.prepared.sampling.methods import assigned
from plesio.training.protocol import TRAINED_TWICE

KEPT_SAMPLES = 2_000_000  # in all orders together; the newest two are kept even if they are larger
ENTRY_SAMPLES = 100  # each order also counts as this many samples, so that empty orders have a limit, too
TENSOR_SAMPLES = 16  # a tensor without values needs about as much memory as this many samples
FEW = 8  # how many values of a list tell whether the script has shuffled it
FORGOTTEN = (
    "this learner gets batches of an earlier epoch, but must take them from its data set and its sampler as they are now. "
    f"If the script reorders or replaces the samples between epochs, {TRAINED_TWICE}, and others not at all. "
    "A fixed data set with `shuffle=True` has no such limit"
)


class PastOrder(NamedTuple):
    data: object  # see `_state`; the order fits only a data set in this state
    batches: list[Any]  # empty if the order depends only on the run's seed
    size: int


class PastOrders:
    """The orders of the newest epochs that this learner has begun, with any of its loaders. Owned by the main thread."""

    def __init__(self) -> None:
        self._orders: dict[tuple[int, int], PastOrder] = {}  # by seed and epoch
        self._size, self._warned = 0, False

    def keep(self, loader: DataLoader[Any], seed: int, epoch: int, batches: list[Any]) -> None:
        """Keep the order of an epoch that begins. It replaces that of an earlier look at the same epoch."""
        plain = (BatchSampler, RandomSampler, SequentialSampler)
        kept = [] if all(type(x) in plain or only_shuffles(x) for x in samplers_of(loader)) else batches
        order = PastOrder(_state(loader.dataset), kept, ENTRY_SAMPLES + (len(kept) * _size(kept[0]) if kept else 0))
        self._size += order.size - self._orders.get((seed, epoch), PastOrder(None, [], 0)).size
        self._orders[seed, epoch] = order
        while len(self._orders) > 2 and self._size > KEPT_SAMPLES:
            self._size -= self._orders.pop(next(iter(self._orders))).size

    def find(self, loader: DataLoader[Any], seed: int, epoch: int) -> list[Any]:
        """Return an earlier epoch's batches; [] if the caller must read the sampler. Warn once if that may be wrong."""
        order = self._orders.get((seed, epoch))
        if order is not None and order.data == _state(loader.dataset):
            return order.batches
        if not self._warned and (order is not None or _may_change(loader)):
            self._warned = True
            logs.warn(FORGOTTEN)
        return []


def _may_change(loader: DataLoader[Any]) -> bool:
    """Return whether a loader has one of the usual means to reorder its samples between epochs."""
    samplers = samplers_of(loader)
    shuffles = any(isinstance(x, list | np.ndarray | Tensor) or callable(getattr(x, "shuffle", None)) for x in samplers)
    return shuffles or has_own_epochs(loader) or knows_epoch(loader.dataset) or hasattr(loader.dataset, "set_epoch")


def _state(data: Any) -> object:
    """Return a value that usually changes if a data set gets other samples or another order. It loads no sample."""
    if isinstance(data, ConcatDataset):
        return list(map(_state, getattr(data, "datasets", ())))
    inner = _state(getattr(data, "dataset", None)) if isinstance(data, Subset) else None
    caches = assigned(data, "__getitem__", "__len__")
    values = [data, *(x for name, x in getattr(data, "__dict__", {}).items() if name not in caches)]
    starts = [_start(x) for value in values for x in (value if type(value) is tuple else [value])[:FEW]]
    return len(data) if isinstance(data, Sized) else 0, data_settings(data), starts, inner


def _start(value: Any) -> str:
    """Describe the first few numbers or texts of a list, an array or a tensor; '' for other values."""
    if type(value) is np.ndarray and value.dtype.kind in "biufU":
        return str(value.flat[:FEW].tolist())
    if type(value) is Tensor:
        with suppress(RuntimeError):  # a tensor that is sparse or not contiguous has no such view
            return str(value.detach().view(-1)[:FEW].tolist())
    firsts = (x[0] if type(x) is tuple and x else x for x in value[:FEW]) if type(value) is list else ()
    return "".join(f"{x!r:.100}," for x in firsts if isinstance(x, int | float | str | np.generic))


def _size(batch: Any) -> int:
    """Estimate a batch's memory, as a number of samples."""
    if isinstance(batch, list | tuple):
        return 1 + sum(map(_size, batch))
    return TENSOR_SAMPLES + batch.reshape(-1).shape[0] // 4 if isinstance(batch, Tensor | np.ndarray) else 1
