"""Helpers for optimizers of any class: find inner optimizers, share random numbers, and make copies that change nothing."""

from __future__ import annotations

import copy
import itertools
import re
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from plesio.training.tensors import seeds
from plesio.training.tensors.models import can_have_gradient

_serials: Any = WeakIdKeyDictionary()  # by tensor; a new tensor can get the `id` of one that a replay has replaced
_counter = itertools.count()


def with_inner(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizer and the optimizers inside it, such as the one that Lookahead wraps.

    Leave out a wrapper without a state of its own, such as that of Accelerate: its steps are those of the inner optimizer.
    """
    values = (value if _are_optimizers(value) else [value] for value in vars(optimizer).values())
    inner = list({id(x): x for value in values for x in value if isinstance(x, Optimizer)}.values())
    own = [] if any(each.state is optimizer.state for each in inner) else [optimizer]
    return own + [found for each in inner for found in with_inner(each)]


def _are_optimizers(value: object) -> bool:
    return isinstance(value, list | tuple) and bool(value) and all(isinstance(x, Optimizer) for x in value)


def hookable(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers of `with_inner`, ready for torch's hooks. Many wrappers never call `Optimizer.__init__`."""
    found = with_inner(optimizer)
    for each in found:
        Optimizer.__setstate__(each, {})
    return found


def class_names(optimizers: list[Optimizer]) -> str:
    """Return a text such as 'Muon and AdamW', in the form that the coordinator accepts."""
    return " and ".join(re.sub(r"\W", "_", type(optimizer).__name__) for optimizer in optimizers)[:80]


def state_versions(optimizers: list[Optimizer]) -> dict[str, int]:
    """Return for each tensor in the optimizers' states how often it was changed in place."""
    states = (state for optimizer in optimizers for state in optimizer.state.values() if isinstance(state, dict))
    tensors = (x for state in states for x in state.values() if isinstance(x, Tensor) and not x.is_inference())
    return {f"state {_serials.setdefault(x, next(_counter))}": x._version for x in tensors}


def seed_for(optimizer: Optimizer, steps: int) -> int:
    """Return the seed for the step after `steps` steps. Torch's own optimizers draw no random numbers, and get 0."""
    return 0 if type(optimizer).__module__.startswith("torch.optim") else seeds.mix(torch.initial_seed(), steps)


@contextmanager
def same_random_numbers(optimizer: Optimizer, gradients: Mapping[int, Any], seed: int) -> Iterator[None]:
    """Within this block, all learners draw the same random numbers. An older synchronizer always sends the `seed` 0."""
    if type(optimizer).__module__.startswith("torch.optim") or not gradients:
        yield
        return
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    seed = seed or crc32(next(iter(gradients.values())).reshape(-1)[:64].double().numpy().tobytes())
    with seeds.shared(seed), torch.random.fork_rng({p.device.index for p in parameters if p.device.type == "cuda"}):
        torch.manual_seed(seed)
        yield


def stand_in(optimizer: Optimizer) -> Optimizer:
    """Return an optimizer whose step calls the closure, returns its loss, and does not change the model.

    Most of torch's optimizers can step without parameters. Others get a parameter of zeros in each group.
    """
    idle = object.__new__(type(optimizer))
    idle.__dict__.update(_unshared(vars(optimizer)))
    idle.__dict__.pop("step", None)  # a scheduler's wrapper, which would step the original
    state = defaultdict(dict, {k: copy.deepcopy(v) for k, v in optimizer.state.items() if not isinstance(k, Tensor)})
    groups = []
    for group in optimizer.param_groups:
        parameters = []
        trainable = [p for p in group["params"] if can_have_gradient(p)]
        if trainable and not _steps_without_parameters(optimizer):
            smallest = min(trainable, key=Tensor.numel)
            parameters = [torch.zeros_like(smallest).requires_grad_()]
            parameters[0].grad = torch.zeros_like(smallest)
            state[parameters[0]] = copy.deepcopy(optimizer.state.get(smallest, {}))
        groups.append({**_unshared(group), "params": parameters})
    replaced = {id(old["params"]): new["params"] for old, new in zip(optimizer.param_groups, groups, strict=True)}
    for name, value in vars(optimizer).items():
        if isinstance(value, Optimizer):
            setattr(idle, name, stand_in(value))
        elif _are_optimizers(value):
            setattr(idle, name, [stand_in(x) for x in value])
        elif id(value) in replaced:
            setattr(idle, name, replaced[id(value)])
    vars(idle).update(state=state, param_groups=groups)  # a wrapper's property returns those of the inner stand-in
    return idle


def _unshared(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return copies of the values that a step can change in place, such as a counter in a tensor, or a list of norms."""
    found = {key: copy.copy(x) if type(x) in (list, dict, set, deque) else x for key, x in values.items()}
    found |= {key: copy.deepcopy(x) for key, x in values.items() if type(x) in seeds.GENERATORS}
    return found | {key: x.clone() for key, x in values.items() if type(x) is Tensor and not x.requires_grad}


def _steps_without_parameters(optimizer: Optimizer) -> bool:
    return type(optimizer).__module__.startswith("torch.optim") and not isinstance(optimizer, LBFGS)
