"""Handles what surrounds a call of `optimizer.step`: its caller, its arguments, and the user's hooks."""

from __future__ import annotations

import itertools
import sys
import traceback
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from plesio.training.tensors.optimizers import FUSED_STATES, settings_of
from plesio.training.tensors.shards import like, local

ARGUMENT = "step:"
HOOKS = "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"


class StepArguments(dict[str, Any]):
    """The keyword arguments of `optimizer.step`. A weak reference to them is alive only while that call runs."""


def as_settings(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numbers among a step's arguments, such as Sophia's `bs`. They travel with the groups' settings."""
    return settings_of({ARGUMENT + key: x for key, x in kwargs.items() if isinstance(x, int | float)})


def arguments_for(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the arguments that `as_settings` has put into these settings. Torch's own optimizers take none."""
    if type(optimizer).__module__.startswith("torch.optim"):
        return {}
    return {key.removeprefix(ARGUMENT): x for group in groups for key, x in group.items() if key.startswith(ARGUMENT)}


def has_overflow(optimizer: Optimizer) -> bool:
    """Return whether GradScaler lets a fused optimizer skip the step under way."""
    return bool(getattr(optimizer, "found_inf", False))


def only_creates_state() -> bool:
    """Return whether torch.distributed.checkpoint takes the step under way, with a rate of 0, to create the state."""
    callers = itertools.islice(traceback.walk_stack(sys._getframe()), 12)
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in callers)


def has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer's state comes from steps. Adagrad has a state before its first step."""
    states = getattr(optimizer, "state", {}).values()
    steps = (state.get("step", 1) for state in states if isinstance(state, dict) and state)
    return any(step.any() if isinstance(step, Tensor) else step for step in steps)


def reset_state(optimizer: Optimizer) -> None:
    """Take back the step that has only created the state, because other learners may not have taken it."""
    for state in optimizer.state.values():
        for key in ("step", *FUSED_STATES) if isinstance(state, dict) else ():
            if state.get(key) is not None:
                state[key] *= 0


def match_formats(optimizers: list[Optimizer]) -> None:
    """Give loaded states the memory format of their parameters. The script may have changed it since the load."""
    for parameter, state in (entry for optimizer in optimizers for entry in optimizer.state.items()):
        if isinstance(parameter, Tensor) and local(parameter) is parameter and not parameter.is_contiguous():
            state.update({key: like(parameter, x) for key in FUSED_STATES if isinstance(x := state.get(key), Tensor)})


def put_innermost(optimizer: Optimizer, hook: Callable[..., Any], *, is_post_hook: bool) -> None:
    """Let `hook` run next to the step, so that the user's hooks act like lines before and after the call."""
    hooks = getattr(optimizer, HOOKS[is_post_hook])
    for key in [key for key, found in hooks.items() if found == hook]:
        hooks.move_to_end(key, last=not is_post_hook)


@contextmanager
def without_hooks(optimizer: Optimizer) -> Iterator[None]:
    """Hide the optimizer's hooks within this block, because they run in the script's own call of `step`."""
    hooks = {name: vars(optimizer)[name] for name in HOOKS}
    vars(optimizer).update({name: OrderedDict() for name in HOOKS})
    try:
        yield
    finally:
        vars(optimizer).update(hooks)
