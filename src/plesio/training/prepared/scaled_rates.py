"""Keeps a rate right that the script multiplies after each `scheduler.step()`, as with `group["lr"] *= 0.1`.

Such a script relies on a scheduler that writes a new rate once in each call. But one that follows the run may take no step
in a call, and may catch up between two calls.
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from types import SimpleNamespace
from typing import Any

from torch.optim.lr_scheduler import SequentialLR

from plesio.training.prepared.rhythm import rates_of


def recorded_rates(scheduler: Any, step: Any) -> list[float]:
    """Return the rates that a scheduler has last written; [] if its method `step` is not torch's, and may write others."""
    return list(getattr(scheduler, "_last_lr", ())) if step.__module__ == SequentialLR.__module__ else []


def keep_scale(scheduler: Any, edited: list[float], old: list[float], new: list[float] | None = None) -> None:
    """Correct the optimizer's rates if the script has changed the scheduler's rates `old` to `edited`.

    After a call without a step, write `old` again. After catching up to the rates `new`, apply the script's factor to them.
    """
    groups = scheduler.optimizer.param_groups
    if edited == old or not len(edited) == len(old) == len(groups) or _own_rates(scheduler) != (new or old):
        return
    for group, own, before, now in zip(groups, edited, old, new or old, strict=True):
        # The limit is for a script that has assigned its rate. Then the factor means nothing, and can be huge.
        group["lr"] = min(now * own / before, max(now, own)) if new and before else now


def _own_rates(scheduler: Any) -> list[float]:
    """Return the scheduler's rates at its position; [] if it computes them from the optimizer's rates, as StepLR does."""
    if isinstance(scheduler, SequentialLR):
        return _own_rates(scheduler._schedulers[bisect_right(scheduler._milestones, scheduler.last_epoch)])

    def rates_from(rates: list[float]) -> list[float]:
        probe, groups = copy.copy(scheduler), scheduler.optimizer.param_groups
        probe.optimizer = SimpleNamespace(param_groups=[x | {"lr": rate} for x, rate in zip(groups, rates, strict=True)])
        probe._get_lr_called_within_step = True  # otherwise torch warns
        return list(map(float, probe.get_lr()))

    try:
        found = rates_from(now := rates_of(scheduler))
        return found if found == rates_from([rate / 2 or 1.0 for rate in now]) else []
    except Exception:  # the script's formula can raise anything, and some schedulers have no `get_lr`
        return []
