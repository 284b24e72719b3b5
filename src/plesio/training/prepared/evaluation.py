"""Measures held-out data together with the other learners; see `Run.evaluate_on`."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from zlib import crc32

import torch
from torch.utils.data import DataLoader, IterableDataset

from plesio.errors import UserError
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared.batches import kept_samples, size_of
from plesio.training.prepared.loader import PreparedLoader
from plesio.training.prepared.order import BatchOrder, ignoring_index, load, without_repeats
from plesio.training.prepared.place import call_path
from plesio.training.prepared.script import PreparedScript

PARTS = 8  # the data are divided into this many parts per learner

Measure = Callable[[Any], float | Mapping[str, float]]


class Sums:
    """Sums of the values that the user's function returns for batches, each one weighted by the size of its batch."""

    def __init__(self, measure: Measure) -> None:
        self.measure = measure
        self.names: list[str] | None = None  # the names of the values; None: the function returns one number
        self.weight = 0.0
        self.values: list[float] = []

    def add(self, size: int, batch: Any) -> None:
        found = self.measure(batch)
        if isinstance(found, Mapping):
            self.names = sorted(found)
            values = [float(found[name]) for name in self.names]
        else:
            values = [float(found)]
        self.values = [
            old + size * float(new) for old, new in zip(self.values or [0.0] * len(values), values, strict=True)
        ]
        self.weight += size

    def means(self, weight: float, values: tuple[float, ...]) -> Any:
        """Return the means in the form in which the user's function returns values."""
        if not weight:
            raise UserError("run.evaluate_on(...) got a loader without batches")
        found = [value / weight for value in values]
        return found[0] if self.names is None else dict(zip(self.names, found, strict=True))


def next_name(engine: LearnerEngine, script: PreparedScript | None, calls: Counter[tuple[str, str]]) -> str:
    """Return the name of the evaluation that the script begins now. Learners share an evaluation if the names are equal.

    `calls`: the number of earlier calls, by their place in the script and their point of the training.
    """
    place = call_path()
    point = _point(engine, script, has_counted=(place, "") in calls)
    calls[place, point] += 1
    name = f"{place} {point} {calls[place, point]}"
    if engine.participant.came_late and engine.participant.first.held:
        # measure again: the run's result can be that of an older model, but this learner saves the newest one
        return f"{name} {engine.settings.incarnation}"
    return name


def _point(engine: LearnerEngine, script: PreparedScript | None, has_counted: bool) -> str:
    """Describe where the training is. Return '' if the number of the script's calls tells that.

    `has_counted`: whether an earlier result for this place was ''. So a late learner has made this call in its replay.
    """
    has_all_calls, version = not engine.participant.came_late, f"merged {engine.arrivals.steps}"
    if script is None:
        return "" if has_all_calls else version
    epoch = -1 if script.dealt is None else script.dealt.exact_epoch()
    if epoch >= 0 and script.passed and (script.between_passes or script.resumption.is_after_epoch):
        return f"epoch {epoch}"
    if script.loads and not (script.resumed or script.passes):
        has_all_calls |= script.replaying or (has_counted and script.position.has_own_steps)
    if has_all_calls and (epoch < 0 or not script.own_steps):  # within a dealt epoch, a fast learner can call more often
        return ""
    has_read_step = script.counts_steps and script.step_reads.own_steps >= script.own_steps - 1
    return f"step {script.step_reads.shown}" if has_read_step else version


def evaluate(engine: LearnerEngine | None, loader: DataLoader[Any], measure: Measure, name: str, learners: int) -> Any:
    """Return the mean of `measure(batch)` over all samples of the loader.

    `name`: identifies this evaluation in the run. `learners`: how many learners the run has.
    """
    if isinstance(loader, PreparedLoader) and loader.move is None:
        loader = loader._loader
    data = getattr(loader, "dataset", None)
    is_divisible = not (data is None or isinstance(data, IterableDataset) or ignoring_index(data))
    with torch.no_grad():
        found = _share(engine, loader, measure, name, learners) if engine is not None and is_divisible else None
        if found is not None:
            return found
        whole = Sums(measure)
        for size, batch in _with_sizes(loader):
            whole.add(size, batch)
        return whole.means(whole.weight, tuple(whole.values))


def _share(engine: LearnerEngine, loader: DataLoader[Any], measure: Measure, name: str, learners: int) -> Any:
    """Measure parts of the data until all learners together have measured all. Returns None if no answer can come."""
    loader = without_repeats(loader)
    batches = BatchOrder(loader).batches(crc32(name.encode()), 0)  # all learners must shuffle alike
    parts = max(1, min(len(batches), PARTS * learners))
    own = Sums(measure)
    answer = engine.ask_part(name, parts, keeps_model=True)  # the script may have swapped in other weights, as for an EMA
    while answer is not None and answer.part is not None:
        own = Sums(measure)
        for size, batch in _with_sizes(load(loader, batches[answer.part :: parts])):
            own.add(size, batch)
        answer = engine.ask_part(name, parts, answer.part, own.weight, tuple(own.values), keeps_model=True)
    if answer is None:
        return None
    if not own.weight and batches:  # this learner measured no part; measure a batch to get the values' names
        own.add(1, next(iter(loader)))
    return own.means(answer.weight, answer.sums)


def _with_sizes(loader: Any) -> Iterator[tuple[int, Any]]:
    """Yield each batch with its number of samples. That number is a guess unless torch's own loop collates the batch."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__ or loader.batch_sampler is None:
        return ((size_of(batch), batch) for batch in loader)
    counting: Iterable[tuple[int, Any]] = copy.copy(loader)
    vars(counting).update(collate_fn=partial(_collate_and_count, loader.collate_fn, loader.batch_size or 1), _iterator=None)
    return iter(counting)


def _collate_and_count(collate: Callable[[Any], Any], batch_size: int, samples: Any) -> tuple[int, Any]:
    listed = list(samples) if type(samples) is list else []
    if len(listed) == 1 < batch_size:  # one sample does not show whether `collate` joins rows, so count a pair
        with suppress(TypeError, RuntimeError):  # the sample cannot be copied
            pair = [copy.deepcopy(listed[0]) for _ in range(2)]
            return -(-_collate_and_count(collate, 2, pair)[0] // 2), collate(samples)
    batch = collate(samples)
    if not listed or batch is listed[0]:  # the data set has already made a batch
        return size_of(batch), batch
    return kept_samples(batch, [sample for sample in listed if sample is not None]), batch
