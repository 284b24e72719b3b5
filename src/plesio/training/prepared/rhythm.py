"""Computes a schedule's position from how often the script calls `scheduler.step()`, and keeps its edits of the rates."""

import copy
import weakref
from bisect import bisect_right
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ExponentialLR, SequentialLR

from plesio.processes import logs
from plesio.training.prepared.checkpoints import Resumption
from plesio.training.protocol import SCHEDULE_ANEW, TOO_EARLY

SLACK = 16  # a schedule may end this many steps before the run, because the run's number of steps is an estimate
FEWEST_SAMPLES, MOST_SAMPLES = 5, 64  # for `Rhythm.usual_calls`
ESTIMATED = (
    "this learner was restarted or joined late, and the script does not call `step()` of its {} in every step. So plesio "
    "can only estimate how far that schedule has got, after the next two calls; this learner's learning rate may be wrong. "
    "Call `step()` in every step, as with StepLR(optimizer, step_size=200), or compute the rate from `run.step`"
)
JUMPS = (
    "the script calls `step()` of its {} only every {} steps of this learner. So the learning rate changes in larger jumps "
    "than without plesio, and differs between the learners. Call the scheduler after each step of the optimizer, and give "
    "it the interval, as with the `step_size` of StepLR; or compute the rate from `run.step`. If the schedule counts "
    f"epochs, it can {TOO_EARLY}; call it after the DataLoader's loop. Without such a loop, make it after run.prepare(...)"
)
STOPPED = (
    "the script has stopped calling `step()` of its {} after {} calls. That schedule follows the run, so it has taken {} "
    "steps, and this learner's learning rate may stay wrong. Make the scheduler after run.prepare(...), and let `run.step` "
    "decide when it ends; or use SequentialLR"
)
REACHED_END = (
    "{} reached its end after {} steps of all learners together, and the training continued with the last learning rate. "
    "The scheduler was made before run.prepare(...); if your script counts its own steps, make the scheduler afterwards"
)
OWN_SCHEDULE = (
    "{} seems to compute its learning rate from its own steps, because it has the setting `{}`. That schedule does not "
    "follow the run: it can stop halfway, or begin again in a restarted learner. Switch it off, as with BertAdam's "
    "`t_total=-1`, and use a scheduler of torch, such as LambdaLR"
)
BEGINS_ANEW = (
    f"the script continues from its checkpoint after {{}} epochs, but its {{}} {SCHEDULE_ANEW}. Ignore this if your "
    "schedule allows for the skipped epochs. Otherwise save and load the scheduler's state, too, or give it `last_epoch`"
)


class Moment(NamedTuple):
    """A point in a script's training, at which a later phase can begin."""

    steps: int | None = 0  # of all learners; None in a replay, because the run had passed this point long before
    own_steps: int = 0
    batches: int = 0  # of all learners


class RunProgress(Protocol):
    """What schedules need to know about a script and its run; see PreparedScript."""

    optimizers: list[Optimizer]
    own_steps: int
    own_batches: int
    passed: int
    equal_parts: bool
    between_passes: bool
    late: bool
    replaying: bool
    loads: bool
    passes: int
    stepped_schedules: dict[object, tuple[dict[str, Any], int]]
    activity: int
    resumption: Resumption

    @property
    def follows_steps(self) -> bool: ...

    @property
    def moment(self) -> Moment: ...

    @property
    def steps(self) -> int: ...

    @property
    def learners(self) -> int: ...

    def is_ahead(self) -> bool: ...


def warn_of_own_schedules(script: RunProgress) -> None:
    """Warn of each optimizer that has the length of a schedule among its settings, as BertAdam has."""
    for optimizer in script.optimizers if script.learners > 1 else ():
        settings = ((name, x.get(name)) for x in optimizer.param_groups for name in ("t_total", "total_steps", "schedule"))
        lengths = ((name, getattr(value, "t_total", value)) for name, value in settings)
        if name := next((name for name, length in lengths if isinstance(length, int | float) and length > 0), ""):
            logs.warn(OWN_SCHEDULE.format(type(optimizer).__name__, name))


def warn_if_anew(script: RunProgress, scheduler: Any) -> None:
    """Warn if the script has skipped epochs. Call it if a scheduler is still at step 0."""
    resumption = script.resumption
    is_timeless = isinstance(scheduler, ExponentialLR) or getattr(scheduler, "step_size", 0) == 1
    if script.between_passes and resumption.epoch > 0 and resumption.epochs_begun == 1 and not is_timeless:
        logs.warn(BEGINS_ANEW.format(resumption.epoch, type(scheduler).__name__))


def start_again(scheduler: Any, attributes: dict[str, Any], groups: list[dict[str, Any]]) -> bool:
    """Undo all steps of a late learner's scheduler, by restoring its attributes and its optimizer's parameter groups.

    Returns False, and changes nothing, if a learning rate is not a float, or if the scheduler contains other schedulers.
    """
    if hasattr(scheduler, "_schedulers") or not all(isinstance(x["lr"], float) for x in scheduler.optimizer.param_groups):
        return False
    vars(scheduler).update(attributes)
    for group, settings in zip(scheduler.optimizer.param_groups, groups, strict=False):
        group.update(settings)
    return True


def rates_of(scheduler: Any) -> list[float]:
    """Return the optimizer's rates, except those on a GPU. Reading these would wait for the GPU."""
    return _readable(group.get("lr") for group in scheduler.optimizer.param_groups)


def _readable(rates: Iterable[Any]) -> list[float]:
    return [float(x) for x in rates if isinstance(x, int | float) or (isinstance(x, Tensor) and x.is_cpu)]


def _own_rates(scheduler: Any) -> list[float]:
    """Return the scheduler's rates at its position; [] if it computes them from the optimizer's rates, as StepLR does."""
    if isinstance(scheduler, SequentialLR):
        return _own_rates(scheduler._schedulers[bisect_right(scheduler._milestones, scheduler.last_epoch)])

    def rates_from(rates: list[float]) -> list[float]:
        probe, groups = copy.copy(scheduler), scheduler.optimizer.param_groups
        probe.optimizer = SimpleNamespace(param_groups=[x | {"lr": rate} for x, rate in zip(groups, rates, strict=True)])
        probe._get_lr_called_within_step = True  # otherwise torch warns
        return list(map(float, probe.get_lr()))

    try:
        found = rates_from(now := rates_of(scheduler))
        return found if found == rates_from([rate / 2 or 1.0 for rate in now]) else []
    except Exception:  # the script's formula can raise anything, and some schedulers have no `get_lr`
        return []


# For each rate of an optimizer: as the script's last call of any scheduler has left it, and after catching up.
_moves: weakref.WeakKeyDictionary[Any, list[tuple[float, float]]] = weakref.WeakKeyDictionary()


def forget_moves(scheduler: Any) -> None:
    """Take any rate that the next call finds as the script's choice, and not as a restored one."""
    _moves.pop(scheduler.optimizer, None)


class RateEdits:
    """Keeps the effect of a script that changes the optimizer's rates around its calls of a scheduler.

    Such a script relies on one step in each call. But a call can take no step, and a schedule can catch up between calls.
    `written`: the rates after the scheduler's last step. `has_changed`: whether that step has changed them.
    """

    def __init__(self) -> None:
        self.written: list[float] = []
        self.has_changed = False
        self._found: list[float] = []  # the optimizer's rates before the steps
        self._overwrites = False  # whether the steps of the last call have undone the script's change

    def is_edited(self, scheduler: Any) -> bool:
        return rates_of(scheduler) != self.written

    def before_steps(self, scheduler: Any, step: Any, is_call: bool) -> None:
        """`step`: the scheduler's own method. A script may have restored the rates of its last call; move these forward."""
        if not self.written and step.__module__ == SequentialLR.__module__:  # another `step` may write other rates
            self.written = _readable(getattr(scheduler, "_last_lr", ()))
        moves, rates = _moves.get(scheduler.optimizer, []), rates_of(scheduler)
        if len(moves) == len(rates) == len(groups := scheduler.optimizer.param_groups):
            for index, (left, moved) in enumerate(moves):
                if rates[index] == left and is_call:
                    set_rate(groups[index], moved)
                elif rates[index] == left:  # the script has assigned this rate for the optimizer's step
                    moves[index] = left, left
        self._found = rates_of(scheduler)

    def after_steps(self, scheduler: Any, has_stepped: bool, is_call: bool, is_alone: bool) -> None:
        """`is_alone`: whether the optimizer has no other scheduler."""
        groups, old, found, now = scheduler.optimizer.param_groups, self.written, self._found, rates_of(scheduler)
        if has_stepped:
            self.written, self.has_changed = now, now != old
        moves = _moves.setdefault(scheduler.optimizer, [])
        if not len(found) == len(old) == len(now) == len(groups):
            moves.clear()
        elif is_call:
            if has_stepped:
                undone = [4 * abs(x - y) < abs(own - y) for own, x, y in zip(found, now, old, strict=True) if own != y]
                self._overwrites = is_alone and bool(undone) and all(undone)
            elif found != old and self._ignores_edits(scheduler):
                _write(groups, old)
            moves[:] = [(x, x) for x in rates_of(scheduler)]
        elif has_stepped:
            ignores = found != old and self._ignores_edits(scheduler)
            moves[:] = [
                (left, x if ignores or own == moved or not own else moved * x / own)
                for (left, moved), own, x in zip(moves, found, now, strict=False)
            ]
            if ignores and is_alone:  # If the script has assigned its rate, `own / y` can be huge. So limit it.
                rates = zip(found, now, old, strict=True)
                _write(groups, [min(x * own / y, max(x, own)) if y else x for own, x, y in rates])

    def _ignores_edits(self, scheduler: Any) -> bool:
        """Return whether the scheduler computes its rates without reading the optimizer's."""
        return self._overwrites or _own_rates(scheduler) == self.written


def _write(groups: list[dict[str, Any]], rates: list[float]) -> None:
    for group, rate in zip(groups, rates, strict=True):
        set_rate(group, rate)


def set_rate(group: dict[str, Any], rate: float) -> None:
    """Set a parameter group's rate. A tensor stays the same object, because compiled code may read it."""
    group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate


class LastCall:
    """The script's last call of a scheduler. `passed`: the script's `passed` then; None if the call was in a replay."""

    def __init__(self) -> None:
        self.passed: int | None = None
        self.edits = RateEdits()
        self._pass_number = self._count = 0  # `_count`: the calls that the script's own counter may have decided
        self._is_within_pass = self._told = False  # the first: whether the pass had further steps after the call

    def add(self, script: RunProgress) -> None:
        self.passed, self._is_within_pass = None if script.replaying else script.passed, False
        self._pass_number = script.resumption.epochs_begun
        self._count = 0 if script.replaying or script.follows_steps else self._count + 1

    def check_stop(self, script: RunProgress, since: int, calls: int, done: int, name: str) -> None:
        """Warn once if the script's own counter has ended a schedule at a wrong step. `since`: steps since the call."""
        self._is_within_pass |= script.resumption.epochs_begun == self._pass_number and since > 0
        has_stopped = since >= SLACK and self._is_within_pass and self._count >= FEWEST_SAMPLES and not self._told
        if has_stopped and self.edits.has_changed and abs(done - calls) > max(2, 0.15 * calls):
            self._told = True
            logs.warn(STOPPED.format(name, calls, done))


def position(steps: int, own_steps: int, calls: int, early: int) -> int:
    """Return how often a schedule must have been stepped when the run has taken `steps` optimizer steps.

    `own_steps`: the number of this learner's optimizer steps.
    `calls`: how often its script has called `scheduler.step()` in this time.
    `early`: 1 if the script calls `scheduler.step()` before `optimizer.step()` in its loop; else 0.
    """
    if own_steps == 0:
        return calls
    return steps * (calls - early) // own_steps + early


class Rhythm:
    """The steps, outside of a replay, in which a script has called `scheduler.step()`. They need not be all steps."""

    def __init__(self, own_steps: int) -> None:
        self.count = self.gap = 0  # `gap`: the learner's steps between the last two calls, or before the first one
        self.first = self.last = own_steps, 0  # (the learner's steps, the run's steps) at a call
        self.first_calls = self._last_calls = 0  # the number of calls so far, at `first` and `last`
        self._samples: list[int] = []  # the calls in each of the newest steps

    def add(self, own_steps: int, steps: int, calls: int) -> None:
        self.count, self.gap, self.last = self.count + 1, own_steps - self.last[0], (own_steps, steps)
        if self.count == 1:
            self.first, self.first_calls = self.last, calls
        else:
            self._samples = [*self._samples, max(1, (calls - self._last_calls) // self.gap)][-MOST_SAMPLES:]
        self._last_calls = calls

    @property
    def usual_calls(self) -> int:
        """The calls in a usual step. A schedule cannot go back, so this begins low, and approaches the median."""
        further = len(self._samples) - FEWEST_SAMPLES
        return sorted(self._samples)[further // 2] if further >= 0 else 1

    def dense_position(self, steps: int, own_steps: int, calls: int, most_factor: float) -> int:
        """Like `position`, for a script that calls its scheduler more often than it takes steps.

        Calls beyond `usual_calls` count at most `most_factor` times, unless they are frequent.
        They come from steps that GradScaler skips, mostly when a process starts. A late or slow learner must
        not assume that all steps of the run had such calls.
        """
        usual = self.usual_calls
        if 4 * sum(x > usual for x in self._samples) >= MOST_SAMPLES:  # such frequent extra calls are part of the loop
            return steps * calls // own_steps
        unusual = calls - usual * own_steps
        weight = steps if unusual < -1 else min(steps, own_steps * most_factor)  # -1: the first call can count as `early`
        return usual * steps + int(unusual * weight // max(1, own_steps))

    @property
    def is_sparse(self) -> bool:
        """Whether the script lets steps pass between its calls, as with `if step % 200 == 0`."""
        return self.gap > 1 and self.last[0] - self.first[0] >= 2 * (self.count - 1)
