"""The batches of a sampler in any epoch. They depend only on a seed, and on the state in which the script keeps the sampler.

Most samplers need only a new copy for each epoch. But some remember where their last loop has ended, and a new copy would
give the same samples again. One copy of such a sampler runs through all epochs, also in a learner that joins late.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from torch.utils.data import DataLoader

from plesio.processes import logs
from plesio.training.prepared.sampling.copies import SamplerCopy, copy_sampler, is_seedable, read_epoch, with_inner
from plesio.training.prepared.sampling.methods import assigned, script_may_rewind
from plesio.training.protocol import WRONG_SAMPLES
from plesio.training.tensors.seeds import mix, reseed, shared

LOST_STATE = (
    "a DataLoader's sampler changes itself in `__iter__`. It has a `set_epoch`, so plesio reads a new copy of it in each "
    f"epoch, and those changes are lost. So {WRONG_SAMPLES}, or repeat one order. Call `set_epoch` before each epoch, and "
    "compute the sampler's position from the epoch's number; or remove `set_epoch`"
)
SETS_DATA = (
    "a DataLoader's sampler changes the attribute `{}` of its data set between batches. plesio reads the whole sampler in "
    f"advance, so all batches get the last value. If the samples depend on it, {WRONG_SAMPLES}. "
    "Then yield the value with each index, as in `(index, size)`"
)
MOVED_TWICE = (
    "a DataLoader's sampler keeps a position between its loops, and the script changes the sampler, too. If the script sets "
    f"that position, it advances twice, and {WRONG_SAMPLES}. Then set it in a method of the sampler, such as `set_epoch`"
)
NO_COPY = (
    "a DataLoader's sampler keeps a generator or an iterator of itertools, which cannot be copied. So plesio's own loops "
    f"advance it, a restarted learner begins it again, and {WRONG_SAMPLES}. Keep a list and a position instead"
)
PLAIN = {int, str, np.int64, np.int32}  # samples that can be compared as they are
SHORT = 10_000  # entries; see `_data_state`
MARGIN = 8  # samples; a smaller difference between two epochs can be chance


@dataclass
class UsedCopy:
    """A copy of the sampler that has run through all epochs up to `epoch`. `first`: the samples of its first epoch."""

    copy: SamplerCopy
    seed: int
    epoch: int
    first: list[Any]
    newest: deque[list[Any]] = field(default_factory=lambda: deque(maxlen=3))  # the batches of its last epochs


class SamplerEpochs:
    """Reads epochs in any order. `since`: the sampler's first epoch; None: that of the next call of `read`."""

    def __init__(self, loader: DataLoader[Any], since: int | None) -> None:
        self._loader, self.since = loader, since
        self.repeatable = True  # false if the sampler cannot be copied, so that each use changes it
        self.warned = False
        self._streams: dict[int, int] = {}  # see `reseed`
        self._counters: dict[tuple[int, str], int] | None = None  # the first values of `_integers` that each loop increases
        self._used: UsedCopy | None = None
        self._continues: bool | None = None  # whether one copy must run through all epochs; None: not known yet

    def copy(self) -> SamplerCopy:
        """Return a new copy of the sampler, as the script has it now."""
        copy = copy_sampler(self._loader)
        self.repeatable &= not copy.failed
        return copy

    def take_over(self, former: SamplerEpochs) -> None:
        """If a reloaded DataLoader has the same batches as the former one, do not read all earlier epochs again."""
        new, old = self._loader, former._loader
        same = new.sampler is old.sampler and (new.batch_size, new.drop_last) == (old.batch_size, old.drop_last)
        same |= new.batch_sampler is not None and new.batch_sampler is old.batch_sampler
        if same and former._continues is not None:
            self._continues, self._used = former._continues, former._used if new.dataset is old.dataset else None

    def read(self, seed: int, epoch: int) -> list[Any]:
        """Return the samples of each batch of an epoch."""
        since = self.since = epoch if self.since is None else self.since
        follows = self._used is not None and (self._used.seed, epoch) == (seed, since + 1)
        if epoch == since or self._counters is None:
            batches = self._read_first(seed, since)
            if epoch == since:
                return batches
        if epoch > since and self._continues is None:
            self._examine(seed, since, follows=follows)
        continued = self._continued(seed, since, epoch) if self._continues and epoch > since else []
        return continued or self._read_new(self.copy(), seed, epoch)

    def _read_first(self, seed: int, since: int) -> list[Any]:
        """Read the sampler's first epoch. Keep the copy for `_examine`, if further loops over it are safe."""
        copy = self.copy()
        parts = [part for part in self._parts(copy) if part is not None]
        is_whole = set(map(id, parts)) <= set(map(id, copy.objects))  # a sampler that the data set holds is not copied
        if not is_whole or self._continues is not None or any(map(script_may_rewind, parts)):
            return self._read_new(copy, seed, since)
        before, batches = self._data_state(), self._read_new(copy, seed, since)
        if before == self._data_state():
            self._used = UsedCopy(copy, seed, since, _samples(batches))
        else:  # each further loop would advance the data set
            self._continues = False
        return batches

    def _examine(self, seed: int, since: int, *, follows: bool) -> None:
        """Find out whether one copy must run through all epochs. `follows`: whether the script begins its second epoch.

        If `__iter__` and `set_epoch` both advance a sampler, such a copy would advance twice. So only warn in that case.
        """
        used, self._used, self._continues = self._used, None, False
        with suppress(Exception):  # the sampler may need a call from the script before each loop
            if used is None or (again := _samples(self._read(used.copy, used.seed, since))) == used.first:
                return
            if not any(hasattr(part, "set_epoch") for part in self._parts(used.copy)):
                copy = self.copy()
                first, second = (_samples(self._read(copy, seed, epoch)) for epoch in (since, since + 1))
                self._continues = _loses_state(first, second, _samples(self._read_new(self.copy(), seed, since + 1)))
            elif _loses_state(used.first, again, _samples(self._read_new(self.copy(), seed, since + 1))) and follows:
                self._warn(LOST_STATE)

    def _continued(self, seed: int, since: int, epoch: int) -> list[Any]:
        """Return an epoch of the copy that runs through all epochs. Begin anew if the script has changed the sampler."""
        first, used = _samples(self._read(copy := self.copy(), seed, since)), self._used
        if used is not None and used.seed == seed and used.first != first:
            self._warn(MOVED_TWICE)
        if used is None or (used.seed, used.first) != (seed, first) or epoch <= used.epoch - len(used.newest):
            used = self._used = UsedCopy(copy, seed, since, first)
        while used.epoch < epoch:
            used.epoch += 1
            used.newest.append(self._read(used.copy, seed, used.epoch))
        return used.newest[epoch - used.epoch - 1]

    def _read_new(self, copy: SamplerCopy, seed: int, epoch: int) -> list[Any]:
        """Read an epoch from an unused copy. First advance the counters that each earlier loop would have increased."""
        parts = self._parts(copy)
        for (index, name), first in (self._counters or {}).items():
            if index < len(parts) and hasattr(parts[index], name):  # the script may have replaced inner samplers
                setattr(parts[index], name, first + max(0, epoch - (self.since or 0)))
        before, batches = _integers(parts), self._read(copy, seed, epoch)
        if self._counters is None:
            after = _integers(parts)
            self._counters = {key: n for key, n in before.items() if after.get(key) == n + 1}
        return batches

    def _read(self, copy: SamplerCopy, seed: int, epoch: int) -> list[Any]:
        """Seed all generators for this epoch, and loop over the sampler once."""
        if copy.has_iterator:
            self._warn(NO_COPY)
        own = mix(seed, epoch)
        for index, part in enumerate(filter(is_seedable, with_inner([copy.sampler], self._loader.dataset))):
            part.initial_seed, part.epoch = mix(own, index) if index else own, 0
        reseed((*self._parts(copy), self._loader, *copy.objects), own, self._streams)
        with shared(own):
            batches = read_epoch(self._loader, copy.sampler)
            return list(self._watching_data(batches) if copy.objects and not self._loader.num_workers else batches)

    def _watching_data(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches. Warn if the sampler changes a number, a text or a tuple of the data set between them."""
        attributes, first = getattr(self._loader.dataset, "__dict__", {}), None
        for batch in batches:
            if first is None:
                first = data_settings(self._loader.dataset)
            for name, value in first.items():
                if (now := attributes.get(name)) is not value and _is_setting(now) and now != value:
                    self._warn(SETS_DATA.format(name))
            yield batch

    def _data_state(self) -> object:
        """Return the `data_settings`, and the data set's short lists and dicts, in which a sampler may keep positions."""
        values = getattr(self._loader.dataset, "__dict__", {}).values()
        short = (x.values() if type(x) is dict else x for x in values if type(x) in (list, dict) and len(x) <= SHORT)
        return data_settings(self._loader.dataset), [[n for n in numbers if type(n) is int] for numbers in short]

    def _parts(self, copy: SamplerCopy) -> tuple[Any, ...]:
        return copy.sampler, getattr(copy.sampler, "sampler", None), *with_inner([copy.sampler], self._loader.dataset)

    def _warn(self, text: str) -> None:
        if not self.warned:
            self.warned = True
            logs.warn(text)


def data_settings(data: Any) -> dict[str, Any]:
    """Return the numbers, texts and tuples of a data set, except those that its `__getitem__` sets, as for a cache."""
    own = assigned(data, "__getitem__", "__len__")
    return {name: x for name, x in getattr(data, "__dict__", {}).items() if name not in own and _is_setting(x)}


def _is_setting(value: Any) -> bool:
    return all(map(_is_setting, value)) if isinstance(value, tuple) else isinstance(value, int | float | str)


def _integers(parts: tuple[Any, ...]) -> dict[tuple[int, str], int]:
    """Return the integer attributes of those samplers that have no `set_epoch`, by the sampler's index and their name."""
    own = {index: getattr(part, "__dict__", {}) for index, part in enumerate(parts) if not hasattr(part, "set_epoch")}
    return {(index, name): n for index, values in own.items() for name, n in values.items() if type(n) is int}


def _samples(batches: list[Any]) -> list[Any]:
    """Return the samples of all batches in a form that can be compared."""
    return [key for batch in map(_key, batches) for key in (batch if isinstance(batch, tuple) else [batch])]


def _key(value: Any) -> Any:
    if isinstance(value, int | float | str):
        return value
    if type(value) is list and PLAIN.issuperset(map(type, value)):  # much faster
        return tuple(value)
    if hasattr(value, "tolist"):
        return _key(value.tolist())
    if isinstance(value, list | tuple | range | dict):
        return tuple(map(_key, value.values() if isinstance(value, dict) else value))
    return None


def _loses_state(first: list[Any], used: list[Any], new: list[Any]) -> bool:
    """Return whether a `new` copy's second epoch is much more like the `first` epoch than that of the `used` copy is."""
    if 2 * len(used) < len(first):  # a loop empties the sampler, and the script fills it again
        return False
    seen = set(first)
    stays = len(set(used) - seen) > 2 * len(set(new) - seen) + MARGIN
    keeps_length = len(new) == len(first) and abs(len(used) - len(first)) > MARGIN + len(first) // 20
    return stays or keeps_length or first == new != used
