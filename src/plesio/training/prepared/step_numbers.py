"""The step numbers that a script sees, although its learner does not know the newest steps of the others."""

from collections import Counter, deque

from torch.optim import Optimizer

from plesio.processes import logs
from plesio.training.learner.optimizer_objects import hookable

LONGEST_ITERATION = 16  # with more optimizer steps than this on one batch, assume that the script trains on it repeatedly
REMEMBERED = 32  # iterations; if two of them were shorter than predicted, the script's iterations are uneven
UNEVEN = (
    "the script's loop steps one of its optimizers several times in an iteration, and has no prepared DataLoader. plesio "
    "takes each repeated step for a new iteration, so `run.step` grows faster than the loop's counter. If `run.step` "
    "stands for that counter, prepare `DataLoader(range(N), batch_size=None)` and loop over it"
)


class Iterations:
    """Predicts how many optimizer steps the next iteration of a script's loop has. The last of them counts for the run.

    An iteration with fewer steps does not count. So if only some iterations step a further optimizer, as in TD3, the
    prediction is the smaller number. `known`: false while `steps` is only the number of optimizers.
    """

    def __init__(self, optimizers: int) -> None:
        self.steps, self.known = optimizers, optimizers == 1
        self._recent: deque[int] = deque(maxlen=1)
        self._since_short = REMEMBERED  # one short iteration can be an accident, such as an overflow of GradScaler

    def end(self, steps: int) -> None:
        """Record an iteration with this many steps."""
        self._since_short += 1
        if self.known and steps < self.steps:
            self._recent = deque(maxlen=REMEMBERED if self._since_short <= REMEMBERED else 1)
            self._since_short = 0
        self._recent.append(steps)
        self.steps, self.known = min(self._recent), True


class StepsAlone:
    """Counts the iterations of a script that plesio did not start. As in a run, one ends when an optimizer steps again."""

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self.count = 0
        self._iterations, self._stepped = Iterations(len(optimizers)), set[int]()
        for optimizer in optimizers:
            hookable(optimizer)[-1].register_step_post_hook(self._after_step)

    def _after_step(self, optimizer: object, *_: object) -> None:
        if id(optimizer) in self._stepped:
            self._iterations.end(len(self._stepped))
            self._stepped.clear()
        self._stepped.add(id(optimizer))
        self.count += len(self._stepped) == self._iterations.steps


class StepReads:
    """The value of `run.step`, and how a script reads it. `count`: after how many of its steps the script has read it."""

    def __init__(self) -> None:
        self.shown = self.count = 0
        self.own_steps = -1  # of the learner, at the last read
        self.stepped: Counter[int] = Counter()  # how often each optimizer has stepped since then, outside of a loader's pass
        self._uneven = 0

    def read(self, reached: int, own_steps: int) -> None:
        """Update `shown`, because the learner has stepped. `reached`: the learners' mean number of steps."""
        passed = own_steps - self.own_steps
        self.shown = next_number(self.shown, reached) if self.count and passed == 1 else max(self.shown, reached)
        if self.count and 1 < passed <= LONGEST_ITERATION and len(set(self.stepped.values())) > 1:
            self._uneven += 1
            if self._uneven == 2:
                logs.warn(UNEVEN)
        self.count, self.own_steps, self.stepped = self.count + 1, own_steps, Counter()


def estimate(merged: int, own: int, at_most: int, learners: int) -> int:
    """Estimate how many steps all learners have taken together.

    `merged`: the number of merged steps. `own`: the number of this learner's steps that are not merged yet. Assume that each
    other learner has also taken `own` further steps. But `merged` can contain some of these steps already. So `at_most`
    limits the estimate: it is the total if every learner had taken as many steps as this one.
    """
    return max(merged + own, min(merged + own * learners, at_most))


def next_number(shown: int, reached: int) -> int:
    """Return the number of a script's next step. It follows the learners' mean number of steps, which is `reached`.

    `shown`: the number of the script's last step. A fast learner repeats some numbers, and a slow one skips some. But no
    learner repeats or skips a multiple of 5.
    """
    if reached > shown:
        return min(reached, (shown // 5 + 1) * 5)
    return shown + 1 if shown % 5 == 0 else shown
