"""Tracks how far a learner has read loaders that the coordinator does not deal, such as a stream.

Each push carries a DataPosition. The coordinator journals it, and returns it when the learner joins again.
"""

from __future__ import annotations

from collections import Counter
from itertools import zip_longest

from plesio.processes import logs
from plesio.records import MOST_BATCHES, MOST_LOADERS, DataPosition
from plesio.training.protocol import TRAINED_TWICE

ACCUMULATES = 1.5  # a smaller mean of batches in a step counts as 1, because reading ahead can cause it
FAR_FEWER = 0.4  # a share of the steps; see `is_occasional`
TOO_FEW = (
    "this learner has skipped one batch for each step, but the script takes {:.3g} batches for a step. So "
    f"{TRAINED_TWICE}. This happens only at the start of a run, or after an upgrade of plesio"
)


class PositionTracker:
    """Computes the DataPosition of a script. Owned by the main thread.

    `saved`: the position that the run has kept. `mean_steps`: the mean of all learners' steps; it applies if `saved` has no
    steps. `optimizers`: how many optimizers the script has. `late`: whether the run had begun before this learner joined.
    """

    def __init__(self, saved: DataPosition, mean_steps: int, optimizers: int, late: bool) -> None:
        self.is_own = late and saved.steps is not None  # whether the learner continues at its own position
        own_steps = saved.equal_steps if saved.steps is None else saved.steps
        self.has_own_steps = late and own_steps is not None  # likewise, but also with dealt batches
        self.joined = late * (mean_steps if own_steps is None else own_steps)  # how many steps it must pass over
        self.steps = self.joined
        self.keeps_equal_steps = False  # whether a restarted learner can continue at `DataPosition.equal_steps`
        self.slack, self.padding = 0, saved.padding * self.is_own  # see DataPosition
        self.checkpoint_steps = 0  # how many of them lie before a checkpoint that the script has loaded
        self.in_last_replay = False  # whether a trainer knows that the position lies in the epoch under way
        # A late learner's first steps are ignored. So it takes this many steps on batches that it has trained before.
        self.repeated = min(optimizers, 2) if self.has_own_steps else 0
        self._saved, self._means = saved, list(saved.batches)
        self._has_loader = self._has_units = False
        self.idle = dict(enumerate(saved.idle, 1))  # by the loader's number; see DataPosition
        self._idle_steps, self._pass_steps = Counter[int](), Counter[int]()  # likewise
        self.used = Counter(dict(enumerate(saved.used * self.is_own, 1)))  # likewise
        self._knows_used = bool(self.used) or not self.joined
        self._in_step: set[int] = set()  # the loaders of the newest step that took batches
        self.eval_batch_steps = -1  # `own_steps` at the first loader's newest batch; -1 if a model was in training mode
        self._batch_steps = -1, -1  # the last two values of the script's `own_steps` at which it got batches

    def add_step(self, has_units: bool, step_reads: int) -> DataPosition | None:
        """Count a step, and return the new position; None if no loader needs one.

        `has_units`: the step used a dealt batch. `step_reads`: in how many steps the script has read `run.step`.
        """
        self.steps += 1
        self._has_units |= has_units
        steps = None if self._has_units else self.steps
        idle = tuple(self.idle.get(index + 1, 0.0) for index in range(len(self._means))) if self.idle else ()
        self.used.update(self._in_step)
        used = tuple(self.used[index + 1] for index in range(len(self._means))) if steps and self._knows_used else ()
        equal_steps = self.steps if self._has_units and self.keeps_equal_steps else None
        slack = None if self._has_units or step_reads > 1 else self.slack
        position = DataPosition(steps, tuple(self._means), idle, used, equal_steps, slack, self.padding)
        return position if self._has_loader or equal_steps else None

    def before_batch(self, loader_number: int, own_steps: int, in_training_mode: bool) -> None:
        """Record that the script gets a batch from this loader."""
        if loader_number == 1:
            self.eval_batch_steps = -1 if in_training_mode else own_steps
        if own_steps != self._batch_steps[1]:
            self._batch_steps, self._in_step = (self._batch_steps[1], own_steps), set()
        self._in_step.add(loader_number)

    def after_batch(self, loader_number: int, steps_before: int, own_steps: int) -> None:
        """Record that the script asks this loader for the next batch. It got the last one after `steps_before` steps."""
        self._pass_steps[loader_number] += own_steps - steps_before
        if any(steps_before < x < own_steps for x in self._batch_steps):
            self._idle_steps[loader_number] += own_steps - steps_before - 1
        if self._idle_steps[loader_number]:
            self.idle[loader_number] = self._idle_steps[loader_number] / self._pass_steps[loader_number]

    def is_occasional(self, loader_number: int) -> bool:
        """Return whether far fewer steps use this loader than another one."""
        lowest = min((self.idle.get(number, 0.0) for number, mean in enumerate(self._means, 1) if mean), default=0.0)
        return self.idle.get(loader_number, 0.0) > lowest + FAR_FEWER

    def saved_share(self, loader_number: int) -> float:
        """Return the share of the missed steps that used this loader. Return 0 if the loader has no position of its own.

        If any loader has a phase of its own, none has a position. Then each skips the steps that the earlier ones have left.
        """
        saved, index = self._saved, loader_number - 1
        rows = list(zip_longest(saved.batches, saved.idle, saved.used, fillvalue=0))
        has_phases = any(mean and not idle and used < self.joined for mean, idle, used in rows)
        if has_phases or not (self.is_own and self.joined and max(1, index) < len(saved.used)):
            return 0.0
        return min(1.0, saved.used[index] / self.joined) if rows[index][1] or not index else 0.0

    def saved_mean(self, loader_number: int) -> float:
        """Return how many batches of this loader a step took before the learner joined; 0 if that is unknown."""
        index = min(loader_number, MOST_LOADERS) - 1
        return self._saved.batches[index] if index < len(self._saved.batches) else 0.0

    def was_only_read(self, loader_number: int) -> bool:
        """Return whether the script has got batches from this loader, but at most its first step has used them."""
        used = self._saved.used if self.is_own else ()
        return loader_number <= len(used) and used[loader_number - 1] <= 1 < max(used) and not self.saved_mean(loader_number)

    def set_mean(self, loader_number: int, mean: float) -> None:
        """Record how many batches of this loader a step takes; 0 means that this is not known yet."""
        count = min(loader_number, MOST_LOADERS)
        self._means += [0.0] * (count - len(self._means))
        self._means[count - 1], self._has_loader = min(mean, MOST_BATCHES) or self._means[count - 1], True


class BatchesPerStep:
    """Measures how many batches of one loader the script uses in one step.

    `earlier`: the mean number of batches per step before this learner joined.
    `pending`: how many batches the script has got since the last step.
    `skipped`: whether this learner has skipped batches of the loader.
    """

    def __init__(self, position: PositionTracker, loader_number: int) -> None:
        self._position, self._number = position, loader_number
        mean = position.saved_mean(loader_number)
        is_whole = abs(mean - round(mean)) * position.joined < 2  # reading ahead shifts a batch at the end of an epoch
        self.earlier = 1.0 if mean < ACCUMULATES else float(round(mean)) if is_whole else mean
        self._steps = position.joined if mean else 0
        self._batches = self.earlier * self._steps
        self._first_step: int | None = None  # it is not measured, because its batches include those that are read ahead
        self._last_step = self.pending = 0
        self._is_guess, self.skipped = not mean, False

    def add_batch(self, own_steps: int) -> None:
        """Count a batch that the script gets now. `own_steps`: this learner's steps since its process started."""
        if self._first_step is None:
            self._first_step = self._last_step = own_steps
        if own_steps != self._last_step:
            if self._last_step != self._first_step and self.pending:
                self._steps, self._batches = self._steps + 1, self._batches + self.pending
            self.pending = 0
        self._last_step, self.pending = own_steps, self.pending + 1
        self._position.set_mean(self._number, mean := self._batches / max(1, self._steps))
        if mean >= ACCUMULATES and self._is_guess and self.skipped:
            self._is_guess = False
            logs.warn(TOO_FEW.format(mean))
