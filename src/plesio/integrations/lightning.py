"""A strategy with which the Trainer of Lightning takes part in a run."""

from __future__ import annotations

import fcntl
import importlib
import math
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from operator import length_hint
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import IterableDataset

from plesio.errors import UserError
from plesio.integrations.lightning_callbacks import (
    SharedCallbacks,
    ignore_checkpoint,
    keep_csv_rows,
    keep_rates,
    set_batches,
    set_counters,
)
from plesio.integrations.lightning_loader import EpochLoader, LastEpoch
from plesio.processes import logs
from plesio.training.followers.shared import try_lock
from plesio.training.prepared.schedules import followers, set_scale
from plesio.training.run import Run, join
from plesio.training.tensors import seeds

if TYPE_CHECKING:
    from lightning.pytorch.strategies import SingleDeviceStrategy
else:
    SingleDeviceStrategy = object

AVERAGED = (
    "model.safetensors in the run's folder has the last weights, not the average that the Trainer's callback makes; "
    "save that average after trainer.fit(...), with trainer.save_checkpoint(PATH)"
)


def _averagers(trainer: Any) -> list[Any]:
    """Return the callbacks that replace the model's weights with their average at the end of the training."""
    return [x for x in trainer.callbacks if any(kind.__name__.endswith("WeightAveraging") for kind in type(x).__mro__)]


def _validation_period(interval: float, share: float, batch_idx: int, is_last: bool) -> float:
    """Return `val_check_batch` for this batch. With inf, Lightning validates after the last batch.

    A learner can get more or fewer batches than its `share`. An interval such as 0.25 must still end with the epoch.
    """
    if interval == 1.0:
        return math.inf
    period, count = max(1, int(share * interval)), int(1 / max(interval, 1e-9) + 1e-6)
    ends_with_epoch = count * interval > 0.98
    is_moved = batch_idx + 1 == max(count, share // period) * period  # this validation moves to the last batch
    return math.inf if ends_with_epoch and (is_last or is_moved) else period


def _package() -> str:
    """Return the name of the package that the script has imported."""
    older = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
    return "pytorch_lightning" if older else "lightning.pytorch"


class PlesioStrategy(SingleDeviceStrategy):
    """Use it as `Trainer(strategy=PlesioStrategy())`. Without `plesio run`, the script trains on one device.

    The learners divide the training data. Each one validates on all validation data; the first one saves and logs.
    Its attribute `run` is the same as the result of `plesio.join()`.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> PlesioStrategy:
        """Inherit from SingleDeviceStrategy of the package that the script has imported: lightning or pytorch_lightning."""
        strategies = importlib.import_module(f"{_package()}.strategies")
        made: PlesioStrategy = object.__new__(type(cls.__name__, (cls, strategies.SingleDeviceStrategy), {}))
        return made

    def __init__(self, run: Run | None = None, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.run = run if run is not None else join()
        self.run._refuse_group("Lightning")
        self.parallel_devices: list[torch.device] = []  # the Trainer fills it
        self._loaders: list[EpochLoader] = []
        self._former: list[EpochLoader] = []  # the loaders before a reload, as with `reload_dataloaders_every_n_epochs`
        self._missed_steps = 0  # how many steps lie before the position at which this learner has joined
        self._has_equal_parts = False  # once true, it stays true after a reload
        self._epoch_starts = [0.0]  # see `_steps_before`
        self._added = 0  # see `_add_batch`
        self._ignoring = ExitStack()
        self._preparing = ExitStack()  # open during `prepare_data`
        self._callbacks: SharedCallbacks | None = None  # only while this learner trains
        self._loaded = False  # whether the model has a checkpoint's weights, and no longer the run's
        self._trained = False  # see `_end_training`
        self._set_rank()
        if not self.run.alone:
            keep_csv_rows(importlib.import_module(f"{_package()}.loggers.csv_logs").ExperimentWriter)

    @classmethod
    def register(cls, run: Run | None = None) -> str:
        """Let `Trainer(strategy="plesio")` work, and return that name. For libraries that copy or save their arguments."""
        registry = importlib.import_module(f"{_package()}.strategies").StrategyRegistry
        registry.register("plesio", cls, override=True, run=run or join())
        return "plesio"

    def _set_rank(self) -> None:
        """Tell Lightning which process this is. Its process 0 saves and logs; see Run.first."""
        from lightning_utilities.core.rank_zero import rank_zero_only

        self.global_rank = 0 if self.is_global_zero else max(self.run.index, 1)
        setattr(rank_zero_only, "rank", self.global_rank)  # noqa: B010  mypy takes it for a plain function

    @property
    def root_device(self) -> torch.device:
        return self.parallel_devices[0] if self.parallel_devices else torch.device("cpu")

    @property
    def is_global_zero(self) -> bool:
        return self.run.first and (self._callbacks is None or self._callbacks.saves)

    def setup_environment(self) -> None:
        """Let one learner after the other call `prepare_data`, which Lightning calls next.

        Usually only one prepares the data. The random state is restored afterwards, so that all split the data alike.
        """
        super().setup_environment()
        if self.run.alone:
            return
        path = Path(os.environ["PLESIO_RUN_DIR"], "prepare-data.lock")
        path.parent.mkdir(parents=True, exist_ok=True)
        if (lock := try_lock(path)) is None:
            print("plesio: waiting until another learner has finished `prepare_data`", file=sys.stderr, flush=True)
            lock = try_lock(path, fcntl.LOCK_EX)
        assert lock is not None
        self._preparing.enter_context(lock)
        self._preparing.enter_context(seeds.restored())

    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        if name == "pre_setup":
            self._preparing.close()
        elif name == "train_dataloader()":  # next, Lightning calls `process_dataloader` for each new loader
            self._former, self._loaders = self._loaders, []

    def on_exception(self, exception: BaseException) -> None:
        self._preparing.close()

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        if self.run.alone and trainer.state.fn == "fit":
            Run._steps_alone = lambda: trainer.fit_loop.epoch_loop._batches_that_stepped
            self.run._prepared = True  # so that the script can register its state
        if self.run.alone or trainer.state.fn != "fit":
            return
        if len(self.parallel_devices) > 1:
            raise UserError(
                f"this Trainer has {len(self.parallel_devices)} devices, but a learner uses one; "
                "set Trainer(devices=1), and choose the number of learners with `plesio run --learners`"
            )
        if self.run.script is not None:
            raise UserError("trainer.fit() was called twice, but a learner can train only once in a run")
        self.run.prepare(self.lightning_module, *self.optimizers)
        assert self.run.script is not None
        self.run.script.engine.participant.first.restores_best = True
        self._missed_steps = self.run.script.missed if self.run.script.position.has_own_steps else self.run.step
        ignore_checkpoint(trainer._checkpoint_connector, self.run.script.resumption.may_ignore)
        callbacks = importlib.import_module(f"{_package()}.callbacks")  # an epoch without a validation must be complete, too
        before_others = callbacks.LambdaCallback(
            on_train_epoch_start=lambda *_: self._begin_epoch(trainer), on_train_end=lambda *_: self._end_training(trainer),
            on_train_epoch_end=lambda *_: self._end_epoch(trainer), on_train_batch_start=lambda *_: self._catch_up(trainer),
        )  # fmt: skip
        trainer.callbacks.insert(0, before_others)
        LastEpoch(trainer, lambda: self._loaders, self._add_batch).attach()
        self._callbacks = SharedCallbacks(self.run, trainer)
        # With `max_steps`, a schedule counts one learner's steps; otherwise it counts all learners' steps.
        scale = self.run.script.learners if trainer.max_steps > 0 else 1
        following = self._callbacks.following_schedulers()

        def epoch_now() -> object:  # a step in a validation counts as one in a new epoch
            return trainer.current_epoch if trainer.training else object()

        for scheduler in followers():  # the module may keep and step one itself
            set_scale(scheduler, scale, epoch_now if trainer.max_steps <= 0 else None)
        for index, config in enumerate(self.lr_scheduler_configs):
            if config.interval != "epoch" or index in following:
                set_scale(config.scheduler, scale)
            elif trainer.lightning_module.automatic_optimization:
                set_scale(config.scheduler, None)
            else:  # the script steps it whenever it likes
                set_scale(config.scheduler, scale, epoch_now)
        self._callbacks.follow()  # not earlier, because it records which schedulers follow the run

    @property
    def restore_checkpoint_after_setup(self) -> bool:
        """True for `fit`, because only `setup` finds out whether this learner is late."""
        return not self.run.alone and self.lightning_module is not None and self.lightning_module.trainer.state.fn == "fit"

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        if self.restore_checkpoint_after_setup:
            raise UserError(
                "a new run cannot resume from a checkpoint of Lightning; to begin with its weights, load the model with "
                "load_from_checkpoint(path), and call trainer.fit(...) without ckpt_path"
            )
        self._loaded = self.run.script is not None
        return super().load_checkpoint(*args, **kwargs)

    def save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        super().save_checkpoint(*args, **kwargs)
        if self._callbacks is not None:
            self._callbacks.write()

    def remove_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self._callbacks is not None:
            self._callbacks.write()  # first, so that the record never names a deleted file
        super().remove_checkpoint(*args, **kwargs)

    def process_dataloader(self, dataloader: Any) -> Any:
        assert self.lightning_module is not None
        if self.run.alone or not self.lightning_module.trainer.training:
            return dataloader
        self._added = 0  # Lightning counts the batches of a new loader again
        if self._former:
            (loader := self._former.pop(0)).reload(dataloader)
        else:
            loader = EpochLoader(dataloader, self.run, self.lightning_module.trainer, self._equal_part, self._batches)
        self._loaders.append(loader)
        return loader

    def _batches(self) -> float:
        """Return how many batches Lightning plans for an epoch of all learners together; inf for a stream."""
        return float(self.lightning_module.trainer.num_training_batches - self._added)

    def _equal_part(self) -> int | None:
        """Return how many batches this learner trains in this epoch; None if its single loader ends the epoch.

        Several loaders, a stream or a limit on shuffled batches make Lightning end the epoch. Then parts are equal.
        """
        trainer, script, loader = self.lightning_module.trainer, self.run.script, self._loaders[0]
        if self._trained:
            return 0
        batches, accumulated = self._batches(), trainer.accumulate_grad_batches
        if script is None or not 0 < batches < math.inf:
            return None
        is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
        share = -(-batches // script.learners)
        steps = -(-share // accumulated)
        before = self._steps_before(trainer.current_epoch, steps)
        if len(self._loaders) == 1 and not (is_stream or self._has_equal_parts) and batches == length_hint(loader.used()):
            return None
        if script.dealt is not None and not (self._has_equal_parts or script.position.has_own_steps):
            self._missed_steps = 0  # after the dealt epochs, this learner has not pushed a step yet
        missed = int(max(0, self._missed_steps - before))
        if not (self._has_equal_parts or missed):  # in the dealt epochs so far, the learners' steps have differed
            script.position.steps = int(before)
        elif not missed:  # an epoch that has ended early counts in full, because a restarted learner cannot know its length
            script.position.padding += max(0, int(before) - script.position.steps)
            script.position.steps = max(script.position.steps, int(before))
        self._has_equal_parts = True
        script.missed = min(script.missed, missed)  # the loaders must not skip the batches of earlier epochs, too
        cycles = len(self._loaders) > 1 and getattr(trainer.fit_loop._combined_loader, "_mode", "") == "max_size_cycle"
        script.position.in_last_replay = missed < steps and cycles and all(map(length_hint, self._loaders))
        if not trainer.current_epoch and missed < steps:
            missed -= script.position.repeated
        return int(max(0, min(share, (steps - missed) * accumulated)))

    def _steps_before(self, epoch: int, steps: float) -> float:
        """Record a learner's steps in this epoch, and return those in all earlier epochs. Epochs can differ in length."""
        while len(self._epoch_starts) <= epoch:
            self._epoch_starts.append(self._epoch_starts[-1] + steps)
        self._epoch_starts[epoch + 1 :] = [self._epoch_starts[epoch] + steps]
        return self._epoch_starts[epoch]

    def pre_backward(self, closure_loss: Any) -> None:
        if not self.lightning_module.automatic_optimization:  # else the run gets the loss from the optimizer's closure
            self.run.log(loss=closure_loss)
        elif self.run.script is not None:
            self.run.script.guess.closure_divisor = self.lightning_module.trainer.accumulate_grad_batches

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Tell Lightning's loop whether this is the last batch, and when to validate.

        Lightning cannot know how many batches this learner gets.
        """
        script = self.run.script
        if script is None or self._callbacks is None or self._trained:
            return
        self._callbacks.begin_batch(first_of_epoch=not batch_idx)
        self._set_rank()
        trainer = self.lightning_module.trainer
        self._ignoring.close()
        if not batch_idx:
            trainer.fit_loop.max_batches, self._added = trainer.num_training_batches - self._added, 0
            for config in self.lr_scheduler_configs if self.lightning_module.automatic_optimization else ():
                if config.interval == "epoch":  # a callback can add such a scheduler later, as for SWA
                    set_scale(config.scheduler, None)
        if (batches := self._equal_part()) == 0:  # the epoch was over before this learner joined
            self._ignoring.enter_context(script.ignoring_steps())
        if all(loader.at_end() for loader in self._loaders) if batches is None else batch_idx + 1 >= batches:
            trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        elif batches is None and batch_idx + 1 >= trainer.num_training_batches:
            self._add_batch(trainer.fit_loop)
        share, interval = self._batches() / script.learners, trainer.val_check_interval
        if isinstance(interval, float) and trainer.val_check_batch is not None:
            is_last = trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
            trainer.val_check_batch = _validation_period(interval, share, batch_idx, is_last)
        elif isinstance(interval, int) and trainer.check_val_every_n_epoch and interval >= share:
            trainer.val_check_batch = math.inf  # this learner's epochs may never reach the interval
        if self.run.finished or 0 < trainer.max_steps <= self.run.step:
            trainer.should_stop = True

    def _catch_up(self, trainer: Any) -> None:
        """Move a late learner's counters to the run's. Not in its first step: a script may initialize something there.

        Such counters must not reach `max_steps` before the run does. The same holds for counters that include ignored
        steps, which a learner takes if an epoch has no batch for it.
        """
        script = self.run.script
        if script is None or self._callbacks is None or self._trained:
            return
        may_be_idle = script.own_steps != script.position.steps or self._batches() <= script.learners
        if not (script.engine.participant.came_late or may_be_idle):
            return
        if script.late:
            keep_rates(trainer, lambda: None if script.late else self._catch_up(trainer))
        elif script.replaying or 0 < trainer.max_steps <= trainer.global_step + len(trainer.optimizers):
            reached, each = script.steps // script.learners, self._callbacks.steps_per_iteration()
            if script.replaying:
                set_counters(trainer, reached, each)
                set_batches(trainer, reached)
            if (reached + 1) * each < trainer.max_steps <= trainer.global_step + math.ceil(each):
                set_counters(trainer, int((trainer.max_steps - 1 - math.ceil(each)) / each), each)

    def _add_batch(self, loop: Any) -> None:
        """Let the epoch go on beyond len(loader). A learner that is alone must repeat what a roll-back has lost."""
        self._added += 1
        loop.max_batches += 1
        loop._data_fetcher.length += 1
        loop._data_fetcher.done = loop.epoch_loop.batch_progress.is_last_batch = False

    def on_validation_start(self) -> None:
        self._follow_role()

    def _follow_role(self) -> None:
        if self._callbacks is not None:
            self._callbacks.follow()
            self._set_rank()

    def on_validation_end(self) -> None:
        self._follow_role()
        loss = self.lightning_module.trainer.callback_metrics.get("val_loss")
        if loss is not None and self.run.script is not None and self.run.first and not self._loaded:
            self.run.script.engine.participant.report_loss(float(loss))

    def _begin_epoch(self, trainer: Any) -> None:
        """StochasticWeightAveraging adds an epoch in which batch norm measures the average model. That is no training."""
        if any(trainer.current_epoch == getattr(callback, "swa_end", -2) + 1 > 0 for callback in _averagers(trainer)):
            self._end_training(trainer)

    def _end_epoch(self, trainer: Any) -> None:
        """Complete the epoch. Apply `--epochs` to split loaders, because the coordinator counts only dealt epochs."""
        self._complete_epoch()
        is_last = self.run.script is not None and 0 < self.run.script.epochs <= trainer.current_epoch + 1
        if is_last and all(loader.is_split() for loader in self._loaders):
            trainer.should_stop, trainer.fit_loop.min_epochs, trainer.fit_loop.epoch_loop.min_steps = True, 0, None

    def _end_training(self, trainer: Any) -> None:
        """Load the run's newest version, before a callback can replace the weights with their average."""
        if self._trained or (script := self.run.script) is None:
            return
        self._ignoring.close()
        for loader in self._loaders:
            loader.end()
        script.engine.settle()
        script.ends_alone = self.run.step < trainer.max_steps <= trainer.global_step
        self._trained = True
        if _averagers(trainer):
            self._loaded = True
            script.loaded_weights()
            if self.run.first:
                logs.warn(AVERAGED)

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], *args: Any, **kwargs: Any) -> Any:
        return closure() if self._trained else super().optimizer_step(optimizer, closure, *args, **kwargs)

    def on_train_end(self) -> None:
        if self.run.alone:
            Run._steps_alone = self.run.step.__int__  # so that the Trainer's memory can be freed
        if self._callbacks is not None:
            self._callbacks.end()
            self._callbacks = None
            self._set_rank()

    def _complete_epoch(self) -> None:
        for loader in self._loaders:
            loader.complete()
