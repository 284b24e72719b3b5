"""The batches of a DataLoader's epochs, as its own sampler chooses them, but equal on all learners."""

from __future__ import annotations

import copy
import dis
import itertools
from collections.abc import Collection, Iterator, Sized
from contextlib import suppress
from functools import cached_property
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    SequentialSampler,
    Subset,
)
from torch.utils.data.dataloader import _BaseDataLoaderIter
from torch.utils.data.distributed import DistributedSampler

from plesio.processes import logs
from plesio.training.core.evaluations import RATES
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared.sampling.copies import copy_sampler, is_seedable, snapshot, with_inner
from plesio.training.prepared.sampling.epochs import SamplerEpochs
from plesio.training.tensors.seeds import restored, separated, shared

COMPUTING = ("BINARY", "BUILD", "COMPARE", "INPLACE", "UNARY", "UNPACK")  # instructions with which a loop can change a batch
COMPARED = 32  # how many batches of an epoch the learners compare
COMPARED_NUMBERS = 4096  # of a large tensor
OBJECT_DEPTH = 2  # PyTorch Geometric keeps a sample's tensors in an object inside of an object
OTHER_ORDER = (
    "this learner's DataLoader has had other batches than another learner's in the same epoch. So some samples were trained "
    "twice, and others not at all. Each learner has its own random numbers. If the script shuffles or draws its data "
    "between epochs, use a generator that depends only on the epoch, such as `random.Random(epoch)`, or use `shuffle=True`. "
    "If the script also evaluates with this loader, that may change the sampler; evaluate with a DataLoader of its own"
)
NO_LENGTH = (
    "a DataLoader's sampler shuffles, but has no length, so each learner has taken its part from its own order. In each "
    "epoch, some samples were trained twice, and others not at all. Give the sampler a `__len__`; an estimate is enough"
)
OTHER_SAMPLES = (
    "in the second epoch, the same index has given another sample in this learner than in another one. Each learner changes "
    "only its own copy of the data set, with its own random numbers. If the script shuffles the data set itself, some "
    "samples are trained twice, and others not at all; then use a generator such as `random.Random(epoch)`. Ignore this "
    "warning if only random parts of the samples differ, such as negative examples"
)
NO_INDEX = (
    "`{}.__getitem__` ignores its index, but plesio divides the data by index. If it returns its next sample, then in each "
    "epoch some samples were trained twice, and others not at all. Choose the sample by the index, or use an "
    "IterableDataset. Ignore this warning if the data set draws at random, and that is enough for you"
)
ADVANCING = {"next", "__next__", "pop", "popleft", "readline"}  # calls that use up a sample
DRAWING = {"choice", "integers", "sample", "normal", "uniform"}  # calls that draw a random one


def ignoring_index(data: Any) -> str:
    """If a data set returns its next sample for any index, as TorchIO's Queue does, return its class name; else ''."""
    if isinstance(data, Subset | ConcatDataset):
        return max(map(ignoring_index, [getattr(data, "dataset", None), *getattr(data, "datasets", ())]))
    code = getattr(getattr(type(data), "__getitem__", None), "__code__", None)
    if code is None or code.co_argcount < 2 or isinstance(data, IterableDataset):
        return ""
    steps = list(dis.get_instructions(code))
    variables = tree_leaves([x.argval for x in steps if "LOAD_FAST" in x.opname]) + list(code.co_cellvars)
    advances = not ADVANCING.isdisjoint(code.co_names) or any(x.opname == "STORE_ATTR" for x in steps)
    draws = any("rand" in name or name in DRAWING for name in code.co_names)
    return type(data).__name__ if advances and not draws and code.co_varnames[1] not in variables else ""


def is_in_order(loader: DataLoader[Any]) -> bool:
    """Return whether a loader yields its samples in the order of its data set."""
    loader = without_repeats(loader)
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)  # with `batch_sampler=`, `loader.sampler` is unused
    return type(loader.batch_sampler) in (BatchSampler, type(None)) and type(sampler) is SequentialSampler


def samplers_of(loader: DataLoader[Any]) -> list[Any]:
    """Return the objects that choose a loader's samples, except for its data set."""
    return with_inner([loader.batch_sampler, loader.sampler], loader.dataset)


def shuffled_by_run(loader: DataLoader[Any]) -> list[Any]:
    """Return [sampler] if the loader has exactly one DistributedSampler for a single replica; otherwise return [].

    plesio sets this sampler's epoch to the run's. Several samplers might need different epochs.
    """
    found = list(filter(only_shuffles, samplers_of(loader)))
    return found if len(found) == 1 else []


def has_own_epochs(loader: DataLoader[Any]) -> bool:
    """Return whether the script can reorder the loader with a `set_epoch` that plesio cannot call in its place."""
    own = (x for x in samplers_of(loader) if hasattr(x, "set_epoch") and not is_seedable(x))
    return any(x not in shuffled_by_run(loader) for x in own)


def only_shuffles(sampler: Any) -> bool:
    """Return whether this is a sampler whose `set_epoch` can change only the order of its samples."""
    return type(sampler) is DistributedSampler and sampler.num_replicas == 1


def first_batches(loader: Any, batches: float) -> Any:
    """Return a copy of a DataLoader that ends after so many batches, if it is in order. Otherwise return it unchanged."""
    if not (isinstance(loader, DataLoader) and is_in_order(loader) and 0 < batches < len(loader)):
        return loader
    loader = without_repeats(loader)
    size = getattr(loader.batch_sampler, "batch_size", 1)
    sampler = SequentialSampler(range(int(batches) * size))
    own = load(loader, sampler if loader.batch_sampler is None else BatchSampler(sampler, size, drop_last=False))
    vars(own)["sampler"] = sampler
    return own


def without_repeats(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a copy with an ordinary sampler and loop, if the loader takes all its epochs from one endless iterator.

    YOLO's InfiniteDataLoader and timm's MultiEpochsDataLoader do that to keep their workers. Other loaders are not changed.
    """
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    repeats = getattr(loader, name)
    if isinstance(repeats, Sized) or not isinstance(getattr(repeats, "sampler", None), Sized):
        return loader
    if not _only_passes_on(loader):
        return loader
    ordinary = type(type(loader).__name__, (type(loader),), {"__iter__": DataLoader.__iter__, "__len__": DataLoader.__len__})
    own: DataLoader[Any] = object.__new__(ordinary)
    own.__dict__.update(vars(loader), **{name: repeats.sampler}, _iterator=None)
    return own


def _only_passes_on(loader: DataLoader[Any]) -> bool:
    """Return whether the loader's `__iter__` only passes on unchanged batches from an iterator stored in the loader."""
    code = getattr(type(loader).__iter__, "__code__", None)
    if code is None or any(step.opname.startswith(COMPUTING) for step in dis.get_instructions(code)):
        return False
    iterators = {key for key, value in vars(loader).items() if isinstance(value, _BaseDataLoaderIter)}
    names = set(code.co_names) - {"range", "len", "next", "batch_sampler", "sampler"}
    return bool(names) and names <= iterators


class BatchOrder:
    """The samples of each batch in each epoch. They are the same on all learners that use the same seed."""

    def __init__(self, loader: DataLoader[Any], since: int = 0) -> None:
        self._loader = loader
        self._batches: tuple[int, int, list[Any]] | None = None  # (seed, epoch, the samples of each batch)
        self._epochs = SamplerEpochs(loader, since)
        self._warned = False
        self._ignoring = ignoring_index(getattr(loader, "dataset", None))

    def batches(self, seed: int, epoch: int) -> list[Any]:
        """Return the samples of all batches of an epoch, in order."""
        if self._batches is None or self._batches[:2] != (seed, epoch):
            self._batches = seed, epoch, self._epochs.read(seed, epoch)
        return self._batches[2]

    def batches_to_deal(self, seed: int, epoch: int) -> list[Any]:
        """Like `batches`, but a DistributedSampler shuffles by the run's epoch, because the scripts' epochs can differ."""
        own_epochs = [(x, x.epoch) for x in shuffled_by_run(self._loader)]
        try:
            for sampler, _ in own_epochs:
                sampler.epoch = epoch
            return self.batches(seed, epoch)
        finally:
            for sampler, own in own_epochs:
                sampler.epoch = own

    def for_successor(self, loader: DataLoader[Any]) -> BatchOrder:
        """Return the order of a loader that replaces this one's. It repeats no warning."""
        new = BatchOrder(loader)
        new._warned, new._epochs.warned = self._warned, self._epochs.warned
        new._epochs.since = self._epochs.since if shares_sampler(loader, self._loader) else None
        if new._epochs.since is not None:
            new._epochs.take_over(self._epochs)
        return new

    def check_index(self) -> None:
        """Warn once if the data set cannot be divided by index. Call this when several learners train on it."""
        if self._ignoring and not self._warned:
            self._warned = True
            logs.warn(NO_INDEX.format(self._ignoring))

    def forget(self) -> None:
        """Let the next call of `batches` ask the sampler again, unless this would change the sampler."""
        if self._epochs.repeatable:
            self._batches = None

    def endless(self, index: int, count: int) -> Iterator[Any]:
        """Yield the samples of the batches index, index + count and so on, for a loader that `is_endless`."""
        yield from map(snapshot, itertools.islice(self._epochs.copy().sampler, index, None, count))
        if count > 1 and self._epochs.repeatable and not self._warned:  # the sampler has no length, but it has epochs
            with restored():
                starts = (itertools.islice(self._epochs.copy().sampler, COMPARED) for _ in range(2))
                self._warned = len({describe(list(map(snapshot, start))) for start in starts}) > 1
            if self._warned:
                logs.warn(NO_LENGTH)

    def checksum(self, resumed: bool = False) -> int:
        """Return a checksum of two samples. It is equal on all learners if their data are; 0 if it is unknown or random.

        `resumed`: whether the script begins with a later epoch. A list of samples may then be in that epoch's order.
        """
        parts: tuple[Any, ...] = (self._loader.batch_sampler, self._loader.sampler)
        inner = getattr(self._loader.batch_sampler, "sampler", None)
        if resumed and any(isinstance(part, (list, tuple, np.ndarray, torch.Tensor)) for part in (*parts, inner)):
            return 0
        if resumed and knows_epoch(self._loader.dataset):
            return 0
        parts += tuple(samplers_of(self._loader))
        if resumed and any(hasattr(x, "set_epoch") and not (only_shuffles(x) or is_seedable(x)) for x in parts):
            return 0  # its `set_epoch` may have changed more than the attribute `epoch`
        epochs = [(x, x.epoch) for x in parts if hasattr(x, "set_epoch") and "epoch" in getattr(x, "__dict__", ())]
        try:
            for part, _ in epochs:  # a script that continues from its checkpoint has already set a later epoch
                part.epoch = 1  # scripts count their epochs from 0 or from 1
            batches = self.batches(0, 0)
        except (ArithmeticError, LookupError):  # the sampler has no such epoch
            return 0
        finally:
            for part, epoch in epochs:
                part.epoch = epoch
                self.forget()
        return self._samples_checksum(batches)

    def compare(self, engine: LearnerEngine, epoch: int) -> None:
        """Warn once if another learner has had other batches in the epoch that has just ended. Handles messages."""
        repeats = any(getattr(sampler, "replacement", False) for sampler in samplers_of(self._loader))
        if self._warned or not epoch or repeats or engine.replica.layout.places:
            return
        batches, name = self.batches_to_deal(engine.participant.units.seed, epoch), f"{RATES}order {epoch}"
        order = crc32(describe(batches[:: len(batches) // COMPARED + 1]).encode())
        own = float(order), float(self._samples_checksum(batches) if epoch == 1 else 0)
        engine.share(name, own)
        first = engine.ask_part(name, 1)
        for mine, other, text in zip(own, first.sums if first else (), (OTHER_ORDER, OTHER_SAMPLES), strict=False):
            if mine and other and mine != other and not self._warned:
                self._warned = True
                logs.warn(text)

    def _samples_checksum(self, batches: list[Any]) -> int:
        if self._ignoring:  # each look would use up a sample
            return 0
        keys, found = [*batches[:1], *batches[-1:]], set()
        if self._loader.batch_sampler is not None:
            keys = [key for batch in keys if isinstance(batch, Collection) for key in itertools.islice(batch, 1)]
        for _ in range(2):
            with shared(0), suppress(NotImplementedError, TypeError):  # a data set may only have `__getitems__`
                found.add(describe([self._loader.dataset[key] for key in keys]))
        return crc32(found.pop().encode()) if len(found) == 1 else 0


def knows_epoch(data: Any) -> bool:
    """Return whether a data set has an attribute such as `epoch` or `current_epoch`, on which its samples may depend."""
    if isinstance(data, Subset | ConcatDataset):
        return any(map(knows_epoch, [getattr(data, "dataset", None), *getattr(data, "datasets", ())]))
    return any(name.endswith("epoch") and not name.endswith("per_epoch") for name in getattr(data, "__dict__", ()))


def describe(samples: list[Any]) -> str:
    """Describe the numbers and texts in these samples. Sums are rounded, because machines may decode images differently."""
    words = []
    for leaf in tree_leaves(samples):
        if isinstance(leaf, torch.Tensor):
            words.append(f"{leaf.to(torch.complex128).sum().item():.3g}")
        elif isinstance(leaf, (np.ndarray, np.generic)) and leaf.dtype.kind in "biufc":
            words.append(f"{leaf.sum(dtype=complex):.3g}")
        elif isinstance(leaf, (int, float, str)):
            words.append(str(leaf))
        elif tensors := _tensors_in(leaf, OBJECT_DEPTH):
            words.append(describe(list(map(thinned, tensors))))
    return " ".join(words)


def _tensors_in(value: Any, depth: int) -> list[torch.Tensor]:
    """Return the plain tensors in an object, such as PyTorch Geometric's Data.

    The object's other values are left out, because they can differ between processes.
    """
    if isinstance(value, torch.Tensor):
        is_plain = value.layout == torch.strided and not (value.is_meta or value.is_nested or value.is_quantized)
        return [value.detach()] if is_plain and type(value) is torch.Tensor else []
    if not depth or isinstance(value, torch.nn.Module | Dataset):
        return []
    fields, parts = getattr(value, "__dict__", {}).items(), []
    with suppress(RecursionError):  # a dict can contain itself
        parts = tree_leaves([x for name, x in fields if not isinstance(getattr(type(value), name, None), cached_property)])
    return [tensor for part in parts for tensor in _tensors_in(part, depth - 1)]


def thinned(tensor: torch.Tensor) -> torch.Tensor:
    """Return at most COMPARED_NUMBERS elements, because `describe` makes a copy with 16 bytes for each."""
    return tensor.flatten()[:: tensor.numel() // COMPARED_NUMBERS + 1]


def load(loader: DataLoader[Any], samples: Any) -> DataLoader[Any]:
    """Return a DataLoader that loads the batches with these samples as the user's loader would."""
    own = copy.copy(loader)
    own.__dict__.update({"sampler" if loader.batch_sampler is None else "batch_sampler": samples, "_iterator": None})
    if own.num_workers and own.generator is not None and not isinstance(own.dataset, IterableDataset):
        own.generator = separated(own.generator)  # it seeds the workers; only a stream must be alike on all learners
    if hasattr(own, "next_iter_state"):  # torchdata's StatefulDataLoader must not skip batches, because the run deals them
        own.__dict__.update(next_iter_state=None, _initial_iter_for_state_dict=False)
        vars(loader).update(next_iter_state=None)  # its `state_dict` would load this into the shared data set
    return own


def with_copied_sampler(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a loader with the same batches. A loop over it does not advance the counters of the user's sampler."""
    return load(loader, copy_sampler(loader).sampler)


def shares_sampler(loader: Any, other: Any) -> bool:
    """Return whether both are DataLoaders, and have a sampler in common."""
    are_loaders = isinstance(loader, DataLoader) and isinstance(other, DataLoader)
    return are_loaders and any(x is y for x in samplers_of(loader) for y in samplers_of(other))
