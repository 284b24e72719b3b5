"""Loads the run's values of `get_extra_state`. That method usually returns a new tensor, so a copy into it has no effect."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from plesio.processes import logs
from plesio.training.protocol import NOT_IN_MODEL
from plesio.training.tensors.models import full_name, in_words

KEEPS_OWN = (
    "this learner's {} differs from the run's. plesio cannot load it, because it consists of bytes, or the module lacks "
    f"`set_extra_state`. So this learner trains with its own value, and {NOT_IN_MODEL}. Keep this state in a buffer"
)


def holders(models: Sequence[nn.Module]) -> dict[str, nn.Module]:
    """Return the modules that have an extra state, by the name of that state."""
    return {
        full_name(number, f"{path}._extra_state".removeprefix(".")): module
        for number, model in enumerate(models)
        for path, module in model.named_modules(remove_duplicate=False)
        if type(module).get_extra_state is not nn.Module.get_extra_state
    }


def can_take(module: nn.Module | None, value: Tensor) -> bool:
    """Return whether the module may get this value from the network. Libraries such as Transformer Engine unpickle bytes."""
    has_setter = module is not None and type(module).set_extra_state is not nn.Module.set_extra_state
    return has_setter and value.dtype not in (torch.uint8, torch.int8)


def differs(own: Tensor, value: Tensor) -> bool:
    """Compare in the type of `own`. NaN equals NaN."""
    value = value.to(own)
    return own.shape != value.shape or not ((own == value) | (own.isnan() & value.isnan())).all()


def load(models: Sequence[nn.Module], values: Mapping[str, Tensor]) -> list[str]:
    """Give each module its value, if its own differs. Return the names of the values that a module cannot take."""
    left = []
    for name, module in holders(models).items():
        if name in values and isinstance(own := module.get_extra_state(), Tensor) and differs(own, values[name]):
            if can_take(module, own):
                with torch.no_grad():
                    module.set_extra_state(values[name].to(own, copy=True))
            else:
                left.append(name)
    return left


def load_or_warn(models: Sequence[nn.Module], values: Mapping[str, Tensor]) -> None:
    if left := load(models, values):
        logs.warn(KEEPS_OWN.format(in_words(left[0])))
