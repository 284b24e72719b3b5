"""The optimizers of a parameter server. Learners send the settings in a `Rule`; the synchronizer keeps the states."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.optim import Optimizer

from plesio.errors import CodecError, UserError
from plesio.training.tensors.optimizers import export_state, load_state, plain_setting

# the optimizers that the synchronizer can run, each with the settings that learners send for every step
SERVED: dict[str, tuple[type[Optimizer], tuple[str, ...]]] = {
    "SGD": (torch.optim.SGD, ("lr", "momentum", "dampening", "weight_decay", "nesterov", "maximize")),
    "Adam": (torch.optim.Adam, ("lr", "betas", "eps", "weight_decay", "amsgrad", "maximize")),
    "AdamW": (torch.optim.AdamW, ("lr", "betas", "eps", "weight_decay", "amsgrad", "maximize")),
    "Adagrad": (torch.optim.Adagrad, ("lr", "lr_decay", "weight_decay", "eps", "maximize")),
    "SparseAdam": (torch.optim.SparseAdam, ("lr", "betas", "eps", "maximize")),
}
# Learners send these settings only if the script uses them, because older builds refuse them.
RARE = {"Adam": ("decoupled_weight_decay",), "Adagrad": ("initial_accumulator_value",)}
STATE_OF = {"SGD": "momentum_buffer", "Adagrad": "sum"}  # a key of each optimizer's state; the others have 'exp_avg'
NOT_TRAINED = -1  # index for a parameter that belongs to the optimizer, but not to the trained model
MAX_OPTIMIZERS = 32
SQUARES = ("exp_avg_sq", "max_exp_avg_sq", "sum")  # the states by whose roots the optimizers divide a step


class Group(msgspec.Struct, frozen=True, array_like=True):
    """An optimizer's parameter group. members: for each parameter in the group, its index in the model or NOT_TRAINED."""

    members: tuple[int, ...]
    options: dict[str, float | bool | tuple[float, float]]


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """An optimizer's settings at one step. name: the optimizer's class, a key of SERVED.

    `unused`: the parameters that have no gradient. `further`: name and groups of the script's other optimizers.
    """

    name: str
    groups: tuple[Group, ...]
    unused: tuple[int, ...] = ()
    further: tuple[tuple[str, tuple[Group, ...]], ...] = ()

    @property
    def optimizers(self) -> tuple[tuple[str, tuple[Group, ...]], ...]:
        return (self.name, self.groups), *self.further


def unserved(optimizer: Optimizer) -> str:
    return (
        f"a parameter server supports only the optimizers {', '.join(SERVED)} of torch.optim, not this "
        f"{type(optimizer).__name__}; use one of them, or another strategy"
    )


def rule_of(
    optimizers: Sequence[Optimizer], parameters: Sequence[Tensor], sparse: Sequence[int] = (), unused: tuple[int, ...] = ()
) -> bytes:
    """Return the optimizers' settings as an encoded Rule. Raises UserError if the synchronizer cannot run them."""
    index, found = {id(p): i for i, p in enumerate(parameters)}, []
    for optimizer in optimizers:
        served, options = SERVED.get(name := type(optimizer).__name__, (None, ()))
        if type(optimizer) is not served:
            raise UserError(unserved(optimizer))
        options += tuple(key for key in RARE.get(name, ()) if any(group.get(key) for group in optimizer.param_groups))
        groups = tuple(
            Group(
                tuple(index.get(id(p), NOT_TRAINED) for p in group["params"]),
                {key: plain_setting(group[key]) for key in options},
            )
            for group in optimizer.param_groups
        )
        found.append((name, groups))
    rule = Rule(*found[0], unused, tuple(found[1:]))
    if problem := _misfit(rule, sparse):
        raise UserError(f"a parameter server cannot run this script's optimizers: {problem}, or use another strategy")
    return msgspec.msgpack.encode(rule)


def _misfit(rule: Rule, sparse: Sequence[int]) -> str:
    """Return why the optimizers do not fit their parameters, or ''. A version has only the rows that had gradients."""
    members = [i for _, groups in rule.optimizers for group in groups for i in group.members if i != NOT_TRAINED]
    if len(members) != len(set(members)):
        return "the settings name a parameter twice; give each parameter to one optimizer"
    for name, group in ((name, group) for name, groups in rule.optimizers for group in groups):
        own = set(group.members) - {NOT_TRAINED}
        if name == "SparseAdam" and own.difference(sparse):
            return "SparseAdam has parameters that are not sparse; give them to a second optimizer"
        spreads = name in ("Adam", "AdamW") or group.options.get("momentum") or group.options.get("weight_decay")
        if spreads and own.intersection(sparse):
            return "sparse embeddings need SparseAdam, or SGD or Adagrad without momentum and weight decay; choose one"
    return ""


def read_rule(data: bytes, parameters: int, sparse: Sequence[int] = ()) -> Rule:
    """Decode a learner's Rule. Raises CodecError if it is not valid. parameters: how many tensors the model has."""
    try:
        rule = msgspec.msgpack.decode(data, type=Rule)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CodecError(f"the learner sent invalid optimizer settings: {error}") from error
    if len(rule.optimizers) > MAX_OPTIMIZERS:
        raise CodecError(f"the learner sent the settings of more than {MAX_OPTIMIZERS} optimizers")
    for name, groups in rule.optimizers:
        if name not in SERVED:
            raise CodecError(f"the synchronizer cannot run the optimizer {name[:40]!r}; it supports {', '.join(SERVED)}")
        if not groups:
            raise CodecError("the optimizer's settings contain no parameter group")
        for group in groups:
            _check_group(name, group, parameters)
    if problem := _misfit(rule, sparse):
        raise CodecError(problem)
    return rule


def _check_group(name: str, group: Group, parameters: int) -> None:
    if not all(NOT_TRAINED <= i < parameters for i in group.members):
        raise CodecError("the optimizer's settings name a parameter that the model does not have")
    if len(group.members) > 2 * parameters + 64:
        raise CodecError(f"a parameter group lists {len(group.members)} parameters, more than the model has")
    if set(group.options).difference(RARE.get(name, ())) != set(known := SERVED[name][1]):
        raise CodecError(f"each parameter group of {name} must have the settings {', '.join(known)}")
    for key, value in group.options.items():
        values, below = (value, 1.0) if isinstance(value, tuple) else ((value,), math.inf)
        if isinstance(value, tuple) != (key == "betas") or not all(0.0 <= v < below for v in values):
            raise CodecError(f"{key}={value!r} is not a valid setting for optimizer {name}")


def _check_squares(optimizer: Optimizer, *, is_new: bool) -> None:
    """Raise CodecError if the last step has left NaN or Inf in a state of squared gradients.

    With Inf there, a parameter stays finite, but never changes again. An overflow of another state shows in the parameter.
    float16 is not checked, because honest gradients overflow in it.
    `is_new`: also check the states that the step has not changed, because a learner's settings have initialized them.
    """
    for parameter, state in optimizer.state.items():
        if ((gradient := parameter.grad) is None and not is_new) or parameter.dtype == torch.float16:
            continue
        for key in state.keys() & SQUARES:
            rows = gradient._indices()[0] if gradient is not None and gradient.is_sparse and not is_new else ...
            changed = state[key][rows]
            if changed.numel() and not math.isfinite(changed.max()):
                raise CodecError(f"the optimizer's state {key!r} contains NaN or Inf")


class ServedOptimizer:
    """The optimizers that the synchronizer runs, with settings from the learners. They keep their states between the steps.

    Owned by the synchronizer's tensor thread. Source: Downpour SGD (Dean 2012).
    """

    def __init__(self, parameters: Sequence[Tensor], state: dict[str, Tensor]) -> None:
        self.parameters = parameters
        self._state = state
        self._optimizers: list[Optimizer] = []
        self._layout: list[tuple[str, Any]] = []  # each optimizer's name and parameter groups

    def step(self, rule: Rule, gradients: Sequence[Tensor | None], rate_factor: float = 1.0) -> None:
        """Take one step. gradients: one for each parameter. `rate_factor`: multiplies the learning rates.

        Raises CodecError if a state overflows. This object is then unusable.
        """
        layout = [(name, [(g.members, bool(g.options.get("amsgrad"))) for g in groups]) for name, groups in rule.optimizers]
        if is_new := layout != self._layout:
            renamed = any(old[0] != new[0] for old, new in zip(self._layout, layout, strict=False))
            self._make(rule, {} if renamed else self.state())
            self._layout = layout
        without = {NOT_TRAINED, *rule.unused}
        for optimizer, (_, groups) in zip(self._optimizers, rule.optimizers, strict=True):
            for group, wanted in zip(optimizer.param_groups, groups, strict=True):
                group.update(wanted.options)
                group["lr"] *= rate_factor
                for parameter, index in zip(group["params"], wanted.members, strict=True):
                    parameter.grad = None if index in without else gradients[index]
            optimizer.step()
            _check_squares(optimizer, is_new=is_new)
        for parameter in self.parameters:
            parameter.grad = None

    def state(self) -> dict[str, Tensor]:
        """Return the optimizers' states as named tensors; see `export_state`."""
        return export_state(self._optimizers, self.parameters) if self._optimizers else self._state

    def _make(self, rule: Rule, state: dict[str, Tensor]) -> None:
        self._optimizers, self._state = [], {}
        for name, groups in rule.optimizers:
            own = [
                {"params": [torch.empty(0) if i == NOT_TRAINED else self.parameters[i] for i in g.members], **g.options}
                for g in groups
            ]
            rare: dict[str, Any] = {key: x for key, x in groups[0].options.items() if key in RARE.get(name, ())}
            self._optimizers.append(SERVED[name][0](own, **rare))
        made = [dict(optimizer.state) for optimizer in self._optimizers]  # Adagrad makes its state at once
        load_state(state, self._optimizers, self.parameters)
        for optimizer, first in zip(self._optimizers, made, strict=True):
            key = STATE_OF.get(type(optimizer).__name__, "exp_avg")
            for entries in optimizer.state.values():
                if isinstance(entries, dict) and key not in entries:  # a snapshot can have the state of another class
                    entries.clear()
            for parameter, entries in first.items():
                optimizer.state[parameter] = entries | optimizer.state[parameter]
            for parameter in (x for group in optimizer.param_groups if group.get("amsgrad") for x in group["params"]):
                if "exp_avg_sq" in (entries := optimizer.state.get(parameter, {})):  # it may come from steps without amsgrad
                    entries.setdefault("max_exp_avg_sq", entries["exp_avg_sq"].clone())
