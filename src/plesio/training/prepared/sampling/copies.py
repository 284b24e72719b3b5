"""Copies a DataLoader's sampler, and reads one epoch of the copy."""

from __future__ import annotations

import copy
import copyreg
import gc
import itertools
from collections.abc import Iterator, Sized
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import DataLoader, Sampler

from plesio.errors import UserError

MANY_SAMPLES = 10_000_000
SPARE_BATCHES = 10_000  # a sampler may always yield this many batches more than its loader's length


class SamplerCopy(NamedTuple):
    """A sampler, and all objects that were copied with it. Without such objects, it is the user's own sampler.

    `failed`: whether the sampler needs a copy, but something in it, such as an open file, cannot be copied.
    `has_iterator`: whether the copy has failed because of a generator or an iterator of itertools.
    """

    sampler: Any
    objects: tuple[Any, ...] = ()
    failed: bool = False
    has_iterator: bool = False


def copy_sampler(loader: DataLoader[Any]) -> SamplerCopy:
    """Copy a loader's sampler, because its use may change it. The samplers of torch need no copy."""
    found: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    data = loader.dataset
    if all(type(part).__module__.startswith("torch.utils.data") for part in (found, loader.sampler)):
        return SamplerCopy(found)
    kept = {id(part): part for part in (data, *getattr(data, "__dict__", {}).values())}  # do not copy the data
    copyreg.dispatch_table[itertools.cycle] = _reduce_cycle  # since Python 3.14, itertools cannot copy its objects
    try:
        copied = copy.deepcopy(found, kept)
    except (TypeError, RuntimeError) as error:
        return SamplerCopy(found, failed=True, has_iterator="'itertools." in str(error) or "'generator'" in str(error))
    finally:
        copyreg.dispatch_table.pop(itertools.cycle, None)
    return SamplerCopy(copied, tuple(new for old, new in kept.items() if id(new) != old))


def _reduce_cycle(cycle: Any) -> tuple[Any, ...]:
    *rest, seen = (x for x in gc.get_referents(cycle) if x is not itertools.cycle)  # `rest`: the source, until it has ended
    return _cycle_of, (*rest, seen) if rest else ([next(cycle) for _ in seen],)  # one full loop keeps the position


def _cycle_of(*parts: Any) -> Iterator[Any]:
    return itertools.cycle(itertools.chain(*parts))


def with_inner(samplers: list[Any], dataset: Any) -> list[Any]:
    """Return these samplers and those that they wrap, at any depth. Leave out `dataset`, which can be its own sampler."""
    found, waiting = dict[int, Any](), list(samplers)
    while waiting:
        if (part := waiting.pop()) is None or part is dataset or id(part) in found:
            continue
        found[id(part)] = part
        for name, value in getattr(part, "__dict__", {}).items():
            if isinstance(value, dict) and isinstance(next(iter(value.values()), None), Sampler):
                waiting += [value[key] for key in sorted(value, key=lambda key: key if isinstance(key, str) else "")]
            elif type(value).__name__ == "_DatasetSamplerWrapper":  # Lightning keeps the user's sampler in it
                waiting.append(getattr(value, "_sampler", None))
            elif isinstance(value, list | tuple) and value and isinstance(value[0], Sampler):
                waiting += value
            elif isinstance(value, Sampler) or name in ("sampler", "batch_sampler"):
                waiting.append(value)
    return list(found.values())


def is_seedable(sampler: Any) -> bool:
    """Return whether this is accelerate's sampler, which uses its epoch only as a seed."""
    return any(base.__name__ == "SeedableRandomSampler" for base in type(sampler).__mro__)


def is_endless(loader: DataLoader[Any]) -> bool:
    """Return whether a loader has no length, or draws its samples so often that the script will never finish an epoch."""
    try:
        samples = len(loader) * (loader.batch_size or 1)
    except TypeError:
        return True
    return samples > MANY_SAMPLES and isinstance(loader.dataset, Sized) and samples > 10 * len(loader.dataset)


def snapshot(batch: Any) -> Any:
    """Copy a list or an array of samples, because a sampler may fill it again for its next batch."""
    return batch.copy() if type(batch) in (list, np.ndarray) else batch


def read_epoch(loader: DataLoader[Any], sampler: Any) -> Iterator[Any]:
    """Yield the samples of each batch of `sampler`. Raises UserError if it goes far beyond `len(loader)`."""
    if not isinstance(loader, DataLoader) or is_endless(loader):  # it has no length that tells the size of an epoch
        yield from map(snapshot, sampler)
        return
    length, samples = len(loader), 0
    most_samples = 10 * len(loader.dataset) if isinstance(loader.dataset, Sized) else 0
    for count, batch in enumerate(sampler, 1):
        yield snapshot(batch)
        samples += max(1, len(batch)) if isinstance(batch, (list, tuple)) else loader.batch_size or 1
        if count > 10 * length + SPARE_BATCHES and samples > most_samples:
            raise UserError(
                f"len(loader) is {length}, but the loader's sampler has not ended after {count} batches. plesio "
                "reads all batches of an epoch in advance, so the sampler must end after one epoch. If it repeats to keep "
                "the workers alive, use an ordinary DataLoader with `persistent_workers=True` instead"
            )
