"""The step numbers that a script sees, although its learner does not know the newest steps of the others."""

from collections import Counter, deque
from collections.abc import Collection

from torch.optim import Optimizer

from plesio.processes import logs
from plesio.training.learner.optimizer_objects import hookable

LONGEST_ITERATION = 16  # with more optimizer steps than this on one batch, assume that the script trains on it repeatedly
UNEVEN = (
    "between two reads of `run.step`, the script has stepped one optimizer once, and another one several times. Without a "
    "prepared DataLoader, plesio counts each of these steps. If they are one iteration of your loop, `run.step` grows "
    "faster than the loop's counter did; then prepare `DataLoader(range(N), batch_size=None)`, and loop over it"
)


class Iterations:
    """Predicts how many optimizer steps the next iteration of a script's loop has. The last of them counts for the run.

    Usually that is the number of the last iteration. A shorter iteration does not count. If such iterations come regularly,
    as in TD3, the prediction stays at the smaller number. `known`: false while `steps` is only the number of optimizers.
    """

    def __init__(self, optimizers: int) -> None:
        self.steps, self.known = optimizers, optimizers == 1
        self._since = self._period = 0  # iterations since the last one that did not count, and between the last two
        self._longer = self._patience = 0  # longer iterations in a row, and how many of them leave the prediction unchanged
        self._optimizers = deque([optimizers], maxlen=LONGEST_ITERATION)  # how many have stepped in each recent iteration

    def may_go_on(self, stepped: Collection[object]) -> bool:
        """Return whether a further optimizer may step in an iteration in which these have stepped."""
        return len(set(map(id, stepped))) < max(self._optimizers)

    def end(self, stepped: Collection[object]) -> None:
        """Record an iteration. `stepped`: the optimizer of each step."""
        self._optimizers.append(len(set(map(id, stepped))))
        steps, self._since = len(stepped), self._since + 1
        if self.known and steps < self.steps:
            # GradScaler also skips a step regularly, but rarely.
            self._patience = 0 if self._since != self._period else self._since if self._since <= LONGEST_ITERATION else 1
            self._period, self._since = self._since, 0
        self._longer = self._longer + 1 if steps > self.steps else 0
        if not 0 < self._longer <= self._patience:
            self.steps, self._longer = steps, 0
        self.known = True


class StepsAlone:
    """`run.step` in a script that plesio did not start. Batches are unknown there, so reads help to find the iterations."""

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self._shown = self._counted = 0  # `_counted`: steps since the last read
        self._iterations, self._in_iteration, self._since_read = Iterations(len(optimizers)), set[int](), Counter[int]()
        for optimizer in optimizers:
            hookable(optimizer)[-1].register_step_post_hook(self._after_step)

    def read(self) -> int:
        self._shown += 1 if _seems_one_iteration(self._counted, self._since_read) else self._counted
        self._counted, self._since_read = 0, Counter()
        return self._shown

    def _after_step(self, optimizer: object, *_: object) -> None:
        if id(optimizer) in self._in_iteration:
            self._iterations.end(self._in_iteration)
            self._in_iteration.clear()
        self._in_iteration.add(id(optimizer))
        self._since_read[id(optimizer)] += 1
        self._counted += len(self._in_iteration) == self._iterations.steps


class StepReads:
    """The value of `run.step` in a run. `count`: after how many of its steps the script has read it."""

    def __init__(self) -> None:
        self.shown = self.count = 0
        self.own_steps = -1  # of the learner, at the last read
        self.stepped: Counter[int] = Counter()  # how often each optimizer has stepped since then, outside of a loader's pass
        self._uneven = 0

    def read(self, reached: int, own_steps: int) -> None:
        """Update `shown`, because the learner has stepped. `reached`: the learners' mean number of steps."""
        passed = own_steps - self.own_steps
        self.shown = next_number(self.shown, reached) if self.count and passed == 1 else max(self.shown, reached)
        if self.count and _seems_one_iteration(passed, self.stepped):
            self._uneven += 1
            if self._uneven == 2:
                logs.warn(UNEVEN)
        self.count, self.own_steps, self.stepped = self.count + 1, own_steps, Counter()


def _seems_one_iteration(counted: int, stepped: Counter[int]) -> bool:
    """Return whether several counted steps look like one iteration, because an optimizer has stepped only once in them."""
    return 1 < counted <= LONGEST_ITERATION and 1 in stepped.values()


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
