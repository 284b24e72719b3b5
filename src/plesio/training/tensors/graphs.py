"""Notices the CUDA graphs of a script. A graph's replay runs no Python code, so none of plesio's hooks sees it."""

from __future__ import annotations

import functools
import sys
import traceback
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


def watch() -> None:
    """Let optimizers raise UserError during a capture. A learner's process calls this before its script."""
    for kind in filter(None, (torch.cuda.CUDAGraph, getattr(torch.accelerator, "Graph", None))):
        _watch(kind)


def _watch(kind: Any) -> None:
    """Replace two methods of a graph's class, because the oldest supported torch has no hooks for a capture."""
    begin, end = kind.capture_begin, kind.capture_end

    @functools.wraps(begin)
    def capture_begin(*args: Any, **kwargs: Any) -> None:
        begin(*args, **kwargs)
        if not _is_by_compiler():
            _remove_hook()
            _hooks[:] = [register_optimizer_step_pre_hook(_refuse)]

    @functools.wraps(end)
    def capture_end(*args: Any, **kwargs: Any) -> None:
        _remove_hook()
        end(*args, **kwargs)

    kind.capture_begin, kind.capture_end = capture_begin, capture_end


def _is_by_compiler() -> bool:
    """Return whether torch.compile captures the graph. Hooks still run beside such a graph, and torch owns its memory."""
    callers = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(name.startswith("torch._inductor.") for name in callers)


def _remove_hook() -> None:
    for hook in _hooks:
        hook.remove()


def _refuse(*_: Any) -> None:
    if torch.cuda.is_current_stream_capturing():  # another thread may step during a capture
        raise UserError(CAPTURED)


def drop_gradient(parameter: Tensor) -> None:
    """Remove a parameter's gradient. If a graph may write into that tensor, keep the tensor, and set it to zero."""
    if _hooks and parameter.grad is not None and parameter.grad.layout == torch.strided:
        parameter.grad.detach().zero_()
    else:
        parameter.grad = None
