"""Makes learning-rate schedules follow the run instead of one learner's own steps."""

from __future__ import annotations

import functools
import gc
import sys
import weakref
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from plesio.processes import logs
from plesio.training.learner.last_rate import LastRate, last_step
from plesio.training.prepared.rhythm import (
    ESTIMATED,
    JUMPS,
    REACHED_END,
    SLACK,
    LastCall,
    Rhythm,
    RunProgress,
    forget_moves,
    position,
    start_again,
    warn_if_anew,
    warn_of_own_schedules,
)
from plesio.training.prepared.rhythm import Moment as Moment

START = "plesio_start"  # a scheduler's attribute: (the run, how many steps the scheduler had taken before that run)


class Following:
    """Keeps one scheduler at the run's progress. `scale`: how many steps of the run make one step of the scheduler."""

    def __init__(self, script: RunProgress, scale: int, is_older: bool = False) -> None:
        self.script, self.scale = script, scale
        self._is_older = is_older  # whether the scheduler existed before the first call of `run.prepare`
        self.for_share = False  # whether the script itself has made the scheduler after `run.prepare`
        self.calls = 0
        self.early = 0
        self.anchor = -1, 0  # (the script's `own_steps`, `calls`) at the first call after the newest step that counted
        self.done = 0  # how many steps the scheduler has taken to follow the run
        self.last_rate = LastRate()
        self.warned = self.used = False  # `used`: whether the script has stepped the scheduler outside of a replay
        self.origin = script.moment if script.own_steps else Moment()  # where the schedule's phase of the training began
        self.late, self.rhythm = script.replaying, Rhythm(script.own_steps)
        self.start: Any = None  # in a late learner: the scheduler's state and the optimizer's settings before any step
        self._told = self._jumped = False
        self.settled = self.loaded = False  # see `settle`; `loaded`: whether a late learner has loaded the scheduler's state
        self.forwards = False  # see `is_forwarded`
        self.epoch_now: Callable[[], object] | None = None  # see `set_scale`; None once an epoch has had two calls
        self._epoch: object = None  # of the last call
        self._by_run_step = False  # whether `run.step` seems to have decided the last call
        self.last_call = LastCall()
        self.arguments: tuple[tuple[None, ...], dict[str, None]] = (), {}  # of the last call, such as `epoch=None`

    def settle(self, scheduler: Any) -> None:
        """Before the scheduler's next step: find out how many of its steps so far were steps of this run."""
        settled, self.settled = self.settled, True
        counting = scheduler._schedulers[0] if isinstance(scheduler, ChainedScheduler) else scheduler  # a chain has no count
        if settled:
            return
        if (taken := getattr(counting, "last_epoch", 0)) <= 0:
            return warn_if_anew(self.script, scheduler)
        resumption, (run, before) = self.script.resumption, getattr(scheduler, START, ("", 0))
        resumed = resumption.resumed or resumption.resumed_without_bookmark
        if run == resumption.run:
            self.done, self.start = taken - before, None
        elif (resumed and not self.origin.own_steps) or (self.loaded and not resumption.is_foreign):
            self.done, self.start = taken, None
        else:
            setattr(scheduler, START, (resumption.run, taken))
            self.done, self.start = 0, None if self.loaded or self.forwards else self.start

    def is_forwarded(self) -> bool:
        """Return whether this call moves the scheduler to a checkpoint's place, as `for _ in range(start)` does."""
        if self.script.own_steps or not (self.calls or self.forwards) or self.script.activity:
            return False
        self.calls = self.early = self.done = 0
        self.anchor, self.rhythm, self.forwards, self.settled = (-1, 0), Rhythm(0), True, False
        return True

    def called(self) -> int:
        """Count a call of `scheduler.step()` in the script. Returns how often the scheduler must step now."""
        if self.script.between_passes or self.script.resumption.is_after_epoch:
            return 1  # the script steps its schedule once an epoch
        if self._is_older and self.for_share and self.script.passes and self.calls <= self.early:
            self.scale, self.for_share = 1, False  # the script has prepared its training data in a later call
        if self.script.replaying and self.anchor[0] == self.script.own_steps and self.epoch_now is None:
            return 0  # a replay has batches without a step, so it does not show how many calls a step has
        self.calls, self.used = self.calls + 1, not self.script.replaying
        self._by_run_step = self.script.follows_steps
        self.last_call.add(self.script)
        if self.script.own_steps == 0:
            self.early = 1
        if self.anchor[0] != self.script.own_steps:
            self.anchor = self.script.own_steps, self.calls
            if self.used:
                self.rhythm.add(self.script.own_steps, self.script.steps, self.calls)
        if self.epoch_now is not None and self._epoch != (epoch := self.epoch_now()):
            self._epoch, self.done = epoch, self.done + 1
            return 1
        self.epoch_now = None
        times = self.due()
        self._jumped = times > 1 and self.rhythm.count > 1 and self.rhythm.gap > SLACK
        return times

    def check_rhythm(self, scheduler: Any) -> None:
        """Before each step: warn once if the script steps the scheduler so rarely that this learner's rate can be wrong."""
        script, rhythm = self.script, self.rhythm
        if script.replaying:
            self.rhythm = Rhythm(script.own_steps)
        elif self.start is not None and not self._told:
            pause = script.own_steps - rhythm.last[0]
            if (pause > SLACK and not (script.loads or rhythm.count)) or (pause > 1 and rhythm.gap > SLACK):
                self._told = True
                logs.warn(ESTIMATED.format(type(scheduler).__name__))
        elif self._jumped and not self._by_run_step and not self._told:
            self._told = True
            logs.warn(JUMPS.format(type(scheduler).__name__, rhythm.gap))

    def is_too_early(self, scheduler: Any, epoch: Any = None, *_: Any) -> bool:
        """Return whether `step(epoch + i / len(loader))` names the next epoch only because this learner is fast."""
        return isinstance(epoch, float) and self.script.is_ahead() and int(epoch) > getattr(scheduler, "last_epoch", epoch)

    def early_end(self, scheduler: Any) -> int | None:
        """Return the schedule's last step if it has ended although it was made for one learner's steps. Warn once.

        Such a schedule was made before `run.prepare`, so it counts all learners' steps.
        """
        if self.scale >= self.script.learners or not self.calls:
            return None
        end = self.last_rate.end(scheduler, self.done, self.calls, self.script.follows_steps)
        if not end or self.calls >= end:
            return None
        if self.used and not self.warned and end < 0.95 * self.done - SLACK:
            self.warned = True
            logs.warn(REACHED_END.format(type(scheduler).__name__, end))
        return end

    def due_without_call(self, scheduler: Any, ends_epoch: bool) -> int:
        """Like `due`, but the script may have stopped calling the scheduler, as it does after a warm-up."""
        script, since = self.script, self.script.own_steps - self.anchor[0]
        if self.rhythm.is_sparse:
            return 0 if ends_epoch else self.due()
        self.last_call.check_stop(script, since, self.calls, self.done, type(scheduler).__name__)
        has_ended = self.last_call.passed not in (None, script.passed)  # an epoch has ended since the call
        # Only the script knows how it edits the rates after a call. So an edited schedule waits for the next call if it can.
        can_wait = self.last_call.passed is not None and _is_alone(scheduler)
        is_replaced = (since > 0 or has_ended or can_wait) and self.last_call.edits.is_edited(scheduler)
        if is_replaced or since > (len(script.optimizers) > 1):  # another optimizer's step may have followed the call
            return 0
        if ends_epoch:
            return self.due(script.moment.batches * script.own_steps // max(1, script.own_batches))
        return self.due(script.passed * script.own_steps // max(1, script.own_batches - 1)) if has_ended else self.due()

    def due(self, most_steps: int = sys.maxsize) -> int:
        """Return by how many steps the scheduler is behind the run (negative if it is ahead), and add them to `done`."""
        script, (before, own_before, batches) = self.script, self.origin
        if before is None:  # assume that each batch took equally many steps; the share is final when the replay has ended
            now = script.moment
            is_each = abs(script.steps - now.batches) < 0.2 * now.batches  # the newest batches have no known steps yet
            before = batches if is_each else script.steps * batches // max(1, now.batches)
            self.origin = self.origin if now.steps is None else self.origin._replace(steps=before)
        steps, own = (min(script.steps, most_steps) - before) // self.scale, script.own_steps - own_before
        calls = self.anchor[1]  # further calls within one iteration must not be multiplied by the run's steps
        if self.rhythm.is_sparse:
            wanted = self._sparse_position(before, own_before, calls)
        elif 0 < own < calls - self.early:
            wanted = self._dense_position(steps, calls) + self.early
        else:
            wanted = position(steps, own, calls, self.early)
        wanted += self.calls - calls
        # At its first call, a late learner may have wrongly assumed that the script calls in every step.
        too_far = self.rhythm.is_sparse and self.rhythm.count > 1 and self.start is not None and self.done > 2 * wanted + 1
        before, self.done = self.done, wanted if too_far else max(wanted, self.done)
        return self.done - before

    def _dense_position(self, steps: int, calls: int) -> int:
        """Return the position if some calls have no step. With one call in a batch, the run's batches are its limit."""
        script, rhythm = self.script, self.rhythm
        own_first, first = (rhythm.first[0], rhythm.first_calls) if self.late else (self.origin.own_steps, self.early)
        own, calls = (script.own_steps - own_first, calls - first) if rhythm.count else (0, 0)
        batches = (script.moment.batches - self.origin.batches) // self.scale
        knows_batches = max(steps, calls // self.scale) <= batches and not (script.equal_parts or script.resumption.resumed)
        if own and knows_batches and calls <= script.own_batches:
            return min(batches, steps * calls // own)
        return rhythm.dense_position(steps, own, calls, script.learners / self.scale)

    def _sparse_position(self, before: int, own_before: int, calls: int) -> int:
        """Return the position at the last call. Intervals count `run.step` if the script reads it, else own steps."""
        script, (own, steps) = self.script, self.rhythm.last
        own_first, first = self.rhythm.first if self.late else (own_before, before)
        periods = self.rhythm.count - 1 if self.late else calls - self.early
        elapsed = (steps - first) / script.learners if self._by_run_step else own - own_first
        if not periods or elapsed <= 0:
            return calls
        return round((steps - before) / self.scale * periods / elapsed) + self.early


_following: weakref.WeakKeyDictionary[LRScheduler, Following] = weakref.WeakKeyDictionary()
_following_classes: dict[Any, type] = {}  # class of a scheduler -> its subclass that follows the run
_classes: dict[type, Any] = {}  # the reverse of `_following_classes`
_unseen: list[tuple[weakref.ref[LRScheduler], RunProgress]] = []  # new schedulers whose `__init__` plesio has not seen
_stepping: list[LRScheduler] = []  # the scheduler whose `step` runs now; it may step further schedulers


def follow(script: RunProgress, scale: int) -> None:
    """Make the schedulers of the script's optimizers follow the run: those that exist now, and all later ones.

    `scale`: how many steps of the run count as one for the schedulers that exist now.
    """
    warn_of_own_schedules(script)
    for found in gc.get_objects():
        if issubclass(type(found), LRScheduler):
            _follow(found, script, scale, is_older=True)
    for kind in (LRScheduler, SequentialLR, ChainedScheduler):  # the last two do not call `__init__` of the first
        call_for_new(kind, lambda made: _follow(made, script, script.learners))

    def new(kind: type[LRScheduler], *_: Any, **__: Any) -> LRScheduler:  # some subclasses skip `super().__init__`
        _unseen.append((weakref.ref(made := super(LRScheduler, kind).__new__(kind)), script))
        return made

    LRScheduler.__new__ = staticmethod(new)  # type: ignore[method-assign, assignment]


def call_for_new(kind: Any, notice: Callable[[Any], None]) -> None:
    """Call `notice` with each object of the class `kind` that is made from now on."""
    initialize = kind.__init__  # replaced, because torch has no hook for new schedulers and optimizers

    def initialize_and_notice(self: Any, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        notice(self)

    kind.__init__ = initialize_and_notice


def unwrap(found: Any) -> Any:
    """Return the optimizer or scheduler inside a wrapper from `accelerator.prepare`. Return any other object unchanged."""
    inner = getattr(found, "optimizer", None)
    if isinstance(found, Optimizer):  # an optimizer with a state of its own, such as Lookahead, is no mere wrapper
        return inner if isinstance(inner, Optimizer) and inner.state is found.state else found
    inner = getattr(found, "scheduler", None) if type(found).__module__.startswith("accelerate.") else None
    return inner if isinstance(inner, LRScheduler) else found


def set_scale(scheduler: Any, scale: int | None, epoch_now: Callable[[], object] | None = None) -> None:
    """Change how many steps of the run count as one for this scheduler. None: the scheduler does not follow the run.

    `epoch_now`: returns the script's epoch. If it is given, the scheduler follows the run only from its second step in
    one epoch on.
    """
    if scheduler not in _following:
        return
    if scale is None:
        del _following[scheduler]
        scheduler.__class__ = _classes[type(scheduler)]
    else:
        following = _following[scheduler]
        following.scale, following.epoch_now, following.for_share = scale, epoch_now, False


def followers() -> list[LRScheduler]:
    """Return all schedulers that follow the run."""
    return list(_following)


def follows_run(scheduler: Any) -> bool:
    return scheduler in _following and _following[scheduler].epoch_now is None


def parameters_of(optimizer: Any) -> set[int]:
    """Return the ids of an optimizer's parameters. Two optimizers with a common id train the same model."""
    return {id(p) for group in getattr(optimizer, "param_groups", ()) for p in group["params"]}


def _follow(scheduler: LRScheduler, script: RunProgress, scale: int, is_older: bool = False) -> None:
    _unseen[:] = [x for x in _unseen if x[0]() is not scheduler]
    own = parameters_of(getattr(scheduler, "optimizer", None))
    if (
        any(own & parameters_of(optimizer) for optimizer in script.optimizers)
        and not (type(scheduler) in _classes and scheduler in _following)  # another class may be unhashable
        and not isinstance(scheduler, ReduceLROnPlateau)
    ):
        scheduler.__class__ = _class_of(_classes.get(type(scheduler), type(scheduler)))
        _following[scheduler] = Following(script, scale, is_older)
        _following[scheduler].for_share = scale > 1
        if script.replaying:
            groups = [{key: x for key, x in group.items() if key != "params"} for group in scheduler.optimizer.param_groups]
            _following[scheduler].start = dict(vars(scheduler)), groups
    for outer in list(_following):
        for inner in getattr(outer, "_schedulers", ()):
            _following.pop(inner, None)  # `outer` steps `inner`, so only `outer` follows the run


def begin_phase(optimizer: Optimizer, origin: Moment) -> None:
    """Let a new optimizer's schedulers count only the steps after `origin`; the script used an older optimizer before."""
    for scheduler, following in _following.items():
        if unwrap(getattr(scheduler, "optimizer", None)) is optimizer:
            following.origin = origin


def catch_up(*, ends_epoch: bool = False) -> None:
    """Move all schedules to the position of the run, which may have gone on while this learner waited.

    Call this before each step, and at the end of an epoch, before the script lets another scheduler change the rates.
    """
    while _unseen:
        made, script = _unseen.pop()
        if (scheduler := made()) is not None:
            _follow(scheduler, script, script.learners)
    for scheduler, following in [x for x in _following.items() if x[1].epoch_now is None]:
        if not ends_epoch:
            following.check_rhythm(scheduler)
        if following.calls:
            following.settle(scheduler)
            _step(scheduler, following.due_without_call(scheduler, ends_epoch), is_call=False)
            # If the script calls before its optimizer's step, no step lies between its next assignment and its next call.
            if ends_epoch and following.early and following.script.own_steps > following.anchor[0]:
                forget_moves(scheduler)


def _step(scheduler: Any, times: int, is_call: bool = True) -> None:
    """Step a scheduler `times` times, but not beyond its end."""
    own_step, following = _classes[type(scheduler)].step, _following[scheduler]
    following.last_call.edits.before_steps(scheduler, own_step, is_call)
    if times < 0:
        is_only = sum(x.optimizer is scheduler.optimizer for x in _following) == 1
        times = following.done if is_only and start_again(scheduler, *following.start) else 0
    ends_early = following.early_end(scheduler) is not None
    last, (args, kwargs) = last_step(scheduler, ends_early), following.arguments
    step: Callable[[Any], None] = lambda x: own_step(x, *args, **kwargs)  # noqa: E731  it may be wrapped below
    if following.calls and following.epoch_now is None:  # otherwise it counts epochs, whose number is exact
        step = functools.partial(following.last_rate.advance, step=step, ends_early=ends_early)
    _stepping.append(scheduler)
    try:
        for _ in range(times):
            if last is None or scheduler.last_epoch < last:
                step(scheduler)
    finally:
        _stepping.pop()
    following.last_call.edits.after_steps(scheduler, times > 0, is_call, _is_alone(scheduler))


def _is_alone(scheduler: Any) -> bool:
    """Return whether the optimizer has no other scheduler. One that only this scheduler calls does not count."""
    inner = set(map(id, vars(scheduler).values()))
    others = (x for x, following in _following.items() if x is not scheduler and (following.calls or id(x) not in inner))
    return all(x.optimizer is not scheduler.optimizer for x in others)


def is_stepped_by_batch(optimizer: Optimizer) -> bool:
    """Return whether the script has called a scheduler of this optimizer in its newest step."""
    found = (following for scheduler, following in _following.items() if unwrap(scheduler.optimizer) is unwrap(optimizer))
    return any(x.calls and x.script.own_steps - x.anchor[0] <= 1 for x in found)


def _class_of(kind: type) -> type:
    """Return a subclass of a scheduler's class whose `step` follows the run. It keeps the class's name and state_dict."""

    def step(self: Any, *args: Any, **kwargs: Any) -> None:
        inner = _stepping or self not in _following  # another scheduler steps this one
        script = None if inner else _following[self].script
        names_position = any(x is not None for x in (*args, *kwargs.values()))  # as the argument `epoch` does
        if script is not None and not (script.between_passes or script.resumption.is_after_epoch):
            following = _following[self]
            learners = following.scale if following.for_share and not names_position else 1
            key = kind, *map(id, self.optimizer.param_groups[0]["params"][:1])
            script.stepped_schedules[key] = vars(self), learners  # the script may drop the scheduler
        if not inner and _following[self].is_too_early(self, *args, *kwargs.values()):
            return
        if inner or names_position:
            kind.step(self, *args, **kwargs)  # type: ignore[attr-defined]
            return
        _following[self].arguments = args, kwargs
        if _following[self].is_forwarded():
            _step(self, 1)
            return
        _following[self].settle(self)
        _step(self, _following[self].called())

    def load_state_dict(self: Any, state_dict: dict[str, Any]) -> None:
        kind.load_state_dict(self, state_dict)  # type: ignore[attr-defined]
        if self in _following and _following[self].script.late:
            _following[self].settled, _following[self].loaded = False, True

    def reduce(self: Any, protocol: int) -> Any:  # a copied or unpickled scheduler gets the original class
        return object.__new__, (kind,), self.__dict__

    if kind not in _following_classes:
        own = {"step": step, "load_state_dict": load_state_dict, "__module__": kind.__module__, "__reduce_ex__": reduce}
        made = type(kind.__name__, (kind,), own | {"__hash__": object.__hash__, "__eq__": object.__eq__})  # for dataclasses
        _following_classes[kind], _classes[made] = made, kind
    return _following_classes[kind]
