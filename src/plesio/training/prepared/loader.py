"""DataLoaders that divide their batches among the learners."""

from __future__ import annotations

import gc
import itertools
import sys
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from plesio.errors import UserError
from plesio.records import Dataset
from plesio.training.core.units import UnitId
from plesio.training.prepared.batches import tokens_in
from plesio.training.prepared.order import BatchOrder, load
from plesio.training.prepared.script import PreparedScript
from plesio.training.prepared.seeds import mix

MAX_UNTRAINED = 64  # the most batches that a late learner gets without training on them; see `_untrained_batches`
UNUSED = 8  # if the script has not trained on its first UNUSED batches, assume that it only reads the data


class PreparedLoader:
    """A DataLoader whose batches are divided among the learners, if the script trains with them.

    A script that only reads its data gets all batches, for example to measure the accuracy or the mean of the data.
    All other attributes are those of the DataLoader.

    `len(loader)` is one learner's part of the batches, if all learners are equally fast. After a pass, it is the number
    of batches that the script got, so that the script can compute averages. `len(loader.dataset)` counts samples likewise.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript) -> None:
        self._loader = loader
        self._script = script
        # Whether learners shared the last pass's batches; None: there was no pass yet.
        self._divided: bool | None = None
        self._passing = False  # whether the script loops over this loader now
        self._got = 0, 0  # how many batches and samples the script got in the last pass in which it trained
        self._optimizers_made = 0  # value of `PreparedScript.optimizers_made` when the newest training loop began
        self._epoch = 0
        self.trains = False  # whether the script is known to train with this loader

    def __getattr__(self, name: str) -> Any:
        if name == "_loader":  # not set yet, e.g. in copy.copy; the last line would recurse forever
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return self._length(len(self._loader), self._got[0])

    @property
    def dataset(self) -> Any:
        """The data, but with the length of this learner's part."""
        data = self._loader.dataset
        if self._divided is False or self._script.learners == 1 or not hasattr(data, "__len__"):
            return data
        return PartOf(data, self._length(len(data), self._got[1]))

    def _length(self, whole: int, got: int) -> int:
        """Return the length that the script sees. `whole`: the length of all data. `got`: how much the last loop got.

        Before and during a loop, return one learner's part of `whole`. After the loop, return `got`, so that the script can
        compute averages.
        If the script then makes an optimizer, return the part again, because the script plans its next loop.
        """
        if self._divided is False:
            return whole
        after_pass = not self._passing and self._optimizers_made == self._script.optimizers_made
        return got if got and after_pass else -(-whole // self._script.learners)

    def __iter__(self) -> Iterator[Any]:
        if not torch.is_grad_enabled():
            self._divided = False
            yield from self._loader
            return
        former, before = (self._divided, self._got), self._script.activity
        self._passing, self._divided, self._got = True, True, (0, 0)
        self._optimizers_made = self._script.optimizers_made
        with self._script.passing():
            try:
                yield from self._part()
            finally:
                self._passing = False
                if self._script.activity == before:
                    self._divided, self._got = former

    def _part(self) -> Iterator[Any]:
        """Yield this learner's batches of the next epoch, or all if the script does not train with them."""
        raise NotImplementedError

    def _count(self, samples: int, batch: Any) -> None:
        self._got = self._got[0] + 1, self._got[1] + samples
        self._script.begin_batch()
        self._script.count(tokens_in(batch) or samples)


class DealtLoader(PreparedLoader):
    """A DataLoader whose batches the coordinator assigns: in each epoch, each batch to one learner.

    A pass over the loader is one epoch. The pass ends when the learner's model contains all batches of the epoch, no matter
    which learner trained them.
    If no batch is free at first, the script gets a batch that does not count: see `_untrained_batches`.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript) -> None:
        super().__init__(loader, script)
        self._order = BatchOrder(loader)
        self._drawn = Drawn()
        self._inner: DataLoader[Any] | None = None
        self._check: int | None = None  # see Dataset.check
        self._zipped = False  # whether the script has used this loader and another one at the same time

    @property
    def last(self) -> bool:
        """Whether this learner has no further batch for now, after the one that the loader has yielded.

        The pass can still go on: if another learner dies, its batches are free again.
        """
        if not self._divided or self._drawn.units:
            return False
        return not self._script.engine.has_next(self._dataset(), self._epoch)

    def _part(self) -> Iterator[Any]:
        script, before = self._script, self._script.activity
        goes_on = True
        while goes_on:
            seen: set[int] = set()  # the batches that the script has got
            yield from self._deal(seen, lambda: script.activity == before and not self.trains)
            if script.activity != before or self.trains:
                self._epoch += 1
                return
            script.put_back([], untrained=True)
            rest = [samples for index, samples in enumerate(self._batches(self._epoch)) if index not in seen]
            for batch in load(self._loader, rest):
                yield batch
                if script.activity != before:  # the script trains after all: it had only skipped some batches
                    break
            goes_on = script.activity != before

    def _deal(self, seen: set[int], unused: Callable[[], bool]) -> Iterator[Any]:
        """Yield the epoch's batches for this learner. End early if the script does not train with them."""
        script, engine, dataset = self._script, self._script.engine, self._dataset()
        if script.late and script.checkpoints.ignored:  # the script resumes a checkpoint: begin with the run's epoch
            unit = engine.next_unit(dataset, 1)
            if unit is not None:
                self._epoch = unit[0]
                engine.participant.units.waiting.appendleft(unit)
        unit = engine.next_unit(dataset, 1, self._epoch, wait=False)  # the answer also tells with which seed to shuffle
        if script.late:  # the run had begun before this learner joined, and this is its first pass
            if unit is not None:
                engine.participant.units.waiting.appendleft(unit)
                unit = None
            yield from self._untrained_batches(MAX_UNTRAINED, seen)
        elif unit is None:
            yield from self._untrained_batches(1, seen)
        while unit is not None or not (seen and unused()):
            if unit is None:
                unit = engine.next_unit(dataset, 1, self._epoch)
            if unit is None:
                return
            for batch in self._load(self._drawing(dataset, unit)):
                begun, rejoins = self._drawn.units.popleft()
                if rejoins == script.rejoins:  # otherwise the learner has joined again, and lost the unit
                    seen.add(begun[1])
                    engine.participant.units.begin(begun)
                    self._count(self._size(begun), batch)
                    yield batch
                    if script.passes > 1 and not self._zipped:
                        self._refuse_repeated()
                    if len(seen) >= UNUSED and unused():
                        return
            unit = None

    def _refuse_repeated(self) -> None:
        """Raise UserError for `zip(cycle(self), other)`: the learners' loops would end at different steps."""
        self._zipped = True
        sources = gc.get_referents(*(found for found in gc.get_objects() if type(found) is itertools.cycle))
        owners = [source.gi_frame.f_locals.get("self") for source in sources if getattr(source, "gi_frame", None)]
        repeated = [owner for owner in owners if isinstance(owner, PreparedLoader)]
        if self in repeated and len(repeated) < self._script.passes:
            raise UserError(
                "the script repeats its first loader with `cycle`, so the learners' epochs would drift apart; give "
                "run.prepare the other loader first, and let it shuffle, or leave the repeated loader out of run.prepare"
            )

    def _drawing(self, dataset: Dataset, first: UnitId) -> Callable[[], Any]:
        """Return a function for `Drawn.draw`. The function draws the unit `first`, and then further free units."""
        units = [first]

        def draw() -> Any:
            unit = units.pop() if units else self._script.engine.unit_in_advance(dataset, self._epoch)
            return None if unit is None else ((unit, self._script.rejoins), self._samples_of(unit))

        return draw

    def _load(self, draw: Any) -> Iterator[Any]:
        """Yield the batches that `draw` returns, as the user's DataLoader would load them."""
        if self._inner is None:
            self._inner = load(self._loader, self._drawn)
        self._drawn.draw = draw
        self._drawn.units.clear()
        finished = False
        try:
            yield from self._inner
            finished = True
        finally:
            if not finished:  # the script has left its loop
                self._script.put_back([unit for unit, rejoins in self._drawn.units if rejoins == self._script.rejoins])

    def _untrained_batches(self, batches: int, seen: set[int]) -> Iterator[Any]:
        """Yield a batch, and ignore optimizer steps on it. For a late learner, yield more until the script tries a step.

        `batches`: the largest number of such batches. A learner that joins late still begins with the first epoch. In
        each epoch that is over, it gets only such batches. So the script's variables and schedules are right, and code
        after its loop finds a last batch.
        """
        order = self._batches(self._epoch)
        with self._script.ignoring_steps():
            for index, samples in enumerate(order[:batches]):
                seen.add(index)
                self._got = self._got[0] + 1, self._got[1] + self._size((self._epoch, index))
                yield from load(self._loader, [samples])
                if not self._script.late:
                    break

    def _dataset(self) -> Dataset:
        loader = self._loader
        plain = type(loader.batch_sampler) is BatchSampler and loader.batch_size
        size = int(loader.batch_size or 1) if plain else 1
        samples = len(loader.sampler) if plain and not loader.drop_last else len(loader) * size  # type: ignore[arg-type]
        if self._check is None:
            self._check = self._order.checksum()
        return Dataset(samples, size, self._script.epochs, torch.initial_seed() % 2**31, self._check)

    def _size(self, unit: UnitId) -> int:
        samples = self._samples_of(unit)
        return len(samples) if isinstance(samples, (list, tuple)) else 1

    def _batches(self, epoch: int) -> list[Any]:
        return self._order.batches(self._script.engine.participant.units.seed, epoch)

    def _samples_of(self, unit: UnitId) -> Any:
        return self.samples(unit, self._script.engine.participant.units.seed)

    def samples(self, unit: UnitId, seed: int) -> Any:
        """Return the samples of a unit. They are the same on all learners that use this seed."""
        found = self._order.batches(seed, unit[0])
        return found[unit[1] % len(found)]


class Drawn:
    """The sampler of DealtLoader's inner DataLoader. `units`: the drawn units whose batches were not yielded yet."""

    def __init__(self) -> None:
        self.units: deque[tuple[UnitId, int]] = deque()  # (unit, `rejoins` when it was drawn)
        self.draw: Any = None  # a function that returns the next (unit, its samples), or None if there is none for now

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        found = self.draw()
        if found is None:
            raise StopIteration
        self.units.append(found[0])
        return found[1]


class SplitLoader(PreparedLoader):
    """A loader that gives each learner every n-th batch or record.

    It is used for data that can only be read in order, and for a script's second loader.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript, number: int) -> None:
        super().__init__(loader, script)
        self._number = number  # which of the script's loaders this is: 1, 2 and so on
        self._missed = script.steps // script.learners if script.late else 0  # number of batches to skip
        self._told = False
        self._order = BatchOrder(loader)

    def _part(self) -> Iterator[Any]:
        script, before = self._script, self._script.activity
        for part in self._parts():
            for batch in self._after_missed(part):
                self._count(self._loader.batch_size or 1, batch)
                yield batch
                if not self._told and script.activity != before:
                    self._tell()
            if script.activity != before or self.trains:
                break  # a script that trains must not get the other learners' parts
        self._epoch += 1

    def _after_missed(self, part: DataLoader[Any]) -> Iterator[Any]:
        """Yield the batches of `part`. A learner that joins late skips one batch for each step that it has missed."""
        if not any(model.training for model in self._script.models):
            yield from part
            return
        batch = None
        for batch in part:
            if self._missed <= 0:
                yield batch
            self._missed -= 1
        if self._missed >= 0 and batch is not None:  # all batches were skipped, but code after the loop may need one
            with self._script.ignoring_steps():
                yield batch

    def _tell(self) -> None:
        """Warn the user that data can be lost if a learner dies. Only the learner with index 0 prints this, once."""
        self._told = True
        if self._script.index == 0 and self._script.learners > 1:
            in_order = isinstance(self._loader.dataset, IterableDataset)
            why = (
                "a DataLoader can only read its data in order"
                if in_order
                else "this script trains with a second DataLoader"
            )
            print(
                f"plesio: {why}, so each learner trains on a fixed part of the data; if a learner dies, no other "
                "learner trains on its part in this epoch",
                file=sys.stderr,
            )

    def _parts(self) -> Iterator[DataLoader[Any]]:
        """Yield a loader for this learner's part of the data, and then loaders for the parts of the other learners."""
        loader, index, count = self._loader, self._script.index % self._script.learners, self._script.learners
        if isinstance(loader.dataset, IterableDataset):
            for turn in range(count):
                part = load(loader, loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
                part.__dict__["dataset"] = EveryNth(loader.dataset, (index + turn) % count, count)
                yield part
            return
        try:
            len(loader)
        except TypeError:
            yield load(loader, self._order.endless(index, count))
            return
        found = self._order.batches(mix(self._script.engine.participant.units.seed, self._number), self._epoch)
        own = [(index + turn) % len(found) for turn in range(0, len(found), count)]  # the same length for each learner
        yield load(loader, [found[n] for n in own])
        yield load(loader, [samples for n, samples in enumerate(found) if n not in own])


class EveryNth(IterableDataset[Any]):
    """Every `count`-th record of a dataset, beginning at `index`. Other attributes come from the dataset."""

    def __init__(self, records: Any, index: int, count: int) -> None:
        self.__dict__.update(records=records, index=index, count=count)

    def __iter__(self) -> Iterator[Any]:
        return itertools.islice(iter(self.records), self.index, None, self.count)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "records" not in self.__dict__:
            raise AttributeError(name)
        return getattr(self.records, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.records, name, value)


class PartOf:
    """Behaves like the data set `data`, but `len` returns `length`. Only torch's DataLoader gets `len(data)`."""

    def __init__(self, data: Any, length: int) -> None:
        self.__dict__.update(_data=data, _length=length)

    def __len__(self) -> int:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if caller.startswith("torch.utils.data"):  # a DataLoader must draw from all samples
            return len(self._data)
        return self._length  # type: ignore[no-any-return]

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._data)

    def __getitem__(self, index: Any) -> Any:
        return self._data[index]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._data, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._data, name, value)
