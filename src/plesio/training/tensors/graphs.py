"""Notices the CUDA graphs of a script. A graph's replay runs no Python code, so none of plesio's hooks sees it."""

from __future__ import annotations

import functools
import sys
import traceback
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from plesio.errors import UserError

CAPTURED = (
    "the script captures `optimizer.step()` in a CUDA graph. A replay of that graph runs no Python code, so plesio could "
    "neither count nor synchronize these steps. Capture only the forward and backward pass, and call `optimizer.step()` "
    "after each replay"
)
_hooks: list[RemovableHandle] = []  # the hook of the newest capture; empty if the script has captured no graph
_with_backward = weakref.WeakSet[Any]()  # the graphs that have captured a backward pass
after_backward: list[Callable[[], None]] = []  # are called after each replay of such a graph


def watch() -> None:
    """Let optimizers raise UserError during a capture. A learner's process calls this before its script."""
    for kind in filter(None, (torch.cuda.CUDAGraph, getattr(torch.accelerator, "Graph", None))):
        _watch(kind)


def _watch(kind: Any) -> None:
    """Replace three methods of a graph's class, because the oldest supported torch has no hooks for them."""
    begin, end, real_replay, capture = kind.capture_begin, kind.capture_end, kind.replay, ExitStack()

    @functools.wraps(begin)
    def capture_begin(graph: Any, *args: Any, **kwargs: Any) -> None:
        begin(graph, *args, **kwargs)
        _with_backward.discard(graph)
        if not _is_by_compiler():
            _remove_hook()
            _hooks[:] = [register_optimizer_step_pre_hook(_refuse)]
            capture.callback(setattr, torch.autograd, "backward", torch.autograd.backward)
            torch.autograd.backward = _noting(torch.autograd.backward, graph)

    @functools.wraps(end)
    def capture_end(*args: Any, **kwargs: Any) -> None:
        _remove_hook()
        capture.close()
        end(*args, **kwargs)

    @functools.wraps(real_replay)
    def replay(graph: Any) -> None:
        real_replay(graph)
        for listener in after_backward if graph in _with_backward else ():
            listener()

    kind.capture_begin, kind.capture_end, kind.replay = capture_begin, capture_end, replay


def _noting(backward: Callable[..., None], graph: Any) -> Callable[..., None]:
    """Wrap `backward`, so that a call records that `graph` has a backward pass."""

    def noting(*args: Any, **kwargs: Any) -> None:
        _with_backward.add(graph)
        backward(*args, **kwargs)

    return noting


def replays_backward() -> bool:
    """Return whether the script has a graph with a backward pass. Its replays do not call the hooks of tensors."""
    return bool(_with_backward)


def _is_by_compiler() -> bool:
    """Return whether torch.compile captures the graph. Hooks still run beside such a graph, and torch owns its memory."""
    callers = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(name.startswith("torch._inductor.") for name in callers)


def _remove_hook() -> None:
    for hook in _hooks:
        hook.remove()


def is_capturing() -> bool:
    """Return whether a graph captures this thread's kernels. If so, the thread cannot read values from the GPU."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


def _refuse(*_: Any) -> None:
    if is_capturing():  # another thread may step during a capture
        raise UserError(CAPTURED)


def drop_gradient(parameter: Tensor) -> None:
    """Remove a parameter's gradient. If a graph may write into that tensor, keep the tensor, and set it to zero."""
    if _hooks and parameter.grad is not None and parameter.grad.layout == torch.strided:
        parameter.grad.detach().zero_()
    else:
        parameter.grad = None
