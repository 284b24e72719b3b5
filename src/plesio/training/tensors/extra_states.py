"""Loads the run's values of `get_extra_state`. That method usually returns a new tensor, so a copy into it has no effect."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.protocol import NOT_IN_MODEL
from plesio.training.tensors import buffers, shards
from plesio.training.tensors.models import full_name, in_words, tensors_of

CHECKPOINTED = "_checkpoint_wrapped_module."  # is in the paths of modules, but not in the keys of `state_dict`
QUANTIZATION = ".quant_state."  # is in the key under which bitsandbytes packs further numbers of a layer
NEW_PARAMETERS = (
    "the model's `set_extra_state` has replaced parameters, which the optimizer would not train; build the model with the "
    "same extra state in each learner, or let that method keep the parameters"
)
KEEPS_OWN = (
    "this learner's {} differs from the run's. plesio cannot load it, because it consists of bytes, or the module lacks "
    f"`set_extra_state`. So this learner trains with its own value, and {NOT_IN_MODEL}. "
    "Keep this state in a buffer, or give it the same value in each learner"
)


def holders(models: Sequence[nn.Module]) -> dict[str, nn.Module]:
    """Return the modules that have an extra state, by the name of that state."""
    return {
        full_name(number, f"{path}._extra_state".removeprefix(".").replace(CHECKPOINTED, "")): module
        for number, model in enumerate(models)
        for path, module in model.named_modules(remove_duplicate=False)
        if type(module).get_extra_state is not nn.Module.get_extra_state
    }


def can_take(module: nn.Module | None, value: Tensor) -> bool:
    """Return whether the module may get this value from the network. Libraries such as Transformer Engine unpickle bytes."""
    has_setter = module is not None and type(module).set_extra_state is not nn.Module.set_extra_state
    return has_setter and value.dtype not in (torch.uint8, torch.int8)


def differs(own: Tensor, value: Tensor) -> bool:
    """Return whether two tensors differ in the dtype of `own`. NaN equals NaN."""
    value = value.to(own)
    return own.shape != value.shape or not ((own == value) | (own.isnan() & value.isnan())).all()


def load(models: Sequence[nn.Module], values: Mapping[str, Tensor]) -> list[str]:
    """Call `set_extra_state` of each module that `can_take` its value. Return the names of the loaded values."""
    loaded = []
    for name, module in holders(models).items():
        if name in values and isinstance(own := module.get_extra_state(), Tensor) and can_take(module, own):
            with torch.no_grad():
                module.set_extra_state(values[name].to(own, copy=True))
            loaded.append(name)
    return loaded


def load_in_learner(
    models: Sequence[nn.Module], own: Mapping[str, Tensor], values: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Load the extra states that differ from the run's. Return new entries for `own`, because loading can replace buffers.

    `own`, `values`: the buffers of the learner and of the run. Raises UserError if the loading replaces a parameter.
    """
    names = [*holders(models), *(name for name in own if QUANTIZATION in name)]
    if not (due := {name: values[name] for name in names if name in own and differs(own[name], values[name])}):
        return {}
    before = [p for model in models for p in model.parameters()]
    buffers.write(values, own)  # `set_extra_state` may read other buffers
    loaded = load(models, due)
    if list(map(id, before)) != [id(p) for model in models for p in model.parameters()]:
        raise UserError(NEW_PARAMETERS)
    now = {name: shards.local(x) for name, x in tensors_of(models, ()).kept.items() if name in own}
    for name, tensor in now.items():
        buffers.check_shape(name, tensor, own[name])
    if left := [name for name, value in due.items() if name not in loaded and differs(now[name], value)]:
        logs.warn(KEEPS_OWN.format(in_words(left[0])))
    return now
