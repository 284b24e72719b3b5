"""Finds optimizers of the user that do not fit the merging of local steps."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from torch.optim import Optimizer

from plesio.training.learner.user_optimizers import UserOptimizers
from plesio.training.protocol import NEW_ESTIMATE
from plesio.training.strategies.barrier import All
from plesio.training.strategies.base import Outer, Strategy

SEARCHES = (
    "{} moves the model far in each step, and this strategy does not merge such steps well. So model.safetensors can be "
    'much worse than the model that the script measures or saves. Use `--strategy "localsgd(every=1)"`'
)
ESTIMATES = (
    f"{{}} {NEW_ESTIMATE} in this restarted or late learner, unless the script has loaded the optimizer's state. With local "
    "steps, the estimate `d` can stay near zero, so that this learner's batches hardly change the model. Use `--strategy "
    "sync`, or set `d0` near the `d` of an earlier run"
)


def warning_for(optimizers: UserOptimizers, strategy: Strategy, learners: int, is_late: bool) -> str:
    """Return a warning if one of the optimizers does not fit local steps; otherwise ''."""
    if optimizers.searching and _spoils_searches(strategy, learners):
        return SEARCHES.format(optimizers.searching)
    for optimizer in optimizers.steppers if is_late else ():
        if any("d" in group and "k" in group for group in optimizer.param_groups[:1]):  # as in Prodigy and D-Adaptation
            return ESTIMATES.format(type(optimizer).__name__)
    return ""


def _spoils_searches(strategy: Strategy, learners: int) -> bool:
    """Return whether this strategy's merges can spoil the steps of an optimizer such as LBFGS."""
    in_step = strategy.every == 1 and strategy.barrier == All() and strategy.overlap == 0
    return strategy.outer != Outer() or (learners > 1 and not in_step)


def highest_momentum(optimizers: Iterable[Optimizer]) -> float:
    """Return the highest `momentum`, `beta1` or first of the `betas` in these optimizers' groups, between 0 and 1.

    `guard.check_momentum` decides what follows from it.
    """
    found = 0.0
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        for value in map(group.get, ("momentum", "beta1", "betas")):
            with suppress(TypeError, ValueError, IndexError, RuntimeError):  # these names may hold anything
                found = max(found, float(value[0] if isinstance(value, tuple | list) else value or 0.0))
    return min(found, 1.0)
