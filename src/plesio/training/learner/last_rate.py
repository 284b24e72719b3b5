"""Recognizes the end of a learning-rate schedule that does not name its length."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from plesio.processes import logs

ROUNDING = 1e-12  # a cyclic schedule can be so far below 0 at its lowest point
HELD = "{} has no valid learning rate after its step {}. The run's step is an estimate, so the last rate holds for a while"
PAST_END = (
    "{} has no valid learning rate after its step {}, so the schedule has run past its end. A scheduler that is made before "
    "run.prepare(...) counts the steps of all learners; if your script counts its own steps, make the scheduler afterwards"
)


class LastRate:
    """Watches one schedule. It has ended if its rate is 0, or stays constant after a decay."""

    STEADY = 16  # a decay, and the constant rate after it, must each last for this many calls of the scheduler

    def __init__(self) -> None:
        self._zero_since: int | None = None
        self._rate = 0.0
        self._falls = 0  # how often the rate has fallen without a pause
        self._done = self._calls = 0  # at the last change of the rate
        self._held = 0  # how many steps `advance` has undone; -1 after it has given up

    def advance(self, scheduler: Any, step: Callable[[Any], None]) -> None:
        """Call `step`. Undo it if it fails, or gives no real rate of at least 0, as `(1 - step / total) ** 0.9` can.

        The run's step is an estimate, and can pass the schedule's end by a few steps. Far beyond the end, undo nothing.
        """
        before, groups = dict(vars(scheduler)), scheduler.optimizer.param_groups
        rates, taken = [group["lr"] for group in groups], before.get("last_epoch", 0)
        if self._held > self.STEADY + taken // 20:
            self._held = -1
            logs.warn(PAST_END.format(type(scheduler).__name__, taken))
        if self._held < 0 or taken < self.STEADY or not all(isinstance(x, float) for x in rates):
            return step(scheduler)
        with contextlib.suppress(ArithmeticError, LookupError, TypeError, ValueError):
            step(scheduler)
            if all(not isinstance(group["lr"], complex) and group["lr"] > -ROUNDING for group in groups):
                return None
        if not self._held:
            print(f"plesio: {HELD.format(type(scheduler).__name__, taken)}", file=sys.stderr)
        self._held += 1
        vars(scheduler).update(before)
        for group, rate in zip(groups, rates, strict=True):
            group["lr"] = rate
        return None

    def since(self, optimizer: Optimizer, done: int, calls: int, follows_steps: bool) -> int | None:
        """Return the step at which the schedule reached its final rate, or None if it does not seem to have ended.

        `done`: the scheduler's steps so far. `calls`: how often the script has called the scheduler.
        `follows_steps`: whether the script counts with `run.step`. If it does not, only a rate of 0 counts as final.
        """
        rate = float(sum(group["lr"] or 0 for group in optimizer.param_groups))
        self._zero_since = (self._zero_since or done) if not rate and done > calls else None
        if rate != self._rate:
            self._falls = self._falls + 1 if rate < self._rate and calls - self._calls <= 2 else 0
            self._rate, self._done, self._calls = rate, done, calls
        is_constant = follows_steps and min(self._falls, calls - self._calls) >= self.STEADY
        return self._zero_since or (self._done if is_constant else None)
