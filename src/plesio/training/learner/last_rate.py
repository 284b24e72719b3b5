"""Recognizes the end of a learning-rate schedule that does not name its length."""

from __future__ import annotations

from torch.optim import Optimizer


class LastRate:
    """Watches one schedule. It has ended if its rate is 0, or stays constant after a decay."""

    STEADY = 16  # a decay, and the constant rate after it, must each last for this many calls of the scheduler

    def __init__(self) -> None:
        self._zero_since: int | None = None
        self._rate = 0.0
        self._falls = 0  # how often the rate has fallen without a pause
        self._done = self._calls = 0  # at the last change of the rate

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
