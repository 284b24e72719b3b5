"""Keeps the batches of a script that accumulates gradients from being lost at the end of an epoch.

A *group* is the batches of one optimizer step. The coordinator deals whole groups once their size is known. If a learner's
last group is still incomplete, the script gets *fillers*: batches whose gradients are zero. So the script itself takes the
step, with its own clipping and loss scaling.

A script may also *cache* a group's batches, and compute all gradients at its last one. It gets whole groups, too, but no
fillers, because plesio could not tell a filler's gradient from the others.

The run counts only steps. So a late learner needs the size of a group, too, if it must skip batches; see BatchesPerStep.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from plesio.processes import logs
from plesio.training.core.evaluations import NEWEST
from plesio.training.prepared import notes
from plesio.training.prepared.script import PreparedScript
from plesio.training.protocol import NOT_TRAINED, TRAINED_TWICE
from plesio.training.tensors.shards import local_gradient

MAX_FILLERS = 64  # the most fillers in a row, unless the script is known to have larger groups
LEFT_OVER = (
    "the script has got the last batches of an epoch, but went on without an optimizer step for them. "
    f"{NOT_TRAINED}, even if the run's summary counts them as applied. Step on the last batch, too: "
    '`if (step + 1) % accumulated == 0 or getattr(loader, "last", step + 1 == len(loader))`'
)
ACCUMULATES = 1.5  # a smaller mean counts as 1, because a few batches without a step are no accumulation
MOST_BATCHES = 4096.0  # any learner can share a value, and a huge one would keep a late learner skipping for ever
NOTE_GROWTH = 1.01  # a learner notes the mean again when its steps have grown by this factor, because groups can change
SHARE_STEPS = 64  # the first learner repeats the value this often, because a restarted coordinator forgets it
TOO_FEW = (
    "this learner has skipped one batch for each step of the run, but the script takes {:.3g} batches for a step. So "
    f"{TRAINED_TWICE}. This happens after a resume on another machine or with --ranks. To prevent it, use a single "
    "DataLoader whose data set has `__getitem__` and `__len__`"
)


class Accumulation:
    """Observes how many batches of the dealt loader a script uses for one step. Owned by the main thread.

    `fills`: whether the script may get fillers. `finds_last`: whether the script asks the loader for its last batch.
    """

    def __init__(self, script: PreparedScript) -> None:
        self._script = script
        self.fills = script.learners > 1  # one learner must compute what the script computes alone
        self.finds_last = False
        self._sizes: Counter[int] = Counter()  # size of a group -> how many steps had that size
        self._newest = 0  # the size of the newest group; groups may grow, as in YOLO's warm-up
        self._pending = 0  # how many batches have computed gradients since the last step
        self._gaps: Counter[int] = Counter()  # number of batches between two steps of a pass -> how often it occurred
        self._cached = 0  # how many batches a script that caches has got after the last step of a complete pass
        self._samples = 0  # the samples (for texts: tokens) in these batches
        self._noted = script.optimizer_steps, script.rejoins  # when `_pending` was counted
        self._warned = False

    @property
    def _group(self) -> int:
        """The usual size of a group; 0 before the first step. A step that GradScaler skips does not change it."""
        return self._sizes.most_common(1)[0][0] if self._sizes else 0

    @property
    def _cached_group(self) -> int:
        """The usual size of a group if the script caches its batches; else 0."""
        gap = self._gaps.most_common(1)[0][0] if self._gaps else 0
        return gap if gap > 1 and self._group == 1 else 0

    @property
    def _left_over(self) -> bool:
        """Whether the script has begun a group, and has not stepped."""
        script, accumulates = self._script, self._group != 1 or self._newest > 1
        return self._pending > 0 and accumulates and self._noted == (script.optimizer_steps, script.rejoins)

    def _has_gradients(self) -> bool:
        gradients = map(local_gradient, self._script.engine.replica.parameters)
        return any(gradient is not None and bool(gradient.any()) for gradient in gradients)

    def observe(self, batches: Iterable[Any]) -> Generator[Any, None, None]:
        """Yield the batches of one pass, and count those between two steps."""
        script, reads_ahead = self._script, False
        self._carry_over()
        since_step: int | None = None  # None before the first step, whose batches include those that are read ahead
        for index, batch in enumerate(batches):
            activity, steps, counts = script.activity, script.optimizer_steps, not script.ignores_steps
            try:
                yield batch
            finally:
                used = script.activity != activity
                reads_ahead = reads_ahead if index else not used
                if reads_ahead and used:  # the script would train on a real batch while a filler's gradient is ignored
                    self.fills = False
                self._pending = self._pending + used if counts else 0
                since_step = since_step + 1 if since_step is not None and counts else None
                if self._pending and script.optimizer_steps != steps:
                    self._end_group(since_step)
                    since_step = 0
                self._samples, self._noted = script.samples, (script.optimizer_steps, script.rejoins)
        self._cached = (since_step or 0) if self._cached_group and not script.engine.arrivals.run_over else 0

    def _end_group(self, gap: int | None) -> None:
        self._gaps.update([gap] if gap else [])
        self._sizes[self._pending] += 1
        self._newest, self._pending = self._pending, 0
        whole = not (self.finds_last or self._script.equal_parts)
        self._script.engine.participant.units.group = (self._cached_group or self._group) if whole else 1

    def _carry_over(self) -> None:
        """Before a pass, count left-over batches for the next step. If their gradients are gone, repeat them or warn."""
        script, units = self._script, self._script.engine.participant.units
        if self._left_over and self._has_gradients():
            script.count(max(0, self._samples - script.samples))
            return
        if self._left_over and units.working and not units.lost:
            script.put_back([], untrained=True)
        else:
            self.warn_of_left_over()
        self._pending = self._cached = 0

    def warn_of_left_over(self) -> None:
        """Warn once if the script has not stepped on its last batches."""
        dropped = self._cached and self._noted == (self._script.optimizer_steps, self._script.rejoins)
        if (self._left_over or dropped) and not self._warned:
            self._warned = True
            logs.warn(LEFT_OVER)

    def fillers_allowed(self, batches: int) -> int:
        """Return how many fillers the script may get now, if no batch is free. `batches`: the length of an epoch."""
        engine = self._script.engine
        if not (self.fills and self._left_over and engine.participant.units.working) or engine.participant.units.lost:
            return 0
        if engine.replica.layout.places:  # the hooks of `fill` do not see the gradients of sharded parameters
            return 0
        return max(self._group, min(batches, MAX_FILLERS)) - 1

    def fill(self, fillers: Iterable[Any]) -> Iterator[Any]:
        """Yield fillers until the script steps or drops its gradients. If it does neither, it never gets fillers again."""
        script, steps = self._script, self._script.own_steps

        def ignore(gradient: Tensor) -> Tensor:
            return torch.zeros_like(gradient) if script.own_steps == steps else gradient

        if not self._has_gradients():
            return
        with ExitStack() as hooks:
            for parameter in script.engine.replica.parameters:
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_hook(ignore))  # type: ignore[no-untyped-call]
            for batch in fillers:
                yield batch
                if not (self._left_over and self._has_gradients()):
                    return
        self.fills = False


class BatchesPerStep:
    """Measures how many batches of one loader a step takes, and leaves the mean for late learners.

    `pending`: the batches since the last step. `skipped`: whether this learner has skipped batches of the loader.
    """

    def __init__(self, script: PreparedScript, loader_number: int) -> None:
        self._script = script
        self._key, self._name = (script.resumption.run, loader_number), f"{NEWEST}batches {loader_number}"
        self._own_steps: int | None = None  # of the script, at its last batch
        self._batches, self._steps = 0, -1  # without the first step, whose batches include those that are read ahead
        self._is_guess = self.skipped = False
        self.pending = self._noted_steps = 0

    def add_batch(self) -> None:
        """Record that the script gets a batch."""
        if self._script.replaying:
            return
        if self._own_steps not in (None, self._script.own_steps):
            self._steps += 1
            if self._steps:
                self._batches += self.pending
                self._publish(self._batches / self._steps)
            self.pending = 0
        self._own_steps, self.pending = self._script.own_steps, self.pending + 1

    def _publish(self, mean: float) -> None:
        engine, has_grown = self._script.engine, self._steps >= NOTE_GROWTH * self._noted_steps
        if has_grown:
            self._noted_steps = self._steps
            notes.add("batches", self._key, (self._steps, mean))
        if (has_grown or not self._steps % SHARE_STEPS) and engine.participant.first.held:
            engine.share(self._name, (mean,))
        if mean >= ACCUMULATES and self._is_guess and self.skipped:
            self._is_guess = False
            logs.warn(TOO_FEW.format(mean))

    def of_earlier_learners(self) -> float:
        """Return the mean that earlier learners have measured; 1 if it is unknown. Handles messages."""
        engine = self._script.engine
        noted = [] if engine.replica.layout.places else notes.find("batches", self._key)  # all ranks need the same value
        found = max(noted)[1:] if noted else getattr(engine.ask_part(self._name, 1), "sums", ())
        mean = float(found[0]) if found else -1.0
        self._is_guess = not 0 <= mean <= MOST_BATCHES
        return mean if ACCUMULATES <= mean <= MOST_BATCHES else 1.0
