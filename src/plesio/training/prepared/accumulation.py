"""Keeps the batches of a script that accumulates gradients from being lost at the end of an epoch.

A *group* is the batches of one optimizer step. The coordinator deals whole groups once their size is known. If a learner's
last group is still incomplete, the script gets *fillers*: batches whose gradients are zero. So the script itself takes the
step, with its own clipping and loss scaling.

A script may also *cache* a group's batches, and compute all gradients at its last one. It gets whole groups, too, but no
fillers, because plesio could not tell a filler's gradient from the others.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.prepared.script import PreparedScript
from plesio.training.protocol import NOT_TRAINED
from plesio.training.tensors import graphs
from plesio.training.tensors.shards import local_gradient

MAX_FILLERS = 64  # the most fillers in a row, unless the script is known to have larger groups
LEFT_OVER = (
    "the script has got the last batches of an epoch, but went on without an optimizer step for them. "
    f"{NOT_TRAINED}, even if the run's summary counts them as applied. Step on the last batch, too: "
    '`if (step + 1) % accumulated == 0 or getattr(loader, "last", step + 1 == len(loader))`'
)
FEWEST_SKIPPED = 3  # fewer skipped batches may be empty ones, or have a loss that is not finite
SKIPS = (
    "the script has skipped the first {} batches of an epoch, but none in an earlier epoch. "
    f"{NOT_TRAINED}, even if the summary counts them as applied. "
    "If the script skips batches or epochs by its own count, as with `if i < step % len(loader): continue`, "
    "remove those lines. A fast learner takes more steps than len(loader), so these lines lose batches and whole epochs"
)
IN_THREAD = (
    "another thread loops over the prepared DataLoader while the script trains, as `BackgroundGenerator(loader)` does. "
    "plesio updates the weights in that loop, so they could change during a step. Loop over the loader directly, and use "
    "its `num_workers`; or start the thread in the `__iter__` of a subclass of DataLoader, and prepare that"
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
        self._warned = self._told_of_skips = False
        self._began_at_once = False  # whether a pass has trained on its first batch, unlike a script that reads ahead
        self._reader = 0  # the thread that has got the newest batch; 0 for a main thread that does not read ahead
        self._in_a_row: int | None = 0  # on how many batches the newest pass has trained; None: not on consecutive ones

    @property
    def _group(self) -> int:
        """The most frequent number of batches in one optimizer step; 0 before the first step.

        A step that GradScaler skips does not change this number.
        """
        return max(self._sizes, key=self._sizes.__getitem__, default=0)  # `most_common` fails while the interpreter ends

    @property
    def _cached_group(self) -> int:
        """The usual size of a group if the script caches its batches; else 0."""
        gap = max(self._gaps, key=self._gaps.__getitem__, default=0)
        return gap if gap > 1 and self._group == 1 else 0

    @property
    def _left_over(self) -> bool:
        """Whether the script has begun a group, and has not stepped."""
        script, accumulates = self._script, self._group != 1 or self._newest > 1
        return self._pending > 0 and accumulates and self._noted == (script.optimizer_steps, script.rejoins)

    def _has_gradients(self) -> bool:
        gradients = map(local_gradient, self._script.engine.replica.parameters)
        return any(gradient is not None and bool(gradient.any()) for gradient in gradients)

    def observe(self, batches: Iterable[Any]) -> Generator[Any]:
        """Yield the batches of one pass, and count those between two steps."""
        script, reads_ahead = self._script, False
        self._carry_over()
        self._in_a_row = 0
        since_step: int | None = None  # None before the first step, whose batches include those that are read ahead
        for index, batch in enumerate(batches):
            activity, steps, counts = script.activity, script.optimizer_steps, not script.ignores_steps
            is_script = threading.current_thread() is threading.main_thread() and not reads_ahead
            self._reader = 0 if is_script else threading.get_ident()  # the script may wait for a step in another thread
            try:
                yield batch
            finally:
                used = script.activity != activity
                self._in_a_row = None if self._in_a_row is None or (self._in_a_row and not used) else self._in_a_row + used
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

    def refuse_reading_thread(self, in_pass: bool) -> None:
        """In an optimizer's step, raise UserError if another thread reads the loader."""
        if in_pass and self._reader not in (0, threading.get_ident()):
            raise UserError(IN_THREAD)

    def note_first_use(self, unused: int | None) -> None:
        """After a pass, warn once if the script skips batches. `unused`: how many it got before it trained."""
        self._began_at_once |= unused == 0
        # A script that caches or filters its batches does not train on all later ones.
        skips = self._began_at_once and min(unused or 0, self._in_a_row or 0) >= FEWEST_SKIPPED
        if skips and self._script.learners > 1 and not self._told_of_skips:
            self._told_of_skips = True
            logs.warn(SKIPS.format(unused))

    def _end_group(self, gap: int | None) -> None:
        self._gaps.update([gap] if gap else [])
        self._sizes[self._pending] += 1
        self._newest, self._pending = self._pending, 0
        whole = not (self.finds_last or self._script.equal_parts)
        self._script.engine.participant.units.group = (self._cached_group or self._group) if whole else 1

    def _carry_over(self) -> None:
        """Before a pass, handle the batches that got no optimizer step.

        If the model still has their gradients, they count towards the next step. Otherwise the script gets them again.
        If that is not possible, warn once.
        """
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
        if engine.replica.layout.places or graphs.replays_backward():  # the hooks of `fill` would not see the gradients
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
