"""The step numbers that a script sees, although its learner does not know the newest steps of the others."""

import atexit
import contextlib
import math
import weakref
from collections import Counter
from collections.abc import Collection
from typing import Any, ClassVar

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from plesio.errors import UserError
from plesio.processes import logs
from plesio.processes.launcher import succeeded
from plesio.training.learner.optimizer_objects import hookable, with_inner
from plesio.training.prepared.schedules import parameters_of

LONGEST_ITERATION = 16  # with more optimizer steps than this on one batch, assume that the script trains on it repeatedly
MOST_OPTIMIZERS = 16  # see NewOptimizers
USUAL_OPTIMIZERS = 3  # plesio warns of the limit if more new optimizers than this have stepped
ROUNDED = (
    "{} learners share {} batch(es) in an epoch, so `len(loader)` is rounded up to {}. If your schedule's length comes from "
    "that, the learning rate has ended at {:.0%} of the schedule. Compute the length and make the scheduler before `prepare`"
)
OWN_COUNTER = (
    "the script sets its learning rate by hand within the epochs, but reads neither `run.step` nor `len(loader)` after "
    "run.prepare(...). Each of the {} learners takes only a part of the steps. So a schedule that is planned for all steps "
    "has not reached its end. Count with `run.step`, and compute the schedule's length from `len(loader)` after `prepare`. "
    "If the schedule is only a warm-up, it has merely lasted longer"
)
MANY_OPTIMIZERS = (
    "the script keeps making new optimizers for the same model, and the run would end with an error at number "
    f"{MOST_OPTIMIZERS + 1}. If it makes one in each epoch, make only one before the loop, and change its learning rate: "
    "`optimizer.param_groups[0]['lr'] = ...`. Ignore this warning if the training only has a few phases"
)
UNEVEN = (
    "between two reads of `run.step`, the script has stepped one optimizer once, and another one several times. Without a "
    "prepared DataLoader, plesio counts each of these steps. If they are one iteration of your loop, `run.step` grows "
    "faster than the loop's counter did; then prepare `DataLoader(range(N), batch_size=None)`, and loop over it"
)
SEVERAL_PER_BATCH = (
    "the script takes {0} optimizer steps on one batch of its prepared DataLoader. `run.step` counts them as one step here, "
    "but as {0} steps without `plesio run`. So a limit or a schedule that follows `run.step` lasts longer here. Let the "
    "DataLoader yield one batch for each step, or plan in batches of the DataLoader"
)
EVER_NEW = (
    "the script seems to make a new optimizer for each step. `run.step` misses some of these steps, and `plesio run` "
    f"refuses more than {MOST_OPTIMIZERS} new optimizers. Make the optimizer once, before the loop. To change its "
    "learning rate, set `optimizer.param_groups[0]['lr']`"
)
ALONE = (
    "the script's optimizers do not step equally often. Without `plesio run`, `run.step` counts the steps of the last one "
    "that run.prepare(...) has got. So the last one should be an optimizer that steps once in each iteration"
)
LAST_SAVE = (
    "the first learner (`run.first`) took its last step when `run.step` was {}, but other learners took the run to step {}. "
    "So a checkpoint at a multiple of {} is missing. That is harmless if the script saves after its loop; otherwise add "
    "such a save. model.safetensors in the run's folder has all steps"
)
FAR_BEHIND = 25  # see StepLag
SKIPS = (
    "this learner is so much slower than the others that its `run.step` must skip multiples of 5 to keep up. It still shows "
    "each multiple of {}. If it is the first learner, it misses evaluations and saves at other steps"
)


class Iterations:
    """Predicts how many optimizer steps the next iteration of a script's loop has. The last of them counts for the run.

    Usually it has as many as the last iteration. A shorter iteration does not count. If such iterations come regularly,
    as in TD3, the prediction stays at the smaller number. `known`: false while `steps` is only the number of optimizers.
    """

    def __init__(self, optimizers: int) -> None:
        self.steps, self.known = optimizers, optimizers == 1
        self._since = self._period = 0  # iterations since the last one that did not count, and between the last two
        self._longer = self._patience = 0  # longer iterations in a row, and how many of them leave the prediction unchanged

    def end(self, steps: int) -> None:
        """Record an iteration with this many steps."""
        self._since += 1
        if self.known and steps < self.steps:
            patience = self._since if self._since <= LONGEST_ITERATION else 1  # a long period can be GradScaler's overflows
            self._patience = patience if self._since == self._period else 0
            self._period, self._since = self._since, 0
        self._longer = self._longer + 1 if steps > self.steps else 0
        if not 0 < self._longer <= self._patience:
            self.steps, self._longer = steps, 0
        self.known = True


class LateOptimizers:
    """Predicts whether a further optimizer steps after the counted step. A merge would break that optimizer's graph.

    `owes`: whether the counted step of this iteration has left the merge to a later step.
    """

    def __init__(self) -> None:
        self.owes = False
        self._most = self._seen = 0  # how many optimizers the last long iteration had, and the number of such iterations
        self._since = self._gap = 0  # iterations since that one, and the most between two of them; 0: too many, or unknown

    def may_follow(self, stepped: Collection[object], in_pass: bool) -> bool:
        """Return whether a further optimizer may step in an iteration in which these optimizers have stepped.

        `in_pass`: whether batches end the iterations. If not, a change to a new optimizer looks like one long iteration.
        """
        limit = LONGEST_ITERATION if in_pass and self._seen == 1 else min(2 * self._gap, LONGEST_ITERATION)
        return self._since < limit and len(set(map(id, stepped))) < self._most

    def end(self, stepped: Collection[object]) -> None:
        """Record an iteration. `stepped`: the optimizer of each step."""
        self.owes, self._since, count = False, self._since + 1, len(set(map(id, stepped)))
        is_recent = self._seen and self._since <= LONGEST_ITERATION
        if count > 1 and (count >= self._most or not is_recent):
            self._gap = max(self._gap, self._since) if is_recent else 0
            self._most, self._seen, self._since = count, self._seen + 1, 0


class NewOptimizers:
    """The optimizers that a script makes for the run's models after it has joined. `count`: their number.

    `waiting`: those that the next loop over training data adds to the run. A script may make more than MOST_OPTIMIZERS
    only if none of them steps, as in the inner loop of MAML. `trained`: the ids of the run's parameters.
    """

    def __init__(self, prepared: list[Optimizer], trained: set[int]) -> None:
        self._prepared, self._trained = list(prepared), trained
        self.count = 0
        self.waiting: list[Optimizer] = []
        self._unused: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._any_stepped, self._stepped_count = False, 0

    def add(self, optimizer: Optimizer) -> None:
        """Record that the script has made an optimizer. Ignore the optimizer if it does not train the run's models."""
        if parameters_of(optimizer) & self._trained:
            self.count += 1
            self._unused.add(optimizer)
            self.waiting = [*self.waiting, optimizer] if self.count <= MOST_OPTIMIZERS else []
            self._check()

    def on_step(self, optimizer: Optimizer, stepped: Collection[Optimizer]) -> bool:
        """Record a step. Return whether it is the first one of a new optimizer that replaces one of `stepped`."""
        is_new = optimizer in self._unused
        self._unused.discard(optimizer)
        self._any_stepped |= optimizer not in self._prepared
        self._stepped_count += is_new
        if is_new and self._stepped_count == USUAL_OPTIMIZERS + 1:
            logs.warn(MANY_OPTIMIZERS)
        self._check()
        return is_new and any(parameters_of(optimizer) & parameters_of(earlier) for earlier in stepped)

    def _check(self) -> None:
        if self.count > MOST_OPTIMIZERS and self._any_stepped:
            raise UserError(
                f"the script has made {self.count} optimizers for the same model, and learners keep the state of each "
                "one; make one, and change its learning rate: `optimizer.param_groups[0]['lr'] = ...`"
            )


class StepsAlone:
    """Counts `run.step` in a script that plesio did not start. It sees no batches, so it counts one optimizer's steps.

    At first, that is the last prepared optimizer. A new optimizer that shares a parameter with it can take over while the
    counted one does not step. It takes over at its second step, or at once if two other such optimizers have stepped.
    """

    _hook: ClassVar[RemovableHandle | None] = None  # of the newest object

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self._counts, self._warned = Counter[int](), False
        self._prepared = [hookable(optimizer)[-1] for optimizer in optimizers]
        self._counted, self._steps = self._prepared[-1], 0
        self._others: list[Optimizer] = []  # later optimizers that have stepped since the counted one
        self._first_steps = 0  # how many counted steps in a row were an optimizer's first one
        for optimizer in self._prepared:
            optimizer.register_step_post_hook(self._after_step)
        if StepsAlone._hook is not None:
            StepsAlone._hook.remove()
        StepsAlone._hook = register_optimizer_step_post_hook(
            lambda stepped, *_: None if stepped in self._prepared else self._after_step(stepped)
        )

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if optimizer in self._prepared:
            self._counts[id(optimizer)] += 1
        is_third = len(self._others) > 1 and self._may_take_over(optimizer)  # the script may make one in each iteration
        if optimizer is self._counted or optimizer in self._others or is_third:
            self._steps += 2 if optimizer in self._others else 1
            self._first_steps = 0 if optimizer in (self._counted, *self._others) else self._first_steps + 1
            self._counted, self._others = optimizer, []
        elif self._may_take_over(optimizer):
            self._others.append(optimizer)

    def _may_take_over(self, optimizer: Optimizer) -> bool:
        is_wrapper, shared = with_inner(optimizer)[-1] is not optimizer, parameters_of(self._prepared[-1])
        return optimizer not in self._prepared[:-1] and not is_wrapper and bool(shared & parameters_of(optimizer))

    def read(self) -> int:
        counts = [self._counts[id(optimizer)] for optimizer in self._prepared]
        is_uneven = max(counts) - min(counts) > LONGEST_ITERATION
        if (is_uneven or self._first_steps > 2) and not self._warned:
            self._warned = True
            logs.warn(ALONE if is_uneven else EVER_NEW)
        return self._steps


class StepLag:
    """Lets the step number of a very slow learner keep up. `period`: the learner skips no multiple of this number.

    A merge can put any learner far behind for a while. So the period grows only if the lag keeps growing.
    """

    def __init__(self) -> None:
        self.period = self._warned_of = 5
        self._peak = self._rises = 0  # the largest lag, and how often it has grown, since the learner has caught up

    def next(self, shown: int, reached: int) -> int:
        """See `next_number`."""
        if reached - shown > self._peak:
            self._peak, self._rises = reached - shown, self._rises + 1
            if self._rises > 2 and self._peak > FAR_BEHIND * self.period // 5:
                self.period, self._rises = 10 * self.period, 0
        if self.period > self._warned_of:
            self._warned_of = self.period
            logs.warn(SKIPS.format(self.period))
        if (number := next_number(shown, reached, self.period)) >= reached:
            self.period, self._peak, self._rises = 5, 0, 0
        return number


class StepReads:
    """The value of `run.step` in a run. `count`: after how many of its steps the script has read it."""

    def __init__(self) -> None:
        self.shown = self.count = 0
        self.own_steps = -1  # of the learner, at the last read
        self.stepped: Counter[int] = Counter()  # how often each optimizer has stepped since then, outside of a loader's pass
        self._uneven = self._several = 0
        self._lag = StepLag()
        self.sets_rate = False  # whether the learning rate has changed within a pass, without a scheduler
        self._reads_length = False
        self._lengths: set[object] = set()  # the lines that have read `len(loader)` before the first step, and never since

    def on_length(self, line: object, own_steps: int) -> None:
        """Record that this line of the script reads the length of a prepared loader."""
        self._reads_length = True
        (self._lengths.discard if own_steps else self._lengths.add)(line)

    def end_iteration(self, stepped: list[Optimizer]) -> None:
        """Warn once if the script reads `run.step`, and each of its optimizers has stepped several times on one batch."""
        if self.count and len(stepped) > 1 and (fewest := min(Counter(map(id, stepped)).values())) > 1:
            self._several += 1
            if self._several == 2:
                logs.warn(SEVERAL_PER_BATCH.format(fewest))

    def is_unscaled(self, own_steps: int, schedules: dict[object, tuple[dict[str, Any], int]]) -> bool:
        """Return whether a schedule counts one learner's steps, but the script has computed no length after run.prepare.

        `schedules`: by class and first parameter, the attributes of the newest scheduler that the script steps within its
        epochs, and how many steps of the run make one step of it.
        """
        unscaled = any(_ends_later(*x) for x in schedules.values()) if schedules else 2 * self.count > own_steps
        return unscaled and not self._lengths

    def warn_of_length(self, batches: int, learners: int, schedules: dict[object, tuple[dict[str, Any], int]]) -> None:
        """After the last epoch, warn if a schedule seems to be planned for all steps, or with a rounded `len(loader)`.

        `batches`: how many all learners have in an epoch. `schedules`: see `is_unscaled`.
        """
        share = -(-batches // learners)
        if self._lengths and any(scale > 1 for _, scale in schedules.values()) and batches < 0.9 * share * learners:
            logs.warn(ROUNDED.format(learners, batches, share, batches / (share * learners)))
        elif self.sets_rate and not (self._reads_length or schedules):
            logs.warn(OWN_COUNTER.format(learners))

    def read(self, reached: int, own_steps: int) -> None:
        """Update `shown`, because the learner has stepped. `reached`: the learners' mean number of steps."""
        passed = own_steps - self.own_steps
        self.shown = self._lag.next(self.shown, reached) if self.count and passed == 1 else max(self.shown, reached)
        if self.count and 1 < passed <= LONGEST_ITERATION and 1 in self.stepped.values():
            self._uneven += 1
            if self._uneven == 2:
                logs.warn(UNEVEN)
        self.count, self.own_steps, self.stepped = self.count + 1, own_steps, Counter()


class PeriodicSaves:
    """Warns at the end if the first learner has not seen the step number of its last periodic save.

    `script`: the PreparedScript.
    """

    def __init__(self, script: Any) -> None:
        self._script = script
        self._period = 0  # the greatest common divisor of the saved step numbers
        self._saved_at = -1  # the learner's own steps at its newest other save, such as one after the loop
        atexit.register(self.at_exit)

    def on_save(self, path: str) -> None:
        script, reads = self._script, self._script.step_reads
        if script.passes and reads.own_steps >= script.own_steps - 1 and reads.shown % 5 == 0:
            self._period = math.gcd(self._period, reads.shown)
        else:
            self._saved_at = script.own_steps

    def at_exit(self) -> None:
        script, engine = self._script, self._script.engine
        if self._period and succeeded.is_set() and engine.participant.first.held and not engine.exit_requested:
            unread = script.own_steps - script.step_reads.own_steps  # 1 if the script reads the number before its step
            shown, reached = script.step_reads.shown, script.steps // script.learners - unread
            if unread <= 1 and reached // self._period > shown // self._period and self._saved_at != script.own_steps:
                logs.warn(LAST_SAVE.format(shown, reached, self._period))


def _ends_later(state: dict[str, Any], learners: int) -> bool:
    """Return whether a schedule seems to be planned for the steps of all learners. A cyclic one has no end."""
    state = vars(state["_schedulers"][-1]) if "_schedulers" in state else state
    step = state.get("last_epoch", 0)
    if end := next(filter(None, map(state.get, ("total_steps", "T_max", "total_iters"))), 0):
        return learners > 1 and bool(1.5 * step < end < 1.5 * step * learners)  # a later end suggests early stopping
    with contextlib.suppress(ArithmeticError, AssertionError, LookupError, TypeError, ValueError):
        return learners > 1 and any(rate(step * learners) < 0.4 * rate(step) for rate in state.get("lr_lambdas", ()))
    return False  # the script's function has no value for that step


def is_out_of_phase(stepped: list[Optimizer], applied: list[Optimizer]) -> bool:
    """Return whether another learner is in the middle of its iteration, as after GradScaler has skipped a step.

    `stepped`: the optimizers of this learner's complete iteration. `applied`: those of the newest synchronous round.
    """
    return stepped[-1] in applied and any(x in applied and x is not stepped[-1] for x in stepped)


def estimate(merged: int, own: int, at_most: int, learners: int) -> int:
    """Estimate how many steps all learners have taken together.

    `merged`: the number of merged steps. `own`: the number of this learner's steps that are not merged yet. Assume that each
    other learner has also taken `own` further steps. But `merged` can contain some of these steps already. So `at_most`
    limits the estimate: it is the total if every learner had taken as many steps as this one.
    """
    return max(merged + own, min(merged + own * learners, at_most))


def next_number(shown: int, reached: int, period: int = 5) -> int:
    """Return the number of a script's next step. It follows the learners' mean number of steps, which is `reached`.

    `shown`: the number of the script's last step. A fast learner repeats some numbers, and a slow one skips some. But no
    learner repeats a multiple of 5, or skips a multiple of `period`.
    """
    if reached > shown:
        return min(reached, (shown // period + 1) * period)
    return shown + 1 if shown % 5 == 0 else shown
