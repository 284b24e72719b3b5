"""ReduceLROnPlateau in a learner that joins late. Its model does not change while it replays the finished epochs.

The scheduler would take this for a plateau. So the other learners tell the coordinator their scheduler's state after each
epoch, and the late learner loads this state instead of stepping.
"""

from __future__ import annotations

import weakref
from collections import Counter
from typing import Any, Protocol

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from plesio.processes import logs
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared.schedules import parameters_of

UNKNOWN = (
    "this learner has replayed the finished epochs, but the run no longer knows the state of ReduceLROnPlateau. So the "
    "scheduler begins anew. The learning rate does, too, unless this learner has said that it continues with the run's. "
    "To keep both, save and load the optimizer and the scheduler in your own checkpoint"
)


class ReplayingScript(Protocol):
    """What plateaus need to know about a script; see PreparedScript."""

    engine: LearnerEngine
    optimizers: list[Optimizer]
    replaying: bool
    between_passes: bool

    @property
    def resumed(self) -> bool: ...


class Plateaus:
    """Replaces `ReduceLROnPlateau.step` in a learner's process, because schedulers have no hooks."""

    def __init__(self, script: ReplayingScript) -> None:
        self._script = script
        self._numbers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # in the order of first use
        self._count = 0
        self._behind: Counter[int] = Counter()  # scheduler -> how many steps of replayed epochs it lacks
        self._warned = False
        self._own_step = ReduceLROnPlateau.step

    def install(self) -> None:
        ReduceLROnPlateau.step = lambda *args, **kwargs: self._step(*args, **kwargs)  # type: ignore[method-assign]

    def check(self) -> None:
        """Warn once if this learner trains although it does not know the run's learning rate."""
        lacks = max(self._behind.values(), default=0) > 1  # the others may not have taken the newest step yet
        if lacks and not self._warned and not self._script.resumed:
            self._warned = True
            logs.warn(UNKNOWN)

    def _step(self, scheduler: Any, *args: Any, **kwargs: Any) -> None:
        script = self._script
        if not any(parameters_of(scheduler.optimizer) & parameters_of(optimizer) for optimizer in script.optimizers):
            return self._own_step(scheduler, *args, **kwargs)
        if scheduler not in self._numbers:
            self._numbers[scheduler], self._count = self._count, self._count + 1
        number = self._numbers[scheduler]
        if script.replaying:
            scheduler.last_epoch += 1
            self._behind[number] += 1
        else:
            self._own_step(scheduler, *args, **kwargs)
        if script.between_passes:  # within an epoch, learners do not take equally many steps
            self._exchange(scheduler, number)

    def _exchange(self, scheduler: Any, number: int) -> None:
        engine, groups = self._script.engine, scheduler.optimizer.param_groups
        name = f"plateau {number} {scheduler.last_epoch}"
        if number not in self._behind:
            state = (scheduler.best, scheduler.num_bad_epochs, scheduler.cooldown_counter, *(x["lr"] for x in groups))
            engine.share(name, tuple(map(float, state)))
        elif (found := engine.ask_part(name, 1)) is not None and found.part is None:
            scheduler.best, bad, cooldown, *scheduler._last_lr = found.sums
            scheduler.num_bad_epochs, scheduler.cooldown_counter = int(bad), int(cooldown)
            for group, rate in zip(groups, scheduler._last_lr, strict=True):
                group["lr"] = group["lr"].fill_(rate) if hasattr(group["lr"], "fill_") else rate
            del self._behind[number]
