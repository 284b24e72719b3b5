"""Keeps a rate right that the script multiplies after each `scheduler.step()`, as with `group["lr"] *= 0.1`.

Such a script relies on a scheduler that writes a new rate once in each call. But one that follows the run may take no step
in a call, and may catch up between two calls.
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from torch.optim.lr_scheduler import SequentialLR

from plesio.training.prepared.rhythm import rates_of


@contextmanager
def keeping_scale(scheduler: Any, written: list[float], *, is_call: bool) -> Iterator[None]:
    """Step a scheduler in this block. `written`: its last rates, if known. `is_call`: whether the script has called it."""
    before, position = rates_of(scheduler), getattr(scheduler, "last_epoch", None)
    yield
    groups, has_moved = scheduler.optimizer.param_groups, position != getattr(scheduler, "last_epoch", None)
    if has_moved == is_call or before == written or len(before) != len(groups) or not (rates := _own_rates(scheduler)):
        return
    if not is_call and len(written) == len(rates):
        # The limit is for a script that has assigned its rate. Then the factor means nothing, and can be huge.
        rows = zip(rates, before, written, strict=True)
        rates = [min(new * edited / old, max(new, edited)) if old else new for new, edited, old in rows]
    for group, rate in zip(groups, rates, strict=False):
        group["lr"] = rate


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
