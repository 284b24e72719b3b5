"""The training loader that Lightning's loop gets from PlesioStrategy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from plesio.training.prepared.dealt import DealtLoader
from plesio.training.prepared.objects import prepare_loaders, replace_loader
from plesio.training.prepared.order import first_batches, shares_sampler, with_copied_sampler
from plesio.training.prepared.split import SplitLoader
from plesio.training.run import Run


class EpochLoader:
    """Divides the batches of a DataLoader. Its length is that of the DataLoader: a fast learner can get most of the batches.

    Lightning ends an epoch after this learner's last batch. So `complete` then waits for the batches of the others.
    """

    def __init__(
        self, loader: Any, run: Run, trainer: Any, equal_part: Callable[[], int | None], planned: Callable[[], float]
    ) -> None:
        self._loader, self._trainer = loader, trainer
        self._equal_part, self._planned = equal_part, planned
        self._run = run
        self._since = trainer.current_epoch  # the first epoch of the loader's sampler
        self._divided: Any = None
        self._is_new = True  # whether `_divided` does not use `_loader` yet
        self._pass: Any = None  # the iterator over the batches of the epoch under way
        self._ended = False  # the last result of `at_end`
        self._again = False  # whether `complete` found a batch that is free again; the next loop begins with it

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        batches, script = self._equal_part(), self._run.script
        if batches == 0:
            yield from with_copied_sampler(self._loader) if self._must_split() else self._loader
            return
        if self._divided is None:
            self._divide()
        if batches is not None and script is not None:
            script.use_equal_parts("lets Lightning count its batches", skips_missed=True)
        self.complete()
        if self._again:
            yield from self._divided
            self._again = False
        if self._is_new:
            self._divide()
        if batches is not None and isinstance(self._divided, SplitLoader):
            self._divided.warns_of_break = False
        self._pass = iter(self._divided)
        yield from self._pass

    def reload(self, loader: Any) -> None:
        """Take the batches of the next epochs from this loader."""
        if loader is not self:
            self._since = self._since if shares_sampler(loader, self._loader) else self._trainer.current_epoch
            self._loader, self._is_new = loader, True

    def _divide(self) -> None:
        self._is_new = False
        if self._pass is not None:
            self._pass.close()
        script, used = self._run.script, self.used()
        if script is not None and self._must_split():
            if not replace_loader(self._divided, used, may_deal=False):
                (self._divided,) = prepare_loaders([used], script, may_deal=False)
            self._divided.begin_at(self._trainer.current_epoch, self._since)
        elif not replace_loader(self._divided, used):
            self._divided = self._run.prepare(used)
        if isinstance(self._divided, DealtLoader):
            self._divided.accumulation.fills = False  # Lightning's loop ends with the last real batch

    def _must_split(self) -> bool:
        """Return whether Lightning reloads a loader with equal parts. A dealt loader would lose data at each reload."""
        reloads = bool(self._trainer.reload_dataloaders_every_n_epochs)
        return reloads and isinstance(self._loader, DataLoader) and self._equal_part() is not None

    def is_split(self) -> bool:
        """Return whether each learner gets a fixed part of the batches."""
        return self._must_split() or type(self._divided) is SplitLoader

    def used(self) -> Any:
        """Return the loader. If it reads in order, cut it to Lightning's limit of batches."""
        return first_batches(self._loader, self._planned())

    def at_end(self) -> bool:
        """Return whether the loader has no further batch for now."""
        self._ended = bool(getattr(self._divided, "last", False)) and not self._again
        return self._ended

    def complete(self) -> None:
        """After the last batch of an epoch, wait until the model contains the batches of all learners."""
        if not self._ended:
            return
        self._ended = False
        with torch.inference_mode(False):  # in Lightning's inference mode, the model could not change
            for _ in self._pass:  # waits for the other learners; yields a batch only if one of them has died
                self._again = True
                self._pass.close()
                self._divided.keep_epoch()
