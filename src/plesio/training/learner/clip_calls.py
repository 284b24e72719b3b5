"""Reports the calls of torch's functions that clip gradients. Torch has no hook for them, and scripts import them by name.

Each of them is a `no_grad` wrapper around the real function, so this module replaces the function inside of the wrapper.
"""

from __future__ import annotations

import functools
import inspect
import math
import weakref
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn.utils import clip_grad

FUNCTIONS = ("clip_grad_norm_", "clip_grad_value_", "get_total_norm", "clip_grads_with_norm_")


class ClipListener(Protocol):
    """See Clipping."""

    active: Callable[[], bool]

    def before_call(self, parameters: list[Tensor], limit: float, norm_type: float | None) -> Any: ...
    def after_call(self, new: Any) -> None: ...


class ClipCalls:
    """Passes a script's calls on to the `listeners`. A process has one instance; see `clip_calls`."""

    def __init__(self) -> None:
        self.listeners: weakref.WeakSet[ClipListener] = weakref.WeakSet()
        self._inside = False  # whether a reported call is under way; `clip_grad_norm_` calls two of the other functions
        self._measured: tuple[set[int], float, Any] = set(), 2.0, None  # the last norm: (ids of tensors, type, value)

    def replace(self, name: str) -> None:
        wrapper = getattr(torch.nn.utils, name)
        wrapper = inspect.unwrap(wrapper, stop=lambda x: getattr(x, "__globals__", None) is vars(clip_grad))
        real = getattr(wrapper, "__wrapped__", None)
        for cell in getattr(wrapper, "__closure__", None) or ():
            if real is not None and cell.cell_contents is real:
                cell.cell_contents = self._reporting(real)

    def _reporting(self, real: Callable[..., Any]) -> Callable[..., Any]:
        signature = inspect.signature(real)

        @torch._disable_dynamo  # type: ignore[attr-defined]
        def report(*args: Any, **kwargs: Any) -> Any:
            if self._inside or not any(listener.active() for listener in self.listeners):
                return real(*args, **kwargs)
            self._inside = True
            try:
                return self._call(real, signature.bind(*args, **kwargs).arguments)
            finally:
                self._inside = False

        return report

    def _call(self, real: Callable[..., Any], given: dict[str, Any]) -> Any:
        key = next(iter(given))
        tensors = [given[key]] if isinstance(given[key], Tensor) else list(given[key])
        given[key] = tensors or given[key]  # torch warns of an empty generator
        norm_type = None if "clip_value" in given else float(given.get("norm_type", 2))
        limit = given.get("max_norm", given.get("clip_value"))
        if limit is None:  # get_total_norm
            self._measured = set(map(id, tensors)), norm_type or 0.0, real(**given)
            return self._measured[2]
        if "total_norm" in given:  # accelerate clips in two calls
            if not self._is_measured(tensors, given["total_norm"]):
                return real(**given)
            norm_type = self._measured[1]
        calls = [(x, x.before_call(tensors, float(limit), norm_type)) for x in self.listeners if x.active()]
        result = real(**given)
        for listener, call in calls:
            if call is not None:
                listener.after_call(call)
        return result

    def _is_measured(self, parameters: list[Tensor], norm: Any) -> bool:
        """Return whether `norm` is what `get_total_norm` has just returned for the gradients of these parameters."""
        gradients, _, value = self._measured
        if not gradients or gradients != {id(p.grad) for p in parameters if p.grad is not None}:
            return False
        return norm is value or math.isclose(norm, value, rel_tol=1e-6)


@functools.cache
def clip_calls() -> ClipCalls:
    calls = ClipCalls()
    for name in FUNCTIONS:
        calls.replace(name)
    return calls
