"""Finds the torch modules of a user's function or instance, by the names that the user's code has for them."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import operator
import random
import sys
import types
from collections.abc import Iterable, Iterator, Sequence
from types import CodeType
from typing import Any

Named = dict[str, Any]  # a name such as 'self.model' -> a torch module
SAMPLE_SIZE = 61  # ParameterWatch keeps this many numbers of each parameter
DRAWN = 2  # it compares this many random parameters in each check


def attributes(model: Any) -> Named:
    """Return `model` if it is a module, and otherwise those of its attributes that are modules."""
    return {name: part for name, part in _parts(model).items() if _is_module(part)}


def inner(model: Any) -> Named:
    """Return the torch modules one level below the attributes of `model`, such as `self.pipeline.model`."""
    found = {}
    for name, part in _parts(model).items():
        indexed = isinstance(part, list | tuple | dict)
        for key, member in _members(part):
            if _is_module(member):
                found[f"{name}[{key!r}]" if indexed else f"{name}.{key}"] = member
    return found


def copies(modules: Sequence[Any]) -> list[Any]:
    """Return deep copies of modules. They share locks, and the objects whose methods are their forward hooks."""
    known: dict[int, Any] = {}  # the `memo` of deepcopy
    for layer in (layer for module in modules for layer in module.modules()):
        for hook in (*layer._forward_hooks.values(), *layer._forward_pre_hooks.values()):
            function = hook.func if isinstance(hook, functools.partial) else hook
            if inspect.ismethod(function) and not _is_module(function.__self__):
                known[id(function)] = function
        for value in vars(layer).values():
            if isinstance(value, sys.modules["torch"].Tensor) and not value.is_leaf:  # such as the weight of `weight_norm`
                known[id(value)] = value.detach().clone()
            elif type(value).__module__ == "_thread":
                known[id(value)] = value
    return copy.deepcopy(list(modules), known)


def copy_version(new: Any, module: Any) -> None:
    """Load the weights of `new` into a module. A classifier of transformers also gets the `problem_type` of `new`."""
    is_inference = any(x.is_inference() for x in (*module.parameters(), *module.buffers()))  # only that mode may change them
    with sys.modules["torch"].inference_mode() if is_inference else contextlib.nullcontext():
        _load_state(new.state_dict(), module)
    sys.modules["torch"].clear_autocast_cache()  # an open `autocast` block would go on with its copies of the old weights
    module = getattr(module, "_orig_mod", module)  # the model inside a result of torch.compile
    if hasattr(type(module), "base_model_prefix") and (kind := getattr(getattr(new, "config", None), "problem_type", None)):
        module.config.problem_type = kind


def has_other_weights(new: Any, module: Any) -> bool:
    """Compare parameters with the same name. Return whether any difference exceeds 10 % of the norm in `module`."""
    known = dict(module.named_parameters())
    pairs = ((x, known[name]) for name, x in new.named_parameters() if name in known and x.shape == known[name].shape)
    with contextlib.suppress(RuntimeError, TypeError):  # a quantized tensor may lack these operations
        return any(bool((x.float() - y.to(x.device).float()).norm() > 0.1 * y.float().norm()) for x, y in pairs)
    return False


class ParameterWatch:
    """Notices if the user's code overwrites parameters, as `load_state_dict` does, or replaces them.

    torch does not count a write to `.data`. So each check also compares a few random parameters.
    """

    def __init__(self, modules: Sequence[Any]) -> None:
        layers = (layer for module in modules for layer in module.modules())
        # an embedding with `max_norm` shortens each row that it reads
        limited = {id(x) for one in layers if isinstance(vars(one).get("max_norm"), int | float) for x in one.parameters()}
        named = ((module, name, x) for module in modules for name, x in module.named_parameters())
        watched = (one for one in named if id(x := one[2]) not in limited and _is_plain(x) and not x.is_inference())
        self._known = [(module, name, x, x._version, _sample(x)) for module, name, x in watched]
        self._random = random.Random()

    def overwritten(self) -> str:
        """Return the name of a parameter that has changed by more than 1 %; '' if there is none."""
        drawn = self._random.sample(self._known, min(DRAWN, len(self._known)))
        for module, name, first, _, old in (*(one for one in self._known if one[2]._version != one[3]), *drawn):
            with contextlib.suppress(AttributeError):  # pruning and parametrizations rename a parameter
                now = operator.attrgetter(name)(module)  # a result of torch.jit.script has no `get_parameter`
                if type(now) is type(first) and _is_plain(now) and _differs(_sample(now), old):
                    return str(name)
        return ""


def _differs(new: Any, old: Any) -> bool:
    """Ignore numbers that have become 0, unless all have: a masked layer, as in PixelCNN, does that in `forward`."""
    return bool(new.shape != old.shape or new.where((new != 0) | ~new.any(), old).dist(old) > 0.01 * old.norm())


def _is_plain(x: Any) -> bool:
    torch = sys.modules["torch"]
    is_dense = type(x) in (torch.Tensor, torch.nn.Parameter) and x.layout == torch.strided
    return is_dense and x.is_floating_point() and not x.is_meta


def _sample(parameter: Any) -> Any:
    return parameter.detach().flatten()[:: parameter.numel() // SAMPLE_SIZE + 1].to("cpu", copy=True).float()


def _load_state(state: dict[str, Any], module: Any) -> None:
    """Like `load_state_dict`, but also copy the scales of 4-bit layers, which bitsandbytes saves but does not load."""
    if weights := tuple(name.partition("quant_state.")[0] for name in state if ".quant_state.bitsandbytes" in name):
        for name, tensor in module.state_dict().items():
            if name.startswith(weights):
                tensor.copy_(state.pop(name))
    module.load_state_dict(state)


def training_warning(model: Any) -> str:
    """Return a warning if a layer is in training mode and therefore computes other results; otherwise ''."""
    used = _globals(model)  # this may import torch
    return mode_warning(attributes(model) | inner(model) | used) if "torch" in sys.modules else ""


def mode_warning(modules: Named) -> str:
    """Return the warning of `training_warning` for these modules."""
    for name, module in modules.items():
        for path, layer in module.named_modules(prefix=name):
            if getattr(layer, "training", False) and _depends_on_mode(layer):
                return (
                    f"warning: {path} ({type(layer).__name__}) is in training mode, so results can be random or depend "
                    f"on the other records of a batch; call {name}.eval() after you have built the model"
                )
    return ""


def _depends_on_mode(layer: Any) -> bool:
    from torch import nn

    if isinstance(layer, nn.modules.dropout._DropoutNd):
        return layer.p > 0
    if isinstance(layer, nn.RNNBase | nn.MultiheadAttention):
        return layer.dropout > 0
    return getattr(layer, "track_running_stats", False) is True


def _is_module(value: Any) -> bool:
    return (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.nn.Module)


def _parts(model: Any) -> dict[str, Any]:
    if _is_module(model):
        return {"self": model}
    parts = {}
    for name, slot in (item for kind in type(model).__mro__ for item in vars(kind).items()):
        if inspect.ismemberdescriptor(slot) and not name.startswith("__"):
            with contextlib.suppress(AttributeError, TypeError):  # an empty slot; `getattr` would call `__getattr__`
                parts[name] = slot.__get__(model)
    return {f"self.{name}": part for name, part in (parts | getattr(model, "__dict__", {}).copy()).items()}  # see `_members`


def _members(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, list | tuple):
        return enumerate(value)
    return (value if isinstance(value, dict) else getattr(value, "__dict__", {})).copy().items()  # a thread may change it


def _globals(model: Any) -> Named:
    """Return the modules in the global variables that the function, or a method that plesio calls, uses."""
    methods = (getattr(type(model), name, None) for name in ("batch", "stream", "__call__"))
    functions = [inspect.unwrap(x) for x in (model, *methods) if inspect.isfunction(x)]
    used = ((name, x.__globals__.get(name)) for x in filter(inspect.isfunction, functions) for name in _names(x.__code__))
    return {name: value for name, lazy in used if _is_module(value := imported(lazy))}


def imported(value: Any) -> Any:
    """Return the object behind a global variable. Until its first use, a `lazy import` leaves a placeholder there."""
    if type(value) is getattr(types, "LazyImportType", None):  # new in Python 3.15
        with contextlib.suppress(Exception):  # the user's code gets this error, if it needs the object
            return value.resolve()
    return value


def names_used(model: Any, scope: dict[str, Any]) -> set[str]:
    """Return the names in an object's methods, and in the functions that they call. `scope`: their global variables."""
    pending, found = [x for kind in type(model).__mro__ for x in vars(kind).values()], set[str]()
    while pending:
        value = pending.pop()
        function = inspect.unwrap(value) if type(value) in (types.FunctionType, staticmethod, classmethod) else None
        if inspect.isfunction(function) and function.__globals__ is scope:
            new = set(_names(function.__code__)) - found
            found |= new
            pending += map(scope.get, new)
    return found


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for nested in filter(inspect.iscode, code.co_consts):
        yield from _names(nested)
