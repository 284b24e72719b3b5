"""Lets a script's loaders take turns with the run's epochs, as in continual learning or progressive growing."""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Generator
from contextlib import closing
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from plesio.processes import logs
from plesio.training.prepared.dealt import DealtLoader
from plesio.training.prepared.loader import LoaderIterator
from plesio.training.prepared.order import is_in_order
from plesio.training.prepared.script import PreparedScript
from plesio.training.prepared.split import SplitLoader

MOST_GROWTH = 4  # plesio warns if a new loader has more than this many batches for each unit
GROWN = (
    "the new DataLoader has {} batches, but the run divides each epoch into only {} parts, one for each batch of its first "
    "epoch. So learners can be idle, and a kill or a stop can lose the rest of a part. Begin with a larger epoch"
)


class TurnLoader(DealtLoader, SplitLoader):
    """A loader that is dealt in passes in which the script trains with it alone. In other passes, it is split.

    The coordinator deals for one loader at a time: `PreparedScript.dealt`. Each of its passes is one epoch of the run.
    `PreparedScript.main` defines the run's units, and it is the dealt one if a loop uses several loaders.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript) -> None:
        super().__init__(loader, script)
        self._deals = False  # whether the pass under way is dealt
        self._dealing: Generator[Any] | None = None  # the dealt pass under way
        self._iterators: weakref.WeakSet[Generator[Any, None, Any]] = weakref.WeakSet()
        self._edges = 0  # how often a pass of this loader has begun or ended
        self._main_edges = 0  # `_edges` of the main loader when the script last called `iter` on this one

    def __iter__(self) -> LoaderIterator:
        assert isinstance(self._script.main, TurnLoader)
        self._main_edges = self._script.main._edges
        iterator = super().__iter__()
        self._iterators.add(iterator.batches)
        return iterator

    @property
    def last(self) -> bool:
        """See DealtLoader. Raises AttributeError in a split pass, where the loader's length tells which batch is last."""
        if not (self._deals if self._passing else self._script.main is self):
            raise AttributeError("last")
        return super().last

    def replace(self, loader: DataLoader[Any]) -> None:
        if self._declared is not None and len(loader) > MOST_GROWTH * self._declared.units >= len(self._loader):
            logs.warn(GROWN.format(len(loader), self._declared.units))
        super().replace(loader)
        self._inner = None  # persistent workers have the former data

    def _part(self) -> Generator[Any]:
        self._edges += 1
        try:
            self._deals = self._take_turn()
            if self._deals:
                with closing(DealtLoader._part(self)) as self._dealing:
                    yield from self._dealing
            if not self._deals:  # the main loader can take the turn back after the first batch
                with closing(SplitLoader._part(self)) as split:
                    yield from islice(split, self._got[0], None)
        finally:
            self._dealing, self._edges = None, self._edges + 1

    def _take_turn(self) -> bool:
        """Return whether the coordinator deals this pass's batches to the learners. If so, set `script.dealt`."""
        script, former = self._script, self._script.dealt
        assert isinstance(former, TurnLoader)
        if script.main is not self and not self._trains_alone():
            return False
        if former is not self:
            if former._dealing is not None:
                if former._activity != script.activity:
                    return False
                former._deals = False  # the script has only looked at a batch, or it trains with both loaders
                former._dealing.close()
            self._continue_after(former)
            script.dealt = self
        return script.main is self or not script.equal_parts

    def _trains_alone(self) -> bool:
        """Return whether the script probably trains with this pass, and with no other loader at the same time."""
        script, main = self._script, self._script.main
        assert isinstance(main, TurnLoader)
        zipped = any(inspect.getgeneratorstate(batches) == inspect.GEN_CREATED for batches in main._iterators)
        mixed = main._edges != self._main_edges  # the script has used the main loader while it held this one's iterator
        if zipped or mixed or script.passes > 1 or script.equal_parts:
            return False
        held_out = is_in_order(self._loader) and not is_in_order(main._loader)
        return not held_out and any(model.training for model in script.models)

    def _continue_after(self, former: TurnLoader) -> None:
        """Continue in the run's epochs where the loader `former` has ended."""
        former._review_last_pass()
        former._activity = None
        if not former.rates.by_step:  # after a warm-up by hand, the next phase may set its rates between the epochs
            self.rates = former.rates
        self._declared, self._epoch, self.accumulation = former._dataset(), former._epoch, former.accumulation
        self._past = former._past
        self._had_trial, self._replays, self._behind = former._had_trial, former._replays, former._behind
