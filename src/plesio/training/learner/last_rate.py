"""Recognizes the end of a learning-rate schedule."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from numbers import Real
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR

from plesio.processes import logs

ROUNDING = 1e-12  # a cyclic schedule can be so far below 0 at its lowest point
HELD_STEPS, HELD_SHARE = 16, 0.05  # the last rate holds for so many steps, plus this share of the schedule
HELD = "after its step {1}, {0} has given {2}. A run can pass a schedule's end by a few steps, so the last rate holds"
PAST_END = (
    "{} has no valid learning rate after its step {}, so the schedule has run past its end. A scheduler that is made before "
    "run.prepare(...) counts the steps of all learners; if your script counts its own steps, make the scheduler afterwards"
)


def last_step(scheduler: Any, ends_early: bool) -> int | None:
    """Return the last step that one of torch's schedulers may take; None if there is no limit.

    OneCycleLR would refuse further steps, and a cosine would rise again. `ends_early`: see `LastRate.advance`.
    """
    if isinstance(scheduler, OneCycleLR):
        return scheduler.total_steps - 1
    return scheduler.T_max if ends_early and type(scheduler).get_lr is CosineAnnealingLR.get_lr else None


def _named_length(scheduler: Any) -> int:
    """Return the length that a scheduler's attributes suggest, or 0. In a script's own class, it may omit the warm-up."""
    length = getattr(scheduler, "total_steps", None) or getattr(scheduler, "T_max", None)
    return int(float(length)) if isinstance(length, Real) and length < math.inf else 0


class LastRate:
    """Watches one schedule. It has ended if its rate is 0, or stays constant after a decay."""

    STEADY = 16  # a decay, and the constant rate after it, must each last for this many calls of the scheduler

    def __init__(self) -> None:
        self._zero_since: int | None = None
        self._rate = 0.0
        self._falls = 0  # how often the rate has fallen without a pause
        self._done = self._calls = 0  # at the last change of the rate
        self._held = 0  # how many steps `advance` has undone; -1 after it has given up
        self._taken = 0  # how many steps `advance` has kept; some schedulers have no `last_epoch`
        self._peak = 0.0  # the highest sum of the rates so far
        self._written, self._fell_at = math.inf, 0  # the sum of the rates after the last step; the last step that lowered it
        self._cycles = False  # whether the rate has risen after the schedule's named length, which is then a period

    def advance(self, scheduler: Any, step: Callable[[Any], None], ends_early: bool = False) -> None:
        """Call `step`. After a decay, undo it if it fails or gives an invalid rate, as `(1 - step / total) ** 0.9` can.

        The run's step is an estimate, and can pass the schedule's end by a few steps. Far beyond the end, undo nothing.
        `ends_early`: whether the schedule seems to be made for one learner's steps. Its rate must not rise after its end.
        """
        before, groups, name = dict(vars(scheduler)), scheduler.optimizer.param_groups, type(scheduler).__name__
        rates, taken = [group["lr"] for group in groups], max(self._taken, before.get("last_epoch", 0))
        if self._held > HELD_STEPS + HELD_SHARE * taken:
            self._held = -1
            logs.warn(PAST_END.format(name, taken))
        is_past_end = ends_early and 0 < _named_length(scheduler) <= taken
        if self._held < 0 or not (self._has_decayed(rates) or is_past_end):
            step(scheduler)
            problem = ""
        elif (problem := _problem_of(step, scheduler)) and not is_past_end:
            if not self._held:
                print(f"plesio: {HELD.format(name, taken, problem)}", file=sys.stderr)
            self._held += 1
        written = sum(group["lr"] for group in groups if isinstance(group["lr"], float))
        if problem or (is_past_end and written > self._written):
            vars(scheduler).update(before)
            for group, rate in zip(groups, rates, strict=True):
                group["lr"] = rate
            return
        self._cycles |= written > self._written and 0 < _named_length(scheduler) <= taken
        self._fell_at = taken + 1 if written < self._written and not self._cycles else self._fell_at
        self._taken, self._written = self._taken + 1, written

    def _has_decayed(self, rates: list[Any]) -> bool:
        """Record the rates. Return whether they are valid floats, and have lost more than half of their highest sum."""
        if not all(isinstance(rate, float) and rate > -ROUNDING for rate in rates):
            return False
        self._peak = max(self._peak, sum(rates))
        return bool(sum(rates) < self._peak / 2)

    def end(self, scheduler: Any, done: int, calls: int, follows_steps: bool) -> int | None:
        """Return the step at which the schedule reaches its final rate, or None if that is not known yet.

        `done`: the scheduler's steps so far. `calls`: how often the script has called the scheduler.
        `follows_steps`: whether the script counts with `run.step`. If it does not, only a rate of 0 counts as final.
        """
        length = _named_length(scheduler)
        return max(length, self._fell_at) if length else self._since(scheduler.optimizer, done, calls, follows_steps)

    def _since(self, optimizer: Optimizer, done: int, calls: int, follows_steps: bool) -> int | None:
        rate = float(sum(group["lr"] or 0 for group in optimizer.param_groups))
        self._zero_since = (self._zero_since or done) if not rate and done > calls else None
        if rate != self._rate:
            self._falls = self._falls + 1 if rate < self._rate and calls - self._calls <= 2 else 0
            self._rate, self._done, self._calls = rate, done, calls
        is_constant = follows_steps and min(self._falls, calls - self._calls) >= self.STEADY
        return self._zero_since or (self._done if is_constant else None)


def _problem_of(step: Callable[[Any], None], scheduler: Any) -> str:
    """Step the scheduler. Return its error or its invalid rate as a text, or ''."""
    try:
        step(scheduler)
    except Exception as error:  # the script's formula can raise anything
        return repr(error)
    rates = (group["lr"] for group in scheduler.optimizer.param_groups)
    return next((f"the rate {x}" for x in rates if isinstance(x, complex) or not x > -ROUNDING), "")
