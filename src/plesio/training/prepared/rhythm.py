"""Computes a schedule's position from how often the script calls `scheduler.step()`."""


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

    def add(self, own_steps: int, steps: int) -> None:
        self.count, self.gap, self.last = self.count + 1, own_steps - self.last[0], (own_steps, steps)
        self.first = self.last if self.count == 1 else self.first

    @property
    def is_sparse(self) -> bool:
        """Whether the script lets steps pass between its calls, as with `if step % 200 == 0`."""
        return self.gap > 1 and self.last[0] - self.first[0] >= 2 * (self.count - 1)
