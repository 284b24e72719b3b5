"""The script's own checkpoints: all learners may save the same file, and a loaded one must not undo the run's training."""

from __future__ import annotations

import atexit
import fcntl
import functools
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn
from torch.optim import Optimizer

from plesio import permissions
from plesio.processes import logs
from plesio.training.learner import loads
from plesio.training.learner.loop import LearnerEngine
from plesio.training.learner.optimizer_objects import hookable, with_inner
from plesio.training.learner.position import PositionTracker
from plesio.training.prepared import bookmarks, notes, place
from plesio.training.prepared.bookmarks import Bookmark
from plesio.training.protocol import NOT_TRAINED, TOO_EARLY, TOO_LONG
from plesio.training.tensors import buffers

WARM_UP = 3  # a script may take this many steps before it joins, e.g. to compile its model
AHEAD = (
    "the run has gone back to its first version, because all learners ended before its first snapshot. But the script has "
    f"loaded a later checkpoint of its own, so it may train with the wrong learning rate, or {TOO_EARLY}. Delete that "
    "checkpoint, and start a new run"
)
SKIPS_RECORDS = (
    "the script's checkpoint is {} steps ahead of this learner's position in its data. If the script continues there, "
    f"this learner skips the batches in between. {NOT_TRAINED}. To train them, let the script load no checkpoint"
)
KEEPS_MODEL = (
    "this learner continues with the run's model, not the checkpoint's. If the script skips the checkpoint's epochs, "
    "make sure that it loads the optimizer's state, too; otherwise this learner may skip them twice, and end too early"
)
NO_BOOKMARK = (
    "this learner was restarted or joined late, and its script has loaded an optimizer's state without the entry 'plesio'. "
    "plesio assumes that this state is from before the run, and replays all of the run's epochs. If the script saved it "
    f"during this run, this learner will {TOO_EARLY}; then save and load `optimizer.state_dict()` as a whole"
)
EARLIER_EPOCH = (
    "the script's checkpoint was saved after {} epochs, but the script's loop continues as if only {} were done. So the "
    f"script will probably {TOO_LONG}. Save the number of the next epoch in the checkpoint; do not compute it from the "
    "steps, because each learner takes only a part of them"
)
NO_POSITION = (
    "this learner was restarted or joined late, and its script has read {}, which was saved during this run. plesio cannot "
    "tell with which epoch the script continues, and assumes the first one. If the script skips the epochs of that file, "
    f"it will {TOO_EARLY}. Save `optimizer.state_dict()` in that file, and load it with the model"
)


class ScriptPosition(Protocol):
    """What `Resumption` needs to know about a script; see PreparedScript."""

    engine: LearnerEngine
    models: list[nn.Module]
    optimizers: list[Optimizer]
    dealt: Any
    late: bool
    replaying: bool
    missed: int
    position: PositionTracker
    own_steps: int
    optimizer_steps: int
    passes: int
    equal_parts: bool


def save_whole_files(*before_replacing: Callable[[str], None]) -> None:
    """Make `torch.save` replace a file atomically, because other learners may save or load it at the same time."""

    @functools.wraps(save := torch.save)  # replaced, because torch has no hook for it
    def save_and_rename(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        path = permissions.own_target(os.fspath(f)) if isinstance(f, (str, os.PathLike)) else None
        if path is None or (os.path.exists(f) and (not permissions.may_replace(path) or _is_open(f))):
            return save(obj, f, *args, **kwargs)
        part = permissions.create_beside(path)
        try:
            save(obj, part, *args, **kwargs)
            with suppress(OSError):  # the umask may have removed some permissions
                os.chmod(part, os.stat(path).st_mode & 0o777)
            for hook in before_replacing:
                hook(os.path.realpath(path))
            os.replace(part, path)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(part)

    loads.replace_in_torch("save", save_and_rename)


def _is_open(path: str) -> bool:
    """Return whether this process has the file open for writing, as with NamedTemporaryFile."""
    with suppress(OSError):
        wanted = os.stat(path)
        for descriptor in os.listdir("/dev/fd"):
            with suppress(OSError):
                if os.path.samestat(wanted, os.fstat(int(descriptor))) and _is_writable(int(descriptor)):
                    return True
    return False


def _is_writable(descriptor: int) -> bool:
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY


def steps_taken(optimizers: list[Optimizer]) -> int:
    """Return how many steps the optimizers' state has seen. SGD does not count its steps, so it gets WARM_UP + 1."""
    states = (state for outer in optimizers for optimizer in with_inner(outer) for state in optimizer.state.values())
    return max((int(state.get("step", (WARM_UP + 1) * ("momentum_buffer" in state))) for state in states), default=0)


def find_loaded(optimizers: list[Optimizer]) -> tuple[int, Bookmark | None]:
    """Return what the script has loaded into its optimizers before `run.prepare`: their steps, and their bookmark."""
    return steps_taken(optimizers), bookmarks.take(optimizers)


def is_of_this_run(steps: int, steps_of_run: int) -> bool:
    """Return whether an optimizer that has seen `steps` steps before `run.prepare` can come from a checkpoint of this run.

    A roll-back can leave a checkpoint somewhat ahead of its run. With far more steps, it is from an earlier training.
    """
    return WARM_UP < steps <= 2 * steps_of_run


class PassEnd(NamedTuple):
    """The end of a pass for training, while another loader's pass stayed open."""

    own_steps: int
    counters: list[tuple[str, int]]


class Resumption:
    """Where a restarted learner's script continues if it has loaded a checkpoint of its own. Owned by the main thread.

    `loaded_steps`, `bookmark`: what the optimizers had loaded before `run.prepare`; see `steps_taken` and bookmarks.py.
    """

    def __init__(self, script: ScriptPosition, loaded_steps: int, bookmark: Bookmark | None) -> None:
        self._script, self._state = script, KeepState(lambda: script.late)
        self.run = str(script.engine.arrivals.spec.started_unix_s if script.engine.arrivals.spec else 0)
        self._joined_steps = script.missed
        self._steps_before = 0  # see Bookmark.steps
        self._of_run: bool | None = None  # whether the loaded checkpoint is of this run; None: it has no bookmark
        self.epoch = -1  # see Bookmark.epoch
        if bookmark is not None:
            self._on_bookmark(bookmark)
        self._early = script.late and is_of_this_run(loaded_steps, script.engine.arrivals.steps)
        self._warned, self.epochs_begun = False, 0
        base = script.engine.push_log.base  # after a roll-back to the first version, a restarted learner is not late
        self._unchecked = script.late or (base is not None and base.lineage > 1)  # whether NO_POSITION may still be due
        self._counters: list[tuple[str, int]] = []  # the script's loop variables when its newest epoch began
        self._path = ""  # the result of `place.call_path` at that time
        self._first_step = 0  # the script's `own_steps` at that time
        self._ended: dict[int, PassEnd] = {}  # in this epoch, by the loader's number
        self._open: dict[int, bool] = {}  # by the number of a loader that is in a pass: whether a `for` statement reads it
        self._notes_due = True  # false while each pass has only one step, because notes would then take too long
        if script.late:
            self._state.watch(script.models, script.optimizers)
        bookmarks.keep(script.optimizers, self._bookmark, self._on_bookmark)

    @property
    def resumed(self) -> bool:
        """See PreparedScript.resumed. A divided model's checkpoint can lack the bookmark; then the result is a guess."""
        if self._of_run is not None:
            return self._of_run
        return (self._early or self._state.ignored) and bool(self._script.engine.replica.layout.places)

    @property
    def is_foreign(self) -> bool:
        """Whether the script has loaded an optimizer's state from before this run."""
        return (self._early or self._state.ignored or self._of_run is not None) and not self.resumed

    @property
    def resumed_without_bookmark(self) -> bool:
        """Whether a loaded state is of this run, because the run began without one. Some formats drop the bookmark."""
        return self.is_foreign and self._of_run is None and True in notes.find("begun", self.run)

    @property
    def is_after_epoch(self) -> bool:
        """Whether an epoch has ended since the last step, although another loader's pass is open."""
        return any(end.own_steps == self._script.own_steps for end in self._ends())

    def may_ignore(self, checkpoint: str | os.PathLike[str] | None) -> bool:
        """Return whether this learner is late, or the checkpoint was saved by this run, which is back at its start."""
        if self._script.late or checkpoint is None or not notes.find("begun", self.run):
            return self._script.late
        with suppress(OSError):
            return os.path.getmtime(checkpoint) > float(self.run)
        return False

    def begin_pass(self, loader_number: int) -> None:
        """Call this before each pass over the data."""
        in_for, end = place.is_for_loop(), self._ended.get(loader_number)
        loops_again = in_for and end is not None and end.own_steps == self._script.own_steps and not any(self._open.values())
        if not self._script.passes or loops_again or self._is_new_epoch():
            self._begin_epoch()
        self._open[loader_number] = in_for

    def begin_second_pass(self) -> None:
        """Call this if the script loops over a loader that is in a pass. It may have kept an old iterator."""
        if not self._script.optimizer_steps:
            self._begin_epoch()

    def _ends(self) -> list[PassEnd]:
        """Return where the passes of this epoch have ended, without the loaders that have begun again."""
        return [end for number, end in self._ended.items() if number not in self._open]

    def _is_new_epoch(self) -> bool:
        """Return whether a pass begins an epoch, although another loader's pass is open.

        The script's loop variables change between two epochs. A cycled loader ends and begins with the same ones.
        """
        ends = [end.counters for end in self._ends() if end.own_steps == self._script.own_steps]
        if not ends:  # before its loop, the script may have taken a batch from a cycled loader
            return self._first_step == self._script.own_steps and not self._counters
        counters = place.loop_counters()
        return any(counters != earlier for earlier in ends) and not self._is_in_epoch(counters)

    def _is_in_epoch(self, counters: list[tuple[str, int]]) -> bool:
        """Return whether the script's outer loops have not advanced since the newest epoch began."""
        return bool(self._counters) and counters[-len(self._counters) :] == self._counters

    def _begin_epoch(self) -> None:
        """Record where the script begins an epoch. Warn once if plesio cannot tell which run saved the loaded checkpoint."""
        self._first_step, self._ended = self._script.own_steps, {}
        self.epochs_begun += 1
        if self.epochs_begun == 1:
            notes.add("begun", self.run, not (self._script.late or steps_taken(self._script.optimizers)))
        self._counters = place.loop_counters() if self._notes_due else []
        self._path = place.call_path() if self._counters else ""
        if self._counters and self._of_run is not False and not self._script.optimizer_steps:
            self._find_by_counters()
        self._steps_before = self._steps()
        if self._counters:
            epoch = max(self._exact_epoch(), self.epoch)
            notes.add("passes", (self.run, self._counters), (self._steps_before, epoch, self._path))
        if self.is_foreign and self._of_run is None and not self._warned:
            self._warned = True
            logs.warn(NO_BOOKMARK)

    def end_pass(self, loader_number: int, steps: int) -> None:
        """Call this after each pass, with its number of steps."""
        script = self._script
        self._open.pop(loader_number, None)
        is_from_start = script.own_steps - steps == self._first_step
        if not script.passes or (steps and is_from_start):
            self._end_epoch(steps)
        if script.passes and (steps > 1 or (steps and is_from_start)) and not sys.is_finalizing():
            counters = place.loop_counters()
            if is_from_start or self._ends() or not self._is_in_epoch(counters):  # otherwise it was an inner loop
                self._ended[loader_number] = PassEnd(script.own_steps, counters)

    def _end_epoch(self, steps: int) -> None:
        """Note where the next epoch begins, because the script may save now, and die before it."""
        if steps and self._unchecked:
            self._unchecked, path = False, loads.written_after(float(self.run))
            if path and self._of_run is None and not (self.resumed or self._warned):
                logs.warn(NO_POSITION.format(path))
        self._notes_due = steps > 1 or not self._script.equal_parts
        if self._counters and steps and self._notes_due:
            (name, value), *outer = self._counters
            notes.add("ends", (self.run, [(name, value + 1), *outer]), (self._steps(), self._exact_epoch(), self._path))

    def _find_by_counters(self) -> None:
        """Find the pass whose loop variables had their present values. Resume there, or compare it with the bookmark."""
        begun, ended = (notes.find(kind, (self.run, self._counters)) for kind in ("passes", "ends"))
        if any(self._path in note for note in (*begun, *ended)):  # otherwise, a resumed script may take another branch
            begun, ended = ([note for note in found if self._path in note] for found in (begun, ended))
        steps, epoch, *_ = min(begun) if begun else max(ended, default=(0, 0))
        if self._of_run and 0 < epoch < self.epoch and all(note[1] != self.epoch for note in (*begun, *ended)):
            logs.warn(EARLIER_EPOCH.format(self.epoch, epoch))
        elif steps > 0 and not self._of_run:
            self._on_bookmark(Bookmark(self.run, epoch, steps))

    def _exact_epoch(self) -> int:
        return -1 if self._script.dealt is None else int(self._script.dealt.exact_epoch())

    def _steps(self) -> int:
        script = self._script
        if script.position.is_own:
            return script.position.steps - (max(0, script.missed) if script.replaying else 0)
        return self._joined_steps - max(0, script.missed) + script.own_steps

    def _bookmark(self) -> Bookmark | None:
        if not self._script.own_steps:  # the script may only want to know which entries it can load
            return None
        in_epoch = self._script.passes and not self.is_after_epoch
        return Bookmark(self.run, self._exact_epoch(), self._steps_before if in_epoch else self._steps())

    def _on_bookmark(self, bookmark: Bookmark) -> None:
        if self._script.late or not self._script.own_steps:
            if bookmark.run == self.run and not (self._script.late or self._of_run):
                logs.warn(AHEAD)
            self._of_run = bookmark.run == self.run
            self.epoch = bookmark.epoch if self._of_run else -1
            self._script.missed = max(0, self._joined_steps - bookmark.steps * self._of_run)
            (position := self._script.position).checkpoint_steps = self._joined_steps - self._script.missed
            if self._of_run and position.has_own_steps and (ahead := bookmark.steps - position.steps) > 0:
                logs.warn(SKIPS_RECORDS.format(ahead))
            position.steps = max(self._joined_steps, bookmark.steps * self._of_run)


def _call_before_loads(model: nn.Module, hook: Callable[..., Any]) -> None:
    # A scripted model hides this method, and torch's public method would call the hidden one.
    nn.Module._register_load_state_dict_pre_hook(model, hook, with_module=True)  # type: ignore[no-untyped-call]


class KeepState:
    """A hook for `load_state_dict`. A learner that joins late keeps the run's state, and ignores the checkpoint.

    A model's state alone is no sign of a checkpoint, because scripts also load pretrained or initial weights.
    An optimizer's state alone is none either, because accelerate reloads every optimizer's own state.
    """

    def __init__(self, late: Callable[[], bool]) -> None:
        self.late = late
        self._model = self._optimizer = False  # whether the script has tried to load such a state

    @property
    def ignored(self) -> bool:
        """Whether the script has tried to load a checkpoint. Its loop then does not begin with epoch 0."""
        return self._model and self._optimizer

    def __call__(self, owner: Any, state: dict[str, Any], prefix: str = "", *_: Any) -> Any:
        if not self.late():
            return None
        if isinstance(owner, Optimizer):
            stateless = isinstance(owner, torch.optim.SGD) and not owner.defaults["momentum"]
            self._optimizer |= bool(state.get("state")) or stateless
            # load the learning rate, because the script also loads the schedule's position from the checkpoint
            own = Optimizer.state_dict(owner)  # `state` has torch's format, even if a wrapper saves another one
            groups = zip(own["param_groups"], state["param_groups"], strict=True)
            return {**own, "param_groups": [{**saved, "params": group["params"]} for group, saved in groups]}
        if not self._model:
            print(f"plesio: {KEEPS_MODEL}", file=sys.stderr)
        self._model = True
        state.update({prefix + name: value for name, value in owner.state_dict().items()})
        return None

    def __reduce__(self) -> Any:
        return functools.partial, (sys.audit, "plesio.load")  # in a pickled copy of the model, the hook does nothing

    def watch(self, models: list[nn.Module], optimizers: list[Optimizer]) -> None:
        for model in models:
            _call_before_loads(model, self)
        for optimizer in (found for outer in optimizers for found in hookable(outer)):
            optimizer.register_load_state_dict_pre_hook(self)


class LoadedWeights:
    """A hook for `load_state_dict`. It keeps weights that the script loads after its last step out of the run's model.

    Many scripts load their best checkpoint at the end. A leaving learner would push or upload these weights.
    """

    def __init__(self, engine: LearnerEngine, models: list[nn.Module], optimizers: list[Optimizer]) -> None:
        self._engine = engine
        self._steps = -1  # how many steps the learner had taken at the newest load
        self._version = engine.push_log.base  # the learner's base at that time
        self._kept: tuple[list[torch.Tensor], dict[str, torch.Tensor]] | None = None  # parameters and buffers before it
        trained = {id(p) for x in optimizers for group in x.param_groups for p in group["params"] if p.requires_grad}
        for model in () if engine.replica.layout.places else models:
            if any(id(p) in trained for p in model.parameters()):  # a target network's loads belong to the training
                _call_before_loads(getattr(model, "_orig_mod", model), self)
        atexit.register(self._put_back)  # runs before `engine.leave`, which was registered earlier

    @property
    def in_model(self) -> bool:
        """Whether the script has loaded weights, and has not trained since."""
        return self._kept is not None and self._steps == self._engine.meter.steps

    def __call__(self, *_: Any) -> None:
        replica, steps = self._engine.replica, self._engine.meter.steps
        if steps in (0, self._steps):
            return
        in_each_step = steps == self._steps + 1  # such loads belong to the training, too
        self._steps, self._version, self._kept = steps, self._engine.push_log.base, None
        if not in_each_step:
            self._kept = [p.detach().to("cpu", copy=True) for p in replica.parameters], buffers.copy(replica.buffers)

    def _put_back(self) -> None:
        if self._kept is not None and self.in_model and self._version == self._engine.push_log.base:
            for parameter, values in zip(self._engine.replica.parameters, self._kept[0], strict=True):
                parameter.data.copy_(values)
            buffers.write(self._kept[1], self._engine.replica.buffers)

    __reduce__ = KeepState.__reduce__
