"""The training loader that Lightning's loop gets from PlesioStrategy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from plesio.processes import logs
from plesio.training.prepared.dealt import DealtLoader
from plesio.training.prepared.objects import prepare_loaders, replace_loader
from plesio.training.prepared.order import first_batches, shares_sampler, with_copied_sampler
from plesio.training.prepared.split import SplitLoader
from plesio.training.run import Run

UNTRAINED = (
    "a fault near the end of an epoch has left some batches for the next epoch, but Lightning has stopped the training. "
    "The last validation and checkpoint lack these batches, and the run's model may lack them, too"
)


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
        self._found: list[Any] = []  # the batch that `goes_on` has taken from the pass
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
        with closing(self._pass):
            for batch in self._pass:
                yield batch
                while self._found:
                    yield self._found.pop()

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
        """Return whether each learner needs a fixed part of the batches, because Lightning reloads the loader.

        This applies if learners take equal parts. Handing out batches on demand would lose data at each reload.
        """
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

    @property
    def has_ended(self) -> bool:
        """Whether this learner has had its last batch for now, and has not waited for the other learners yet."""
        return self._ended

    def goes_on(self) -> bool:
        """Wait for the other learners' batches. If one of these learners dies, return True; the loop then gets its batch."""
        self._ended = False
        with torch.inference_mode(False):  # in Lightning's inference mode, the model could not change
            self._found = list(islice(self._pass, 1))
        return bool(self._found)

    def complete(self) -> None:
        """Wait for the other learners at an epoch's end. Leave a dead learner's batches to the next epoch."""
        if self._ended and self.goes_on():
            self._found, self._again = [], True
            self._pass.close()
            self._divided.keep_epoch()

    def end(self) -> None:
        """Complete the last epoch. Warn if it leaves batches, as when `EarlyStopping` ends it."""
        self.complete()
        if self._again and not self._run.finished:
            logs.warn(UNTRAINED)


class LastEpoch:
    """Continues the last epoch if another learner dies after this learner has had its last batch.

    This learner must train on the dead learner's batches now, because no later epoch could do that.

    Lightning has no hook between `on_train_batch_end` and the validation, so this wraps methods of its loop.
    `loaders`: returns the training loaders. `add_batch`: lets the loop take one batch more than it has planned.
    """

    def __init__(self, trainer: Any, loaders: Callable[[], list[EpochLoader]], add_batch: Callable[[Any], None]) -> None:
        self._trainer, self._loaders, self._add_batch = trainer, loaders, add_batch
        self._postponed = False  # whether the schedulers with the interval "epoch" still have to step
        self._rates: list[tuple[dict[str, Any], float]] = []  # with manual optimization: each group's rate before the batch

    def attach(self) -> None:
        loop = self._trainer.fit_loop.epoch_loop
        self._advance, loop.advance = loop.advance, self._train_batch
        self._update, loop.update_lr_schedulers = loop.update_lr_schedulers, self._update_schedulers
        self._end, loop.on_advance_end = loop.on_advance_end, self._after_batch
        self._validate, loop.val_loop.run = loop.val_loop.run, self._complete_and_validate

    def _complete_and_validate(self) -> Any:
        """Complete any epoch before the first hook of its validation, because that hook may load an EMA into the model."""
        for loader in self._loaders():
            loader.complete()
        return self._validate()

    def _train_batch(self, *args: Any) -> None:
        if not self._trainer.lightning_module.automatic_optimization:  # the script may step its scheduler in the last batch
            groups = (group for optimizer in self._trainer.optimizers for group in optimizer.param_groups)
            self._rates = [(group, group["lr"]) for group in groups if isinstance(group.get("lr"), float)]
        self._advance(*args)

    def _may_go_on(self) -> bool:
        trainer, loaders = self._trainer, self._loaders()
        averaged = (x.swa_end + 1 for x in trainer.callbacks if hasattr(x, "swa_end"))  # SWA can add an epoch without steps
        counts = trainer.max_epochs, trainer.strategy.run.script.epochs, *averaged
        stops = (trainer.should_stop and trainer.fit_loop._can_stop_early) or 0 < trainer.max_steps <= trainer.global_step
        return len(loaders) == 1 and loaders[0].has_ended and trainer.current_epoch + 1 in counts and not stops

    def _update_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        """Keep the last epoch's learning rate until that epoch is complete; many schedules end at 0."""
        if interval == "epoch" and not update_plateau_schedulers and self._may_go_on():
            self._postponed = True
        else:
            self._update(interval, update_plateau_schedulers=update_plateau_schedulers)

    def _after_batch(self, *args: Any) -> None:
        postponed, self._postponed = self._postponed, False
        if self._may_go_on() and self._loaders()[0].goes_on():
            self._continue()
        elif postponed:
            self._update("epoch", update_plateau_schedulers=False)
        self._end(*args)

    def _continue(self) -> None:
        """Undo what Lightning and the script have done because of the last batch."""
        trainer, progress = self._trainer, self._trainer.fit_loop.epoch_loop.batch_progress
        progress.is_last_batch = False
        if progress.current.ready >= trainer.num_training_batches:
            self._add_batch(trainer.fit_loop)
        for group, rate in self._rates:
            group["lr"] = rate
        for optimizer in trainer.optimizers if trainer.lightning_module.automatic_optimization else ():
            optimizer.zero_grad()  # with accumulation, Lightning would keep the applied gradients until its group ends
