"""The batches that a learner has drawn from its units, and that its script has not got yet.

A run has the same number of units in each epoch, but a sampler can yield another number of batches each time. So a unit
stands for zero, one or several batches.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Any, NamedTuple

from plesio.signal_safe import guarded
from plesio.training.core.units import UnitId


def batches_of(unit: UnitId, units: int, batches: int) -> range:
    """Return the numbers of a unit's batches, if an epoch has so many units and batches. The last unit is never empty."""
    return range(unit[1] * batches // units, (unit[1] + 1) * batches // units)


def count_of(samples: Any) -> int:
    """Return how many samples a sampler has chosen for a batch."""
    return len(samples) if isinstance(samples, (list, tuple, range)) or getattr(samples, "ndim", 0) > 0 else 1


class MeanSize:
    """Estimates the sizes of batches from what a sampler has chosen. A collated batch does not reliably show its size."""

    def __init__(self) -> None:
        self._samples = self._batches = 0
        self._rest = 0.0  # what rounding has left out so far

    def add(self, samples: Any) -> Any:
        """Count the samples of a batch, and return them."""
        self._samples, self._batches = self._samples + count_of(samples), self._batches + 1
        return samples

    def take(self) -> int:
        """Return the mean size, rounded so that the sum of all results stays right; 1 if there is no sampler."""
        self._rest += self._samples / self._batches if self._batches else 1
        self._rest -= (size := round(self._rest))
        return size


class DrawnBatch(NamedTuple):
    unit: UnitId
    of_unit: range  # the numbers of all batches of the unit
    number: int  # the number of this batch in its epoch
    samples: Any
    rejoins: int  # how often the learner had joined again when it drew the unit


class _Loop:
    """One loop over the inner DataLoader, whose `__iter__` may read ahead in a thread.

    `draw` can change the weights. So the script holds `turn`, except while it waits for a batch.
    """

    def __init__(self, draw: Callable[[], list[DrawnBatch]]) -> None:
        self.draw, self.turn, self.thread = draw, guarded(threading.Lock()), threading.get_ident()
        self.has_ended = self.has_reader = False
        self.error: BaseException | None = None  # what `draw` has raised in the reading thread


class Drawn:
    """The sampler of DealtLoader's inner DataLoader. `batches`: the drawn batches that were not yielded yet.

    `own_part` returns this rank's samples of a batch.
    """

    def __init__(self, own_part: Callable[[Any], Any]) -> None:
        self._own_part = own_part
        self.batches: deque[DrawnBatch] = deque()
        self._unloaded: deque[DrawnBatch] = deque()  # the batches among them that the DataLoader has not asked for
        self._loop = _Loop(list)

    def load(self, loader: Iterable[Any], draw: Callable[[], list[DrawnBatch]]) -> Iterator[Any]:
        """Yield the batches of the inner DataLoader. `draw` returns those of the next unit, or [] if there is none now."""
        loop = self._loop = _Loop(draw)
        self.batches.clear()
        self._unloaded.clear()
        try:
            for batch in loader:
                with loop.turn:
                    if loop.error is not None:
                        break
                    yield batch
            else:
                loop.has_reader = False
        finally:
            if not sys.is_finalizing():  # at the interpreter's end, a daemon thread can hold the lock for ever
                with loop.turn:
                    loop.has_ended = True
        if loop.error is not None:
            raise loop.error

    @property
    def has_reader(self) -> bool:
        """Whether a thread of the last loop may still take batches from the DataLoader's persistent workers."""
        return self._loop.has_reader

    def __iter__(self) -> Iterator[Any]:
        return map(self._next, repeat(self._loop))  # unlike a generator, this can go on after StopIteration

    def _next(self, loop: _Loop) -> Any:
        loop.has_reader |= threading.get_ident() != loop.thread
        with loop.turn:
            if not (self._unloaded or loop.has_ended):
                try:
                    self._unloaded.extend(loop.draw())
                except BaseException as error:
                    if threading.get_ident() == loop.thread:
                        raise
                    loop.error, loop.has_ended = error, True  # `load` raises it; a dead thread would hang the script
                self.batches.extend(self._unloaded)
            if loop.has_ended or not self._unloaded:
                raise StopIteration
            return self._own_part(self._unloaded.popleft().samples)
