"""Gives all learners of a run the same checkpoints of Lightning's ModelCheckpoint, and the same folders of its loggers.

The names of checkpoints differ between learners, because each one has its own step count and its own logger's version.
So the first learner records the state of its callbacks in the run's folder, and the other learners read that record.
"""

from __future__ import annotations

import copy
import csv
import io
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from plesio.processes import logs
from plesio.training.prepared.schedules import followers, follows_run
from plesio.training.run import Run

CHECKPOINT_FIELDS = (
    "dirpath", "best_model_path", "best_model_score", "best_k_models", "kth_best_model_path", "kth_value", "current_score",
    "last_model_path", "_last_checkpoint_saved",
)  # fmt: skip
FOLDER_LOGGERS = ("CSVLogger", "TensorBoardLogger")  # their version names their folder
STOPPING_FIELDS = ("wait_count", "best_score")
# How long a learner waits for the first learner's last checkpoint. The short wait is for a learner that has stopped within
# an epoch: the first learner may train on, and then needs the batches that this learner holds.
WAIT_S, SHORT_WAIT_S = 600.0, 10.0
STEPS_ITSELF = (
    "the module steps a scheduler in its batches, but has given it to Lightning as one that counts epochs. So the scheduler "
    "counts only this learner's steps, and begins anew after a restart. Remove your call of its `step()`, and let "
    '`configure_optimizers` return it as {"scheduler": scheduler, "interval": "step"}'
)
BEGINS_ANEW = (
    "this learner saves the checkpoints from now on, but it cannot find the earlier ones on its machine. "
    "So ModelCheckpoint chooses the best one only among the later checkpoints"
)
OWN_CHECKPOINT = (
    "this learner cannot get the first learner's last checkpoints, because that learner {}. Here, `best_model_path` and "
    'ckpt_path="best" give this learner\'s last model instead ({}). The first learner has the results of the best model'
)


def keep_csv_rows(writer_class: Any) -> None:
    """Patch CSVLogger's writers: once this run has begun to log, they append to metrics.csv instead of deleting it."""
    delete = writer_class._check_log_dir_exists

    def continue_file(writer: Any) -> None:
        if not any(Path(os.environ["PLESIO_RUN_DIR"], "script-state").glob("*-lightning")):  # see `SharedCallbacks.write`
            delete(writer)
        elif writer._fs.isfile(writer.metrics_file_path):
            with writer._fs.open(writer.metrics_file_path, "r", newline="") as file:
                writer.metrics_keys = next(csv.reader(file), [])

    writer_class._check_log_dir_exists = continue_file


def set_counters(trainer: Any, iterations: int, steps_per_iteration: float) -> None:
    """Set the step of the loggers, and `trainer.global_step`. Lightning has no public way for that."""
    loop, step = trainer.fit_loop.epoch_loop, round(iterations * steps_per_iteration)
    loop._batches_that_stepped = iterations
    if trainer.lightning_module.automatic_optimization:
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed = step
    else:
        loop.manual_optimization.optim_step_progress.total.completed = step


def set_batches(trainer: Any, iterations: int) -> None:
    """Set the number of batches so far, if it decides when Lightning validates."""
    loop, accumulated = trainer.fit_loop.epoch_loop, trainer.accumulate_grad_batches
    if trainer.check_val_every_n_epoch is None:
        behind = iterations * accumulated + loop.batch_idx % accumulated - loop.total_batch_idx
        total = vars(loop.batch_progress.total)
        total.update({name: count + behind for name, count in total.items()})


def ignore_checkpoint(connector: Any, may_ignore: Callable[[Any], bool]) -> None:
    """Keep Lightning from loading the `ckpt_path` of this `fit`, if that is allowed. It has no public way for that."""

    def skip(path: Any = None, *args: Any, **kwargs: Any) -> None:
        del connector.resume_start
        if not (path and may_ignore(path)):
            connector.resume_start(path, *args, **kwargs)
        else:
            print(f"plesio: this learner continues where the run is, and not from the checkpoint {path}", file=sys.stderr)

    connector.resume_start = skip


def keep_rates(trainer: Any, then: Callable[[], object]) -> None:
    """Undo the script's changes to the learning rates in this batch. Used for a learner that has joined late.

    That learner's step counter is still at the start, so a warm-up in the script would set the rate of the first step.
    After the batch, plesio restores the rates, and calls `then`. Only after that does Lightning step the schedulers.
    plesio skips an optimizer if the script has stepped its scheduler in this batch. With manual optimization, plesio
    skips every parameter group that has a scheduler.
    """
    loop, automatic = trainer.fit_loop.epoch_loop, trainer.lightning_module.automatic_optimization
    groups = [(o, x) for o in trainer.optimizers for x in o.param_groups if automatic or "initial_lr" not in x]
    before = [(optimizer, group, group["lr"]) for optimizer, group in groups if "lr" in group]
    positions = [(scheduler, getattr(scheduler, "last_epoch", None)) for scheduler in followers()]
    update = loop.update_lr_schedulers  # LastEpoch wraps this method, too

    def undo(*args: Any, **kwargs: Any) -> None:
        loop.update_lr_schedulers = update
        stepped = [x.optimizer for x, position in positions if getattr(x, "last_epoch", None) != position]
        for optimizer, group, rate in before:
            if optimizer not in stepped:
                group["lr"] = rate
        then()
        update(*args, **kwargs)

    loop.update_lr_schedulers = undo


class SharedCallbacks:
    """The ModelCheckpoint and EarlyStopping callbacks of one learner during `trainer.fit`. Owned by the main thread.

    `saves`: whether this learner may write and delete checkpoints. Only the first learner may, and not during a replay.
    """

    def __init__(self, run: Run, trainer: Any) -> None:
        assert run.script is not None and run.script.engine.arrivals.spec is not None
        self._run, self._trainer, self._script, self._engine = run, trainer, run.script, run.script.engine
        started = round(run.script.engine.arrivals.spec.started_unix_s * 1000)  # a folder can serve several runs
        self._path = Path(os.environ["PLESIO_RUN_DIR"], "script-state", f"{started}-lightning")
        self._checkpoints = [x for x in trainer.checkpoint_callbacks if hasattr(x, "best_k_models")]
        self._loggers = [x for x in trainer.loggers if any(kind.__name__ in FOLDER_LOGGERS for kind in type(x).__mro__)]
        self._initial = _states(self._checkpoints, CHECKPOINT_FIELDS)
        self._replays = self._script.replaying
        self._epoch = 0  # the epoch of this learner's newest batch
        self._schedule_starts: list[float] | None = []  # see `_check_schedules`; None after its warning
        self.saves = False
        for callback in trainer.callbacks:  # the first learner has saved LightningCLI's file; a successor would refuse it
            if any(kind.__name__ == "SaveConfigCallback" for kind in type(callback).__mro__):
                callback.already_saved = True

    def follow(self) -> None:
        """Continue the record if this learner's replay has ended, or if it has become the first learner."""
        if self._replays and not self._script.replaying:
            self._replays = False
            _restore(self._trainer.early_stopping_callbacks, (record := self._read()).get("stopping", {}))
            for callback in self._trainer.early_stopping_callbacks if record else ():
                # The first learner may be ahead. The epochs that it has judged must not use up the patience again.
                callback.wait_count -= max(0, record["epoch"] + record["ended"] - self._epoch)
        saved, self.saves = self.saves, self._run.first and not self._replays
        if self.saves and not saved:
            self._take_over()

    def begin_batch(self, first_of_epoch: bool) -> None:
        """Write the record if an epoch begins. In a replay, instead stop the training where the first learner stopped."""
        self._epoch = self._trainer.current_epoch
        self._check_schedules(first_of_epoch)
        self.follow()
        if self._replays:
            for callback in self._trainer.early_stopping_callbacks:
                callback.wait_count = -1
            if (record := self._read()).get("stopped") and record["epoch"] <= self._epoch:
                self._trainer.should_stop = True
        elif first_of_epoch:
            self.write()

    def _check_schedules(self, first_of_epoch: bool) -> None:
        """Warn once if the module steps a scheduler within an epoch, although Lightning takes it for one of epochs."""
        if self._schedule_starts is None or not self._trainer.lightning_module.automatic_optimization:
            return
        configs = self._trainer.lr_scheduler_configs
        positions = [getattr(x.scheduler, "last_epoch", 0) for x in configs if x.interval == "epoch"]
        if first_of_epoch:
            self._schedule_starts = positions
        elif any(now > start + 2 for now, start in zip(positions, self._schedule_starts, strict=False)):
            self._schedule_starts = None
            logs.warn(STEPS_ITSELF)

    def following_schedulers(self) -> list[int]:
        """Return the indices of the schedulers that the first learner has stepped more than once in an epoch."""
        return [] if self._trainer.lightning_module.automatic_optimization else list(self._read().get("following", []))

    def steps_per_iteration(self) -> float:
        """Return how many optimizers the first learner has stepped in an iteration, on average. Lightning counts each.

        Without a record, assume that all optimizers step. But with `max_steps`, too high a count would end the training.
        """
        if self._trainer.lightning_module.automatic_optimization:
            return 1.0
        guess = 1 if self._trainer.max_steps > 0 else len(self._trainer.optimizers)
        return float(self._read().get("steps_per_iteration") or guess)

    def write(self, ended: bool = False) -> None:
        """Record the callbacks' state, if this learner saves. `ended`: no further checkpoint follows."""
        if not self.saves:
            return
        record = {
            "checkpoints": _states(self._checkpoints, CHECKPOINT_FIELDS),
            "stopping": _states(self._trainer.early_stopping_callbacks, STOPPING_FIELDS),
            "log_versions": [logger.version for logger in self._loggers],
            "steps_per_iteration": self._script.optimizer_steps / self._script.own_steps if self._script.own_steps else 0.0,
            "following": [i for i, x in enumerate(self._trainer.lr_scheduler_configs) if follows_run(x.scheduler)],
            "epoch": self._epoch, "ended": ended, "stopped": ended and bool(self._trainer.should_stop),
        }  # fmt: skip
        self._path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(record, self._path)  # in one step; see `save_whole_files`

    def end(self) -> None:
        """After the training, make each ModelCheckpoint name files that exist and that no learner deletes."""
        if not self._checkpoints or (self.saves and self._run.first):
            self.write(ended=True)
            return
        record = self._await_end()
        if record.get("ended") and self._adopt(record):
            return
        if self._run.first:  # the former first learner has died, perhaps before it saved the last epoch
            self.saves = True
            self._take_over()
            self._save_last_epoch()
            self.write(ended=True)
        else:
            self._save_own("still trains" if record and not record["ended"] else "saves them on another machine")

    def _save_last_epoch(self) -> None:
        """Repeat what each ModelCheckpoint does at the end of an epoch, now that this learner may write."""
        progress = self._trainer.fit_loop.epoch_progress.current
        completed, progress.completed = progress.completed, self._epoch  # Lightning has counted the epoch already
        for callback in self._checkpoints:
            callback._last_global_step_saved = -1
            for hook in (callback.on_validation_end, callback.on_train_epoch_end, callback.on_train_end):
                hook(self._trainer, self._trainer.lightning_module)
        progress.completed = completed

    def _await_end(self) -> dict[str, Any]:
        """Wait a limited time until the first learner ends, begins an epoch, or dies. Return its callbacks' state."""
        trainer = self._trainer
        all_end = trainer.fit_loop.epoch_loop.batch_progress.is_last_batch or 0 < trainer.max_steps <= self._run.step
        until_s = time.monotonic() + (WAIT_S if all_end or self._engine.arrivals.run_over else SHORT_WAIT_S)
        say_s = time.monotonic() + SHORT_WAIT_S
        while (record := self._read()) and not record["ended"] and record["epoch"] <= self._epoch:
            if self._run.first or time.monotonic() > until_s:
                break
            if self._engine.exit_requested:
                raise SystemExit(0)
            if time.monotonic() > say_s:
                say_s = until_s
                print(f"plesio: waiting up to {WAIT_S:.0f} s for the first learner's last checkpoint", file=sys.stderr)
            time.sleep(0.1)
        return record

    def _take_over(self) -> None:
        record = self._read()
        for logger, version in zip(self._loggers, record.get("log_versions", ()), strict=False):
            logger._version, logger._experiment = version, None  # the next writer reads the file's current columns
        if not self._adopt(record):
            _restore(self._checkpoints, self._initial)  # this learner has not written the files that its callbacks name
            if self._epoch and self._checkpoints:
                logs.warn(BEGINS_ANEW)
        self.write()

    def _adopt(self, record: dict[str, Any]) -> bool:
        """Give the recorded state to each ModelCheckpoint. Return False if this machine lacks the state or its files."""
        states = record.get("checkpoints", {})
        for callback in self._checkpoints:
            state = states.get(callback.state_key)
            if state is None or (state["best_model_path"] and not callback._fs.exists(state["best_model_path"])):
                return False
        _restore(self._checkpoints, states)
        return True

    def _save_own(self, reason: str) -> None:
        """Save this learner's model in the run's folder, and let each ModelCheckpoint name that file."""
        path = str(self._path.with_name(f"{self._path.name}-{self._engine.settings.name}") / "last.ckpt")
        for callback in self._checkpoints:
            score = self._trainer.callback_metrics.get(callback.monitor)
            callback.dirpath, callback.best_model_score = os.path.dirname(path), score
            callback.best_model_path = callback.kth_best_model_path = callback.last_model_path = path
            callback.best_k_models = {} if score is None else {path: score}
        checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(weights_only=True)
        self._trainer.strategy.checkpoint_io.save_checkpoint(checkpoint, path)
        logs.warn(OWN_CHECKPOINT.format(reason, path))

    def _read(self) -> dict[str, Any]:
        """Return the record; an empty one if this machine has none."""
        if not self._path.exists():
            return {}
        record = io.BytesIO(self._path.read_bytes())  # with a path, `loads.watch` would take it for the script's checkpoint
        return dict(torch.load(record, map_location="cpu", weights_only=True))


def _states(callbacks: list[Any], fields: tuple[str, ...]) -> dict[str, dict[str, Any]]:
    def plain(value: Any) -> Any:
        return os.fspath(value) if isinstance(value, os.PathLike) else copy.copy(value)

    return {callback.state_key: {name: plain(getattr(callback, name)) for name in fields} for callback in callbacks}


def _restore(callbacks: list[Any], states: dict[str, dict[str, Any]]) -> None:
    for callback in callbacks:
        for name, value in states.get(callback.state_key, {}).items():
            setattr(callback, name, copy.copy(value))
