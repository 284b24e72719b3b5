"""`attach(trainer)` lets a `transformers.Trainer` take part in a run."""

from __future__ import annotations

import contextlib
import json
import math
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers import EarlyStoppingCallback, Trainer, __version__
from transformers.trainer_callback import DefaultFlowCallback, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from plesio.errors import UserError
from plesio.processes import logs as messages
from plesio.training.prepared.accelerated import number_process
from plesio.training.prepared.schedules import set_scale
from plesio.training.run import Run, join

SILENT_CALLBACKS = (
    "this learner has replaced the first learner, and now prints the Trainer's logs as plain lines. TensorBoard, wandb and "
    "other callbacks that log only in the main process get no further values. You find the values in the run's report"
)
STOPPED = "trainer stopped"  # under this name, the first learner shares its index
FIRST_STOPPED = (
    "a callback has stopped the first learner's training, so this learner's script ends here, and saves nothing. The model "
    "in the run's folder can have some further steps"
)


def attach(trainer: Trainer, run: Run | None = None) -> Run:
    """Let `trainer.train()` take part in the run that started this script. Without `plesio run`, it trains alone.

    The learners divide the training data. The first learner evaluates and saves. Returns the same run as `plesio.join()`.
    Raises UserError if a setting of the trainer cannot work with several learners.
    """
    run = run if run is not None else join()
    run._refuse_group("a Trainer")
    if run.alone:
        trainer.add_callback(_CountsAlone())
        run._prepared = True  # so that the script can register its state
        return run
    _check(trainer)
    number_process(run.index, run.first)
    # with `dispatch_batches`, only the first learner would get streamed data
    trainer.accelerator.dataloader_config.dispatch_batches = False
    trainer.__class__ = type(type(trainer).__name__, (AttachedTrainer, type(trainer)), {"run": run})
    trainer.remove_callback(DefaultFlowCallback)
    trainer.add_callback(RunFlow(run, trainer))
    return run


def _check(trainer: Trainer) -> None:
    if tuple(map(int, __version__.split(".")[:2])) < (5, 3):
        raise UserError(f"attach needs transformers 5.3 or newer, not {__version__}; run `pip install -U transformers`")
    if trainer.args.world_size > 1 or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
        raise UserError(
            "this Trainer divides its work among processes of its own, which plesio does not support; "
            "start the script with `plesio run`, without torchrun, accelerate launch, DeepSpeed or FSDP"
        )
    if trainer.args.auto_find_batch_size:
        raise UserError(
            "with auto_find_batch_size=True, each learner could find another batch size, but all learners need the same; "
            "set per_device_train_batch_size instead"
        )


class _CountsAlone(TrainerCallback):
    """Makes `run.step` count in a script that plesio did not start."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        Run._steps_alone = lambda: state.global_step


class _Share(int):
    """The number of batches that a learner gets in an average epoch. `last`: the number of its newest batch.

    The Trainer takes an extra optimizer step at the batch whose number equals this object. But a learner's last batch can
    come earlier or later. So this object equals the number of the last batch that was fetched for a step.
    """

    last = 0
    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        return other == self.last


class AttachedTrainer(Trainer):
    """Overrides methods that transformers documents for subclasses. `attach` adds this class to the trainer's bases."""

    run: Run
    _trains = False  # whether the script has called `train`
    _checkpoint: Any = None  # the checkpoint from which the script wants to resume
    _batches_in_epoch: int | None = None  # how many batches an epoch has for all learners together
    _share: _Share
    _iterator: object = None  # of the present epoch
    _loss: Any = None  # the loss of the optimizer step under way
    _stepped = True  # whether the last batch ended an optimizer step

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        if self.run.script is not None:
            raise UserError("trainer.train() was called twice, but a learner can train only once in a run")
        self._checkpoint, self._trains = resume_from_checkpoint, True
        try:
            return super().train(None, *args, **kwargs)
        finally:
            self._iterator = None  # after an early stop, it would keep the loader's workers alive

    def get_train_dataloader(self) -> Any:
        loader = super().get_train_dataloader()
        if not self._trains or self.run.script:  # the script looks at its data
            return loader
        self._batches_in_epoch = len(loader) if hasattr(loader.dataset, "__len__") else None
        _, _, loader = self.run.prepare(self.model, self.create_optimizer(), loader)
        loader.divided.trains = True  # else the loader could assume that the script only reads its data
        loader.divided.explains_replay = False  # RunFlow keeps a replay from logging and saving
        if self.run.script is not None:
            self.run.script.engine.participant.first.restores_best = True
        if self.args.max_steps > 0 and self.lr_scheduler is not None and self.run.script is not None:
            set_scale(self.lr_scheduler, self.run.script.learners)  # the script's schedule counts one learner's steps
        if self._checkpoint and self.run.script is not None:
            path = get_last_checkpoint(self.args.output_dir) if self._checkpoint is True else self._checkpoint
            if not self.run.script.resumption.may_ignore(path):
                raise UserError(
                    f"a new run cannot resume from the Trainer's checkpoint {self._checkpoint}; choose another output_dir, "
                    "or load the model with from_pretrained(checkpoint), and call trainer.train() without it"
                )
            print(f"plesio: this learner continues where the run is, and not from the checkpoint {self._checkpoint}")
        return loader

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """Return the Trainer's numbers of epochs and steps. The last, `max_steps`, only counts one learner's steps."""
        epochs, _, *others, share, max_steps = super().set_initial_training_values(args, dataloader)
        batches, script = self._batches_in_epoch, self.run.script
        if batches and script is not None:
            count, accumulated = script.learners, args.gradient_accumulation_steps
            # number of optimizer steps of all learners in one epoch
            steps = sum(-(-((batches + n) // count) // accumulated) for n in range(count))
            if args.max_steps > 0:
                epochs = sys.maxsize  # RunFlow ends the training
            else:
                max_steps = max(1, int(args.num_train_epochs * steps / count))
        steps_in_epoch = sys.maxsize  # only the loader ends an epoch, because a learner can take more than its share
        self._share = _Share(share)
        return epochs, steps_in_epoch, *others, self._share, max_steps

    def create_scheduler(self, *args: Any, **kwargs: Any) -> Any:
        self.state.global_step = self.run.step  # not 0 for a learner that comes back
        own, scheduler = self.lr_scheduler, super().create_scheduler(*args, **kwargs)
        if own is None and self.run.script is not None:
            set_scale(scheduler, self.run.script.learners)  # its length is right, also if the training stops early
        return scheduler

    def get_batch_samples(self, epoch_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        """Return the batches of the next optimizer step: fewer at the end of an epoch."""
        batches, *others = super().get_batch_samples(self._until_last(epoch_iterator), *args, **kwargs)
        self._share.last = len(batches) + (self._share.last if epoch_iterator is self._iterator else 0)
        self._iterator = epoch_iterator
        if not batches:
            self.control.should_epoch_stop = True
            self.state.epoch = float(math.ceil(self.state.epoch or 0))  # a slow learner gets fewer batches than expected
        return batches, *others

    def _until_last(self, batches: Iterable[Any]) -> Iterator[Any]:
        for batch in batches:
            yield batch
            if self.callback_handler.train_dataloader.end_of_dataloader:
                break

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        loss = super().training_step(*args, **kwargs)
        self._loss = loss if self._stepped else self._loss + loss
        self._stepped = self.accelerator.sync_gradients
        self.run.log(loss=self._loss)
        assert self.run.script is not None
        return loss * 0 if self.run.script.ignores_steps else loss


class RunFlow(DefaultFlowCallback):
    """Decides when a learner's Trainer ends, and when it logs, evaluates and saves.

    It replaces transformers' DefaultFlowCallback. That callback would end each learner's training after an equal share of
    the steps, although a fast learner must take more steps than a slow one.
    """

    def __init__(self, run: Run, trainer: Trainer) -> None:
        self.run, self.trainer = run, trainer
        self.epochs = 0  # how many epochs have begun
        self.stepped = False  # whether the model was trained in this epoch
        self.needs_result = False  # whether every learner needs the results of evaluations, e.g. to stop early
        self.knows_best = False  # whether the Trainer's state names the best checkpoint that any learner has saved
        self.all_stop = False  # whether the training has reached its planned end, which each learner sees
        self.warned = False  # whether this learner has printed SILENT_CALLBACKS
        self.loaded = False  # whether the model has the best checkpoint's weights, and no longer the run's

    @property
    def evaluates(self) -> bool:
        return self.needs_result or self.run.first

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        scheduler, callbacks = kwargs["lr_scheduler"], self.trainer.callback_handler.callbacks
        follows_loss = isinstance(scheduler, ReduceLROnPlateau) or type(scheduler).__name__ == "GreedyLR"
        self.needs_result = follows_loss or any(isinstance(callback, EarlyStoppingCallback) for callback in callbacks)
        self.knows_best = self.run.first and not self.run.replaying
        args.eval_on_start = args.eval_on_start and self.evaluates

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.epochs += 1
        self.stepped = False

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        assert self.run.script is not None
        if self.run.script.ignores_steps and not self.run.finished:
            state.global_step -= 1
            return control
        self.stepped = True
        highest = self.epochs if kwargs["train_dataloader"].end_of_dataloader else self.epochs - 1e-6
        state.epoch = min(highest, state.epoch)  # a fast learner gets more batches than the Trainer expects
        self._follow_stop(control, after_epoch=False)
        self._apply(args, state, control, sys.maxsize)
        counts_steps = args.max_steps > 0 or args.num_train_epochs % 1
        if self.run.finished or (counts_steps and self.run.step >= state.max_steps):
            control.should_training_stop = self.all_stop = True
        if control.should_training_stop or (
            self._in_last_epoch(state) and kwargs["train_dataloader"].end_of_dataloader
        ):
            control.should_evaluate = control.should_save = False  # on_epoch_end does both, with the merged model
        return control

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        ends = control.should_training_stop or self._in_last_epoch(state)
        if not self.stepped and not ends:  # this epoch was over before the learner joined
            return control
        if not control.should_training_stop:
            state.epoch = float(self.epochs)
        self._follow_stop(control, after_epoch=True)
        ends |= control.should_training_stop
        self._adopt_best(args, state)
        super().on_epoch_end(args, state, control, **kwargs)
        self.all_stop |= ends and not control.should_training_stop  # the last epoch is complete
        if ends:
            assert self.run.script is not None
            self.run.script.engine.settle()
            self._apply(args, state, control, state.global_step)
        control.should_evaluate = control.should_evaluate and self.evaluates
        control.should_save = control.should_save and self.run.first
        return control

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.loaded = bool(args.load_best_model_at_end and state.best_model_checkpoint)
        if self.run.script is not None and self.run.first and control.should_training_stop and not self.all_stop:
            self.run.script.engine.share(STOPPED, (float(self.run.index),))

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **kwargs: Any) -> None:
        values = {name: value for name, value in (logs or {}).items() if isinstance(value, (int, float))}
        values.pop("loss", None)  # AttachedTrainer logs it after each step
        self.run.log(**values)
        if self.run.first and not state.is_world_process_zero:  # it stays false, because callbacks have skipped their setup
            if args.report_to and not self.warned:
                self.warned = True
                messages.warn(SILENT_CALLBACKS)
            print(logs, flush=True)

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **kwargs: Any) -> None:
        if self.run.script is not None and self.run.first and not self.loaded and "eval_loss" in (metrics or {}):
            self.run.script.engine.participant.report_loss(metrics["eval_loss"])

    def _follow_stop(self, control: Any, after_epoch: bool) -> None:
        """End the script if only the first learner has seen a reason to stop. Otherwise it would replace that one's files.

        If that learner has died, it may not have saved. Then its successor, or its new process, stops and saves.
        """
        assert self.run.script is not None
        engine, takes_over = self.run.script.engine, self.run.first and not self.knows_best
        may_miss = (takes_over or (after_epoch and not self.evaluates)) and not control.should_training_stop
        if not may_miss or (answer := engine.ask_part(STOPPED, 1, keeps_model=True)) is None or not answer.sums:
            return
        control.should_training_stop = True
        if answer.sums != (self.run.index,) and not engine.participant.first.took_over:
            print(f"plesio: {FIRST_STOPPED}", file=sys.stderr)
            self.run.script.ends_alone = True
            raise SystemExit(0)

    def _adopt_best(self, args: Any, state: Any) -> None:
        """When this learner takes over the saving, read the newest checkpoint. Otherwise it could replace the best one."""
        knew, self.knows_best = self.knows_best, self.run.first
        if knew or not self.knows_best:
            return
        spec = None if self.run.script is None else self.run.script.engine.arrivals.spec
        assert spec is not None
        files = {path.stat().st_mtime: path for path in Path(args.output_dir).glob("checkpoint-*/trainer_state.json")}
        for _, path in sorted((x for x in files.items() if x[0] >= spec.started_unix_s), reverse=True):
            with contextlib.suppress(ValueError):  # the former learner may have died while it wrote this file
                saved = json.loads(path.read_text())
                if state.best_metric is None:  # otherwise this learner has evaluated, and has counted for itself
                    self._adopt_patience(saved.get("stateful_callbacks", {}))
                for name in ("best_metric", "best_global_step", "best_model_checkpoint"):
                    setattr(state, name, saved.get(name))
                later = [entry for entry in state.log_history if entry.get("step", 0) > saved["global_step"]]
                state.log_history[:] = saved.get("log_history", []) + later
                behind = max(0, saved["global_step"] + 1 - state.global_step)  # a checkpoint's name is its step
                state.global_step += behind
                self.trainer._globalstep_last_logged += behind  # the next logged loss is a mean since that step
                return

    def _adopt_patience(self, saved: dict[str, Any]) -> None:
        for callback in self.trainer.callback_handler.callbacks:
            if isinstance(callback, EarlyStoppingCallback) and isinstance(own := saved.get(type(callback).__name__), dict):
                vars(callback).update(own["attributes"])

    def _in_last_epoch(self, state: Any) -> bool:
        return self.epochs >= int(state.num_train_epochs)

    def _apply(self, args: Any, state: Any, control: Any, max_steps: int) -> None:
        """Apply the Trainer's rules for the end of a step, as if the training ended after `max_steps`."""
        self._adopt_best(args, state)
        planned, state.max_steps = state.max_steps, max_steps
        super().on_step_end(args, state, control)
        state.max_steps = planned
        control.should_evaluate = control.should_evaluate and self.evaluates
        control.should_save = control.should_save and self.run.first
