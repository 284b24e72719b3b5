"""Remembers which checkpoints a script has read with `torch.load`, even before `plesio.join`.

A file counts as a checkpoint only if it contains an epoch's number.
"""

from __future__ import annotations

import functools
import itertools
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

MAX_ENTRIES = 100  # how many entries of a loaded dict are searched for an epoch
_written_unix_s: dict[str, float] = {}  # the path of each such file -> when the file was written


def watch() -> None:
    """Replace `torch.load`, because torch has no hook for it. A learner's process calls this before its script."""
    load = torch.load

    @functools.wraps(load)
    def load_and_remember(f: Any, *args: Any, **kwargs: Any) -> Any:
        found = load(f, *args, **kwargs)
        if _has_epoch(found):
            with suppress(OSError, TypeError):  # a file in memory has no name
                path = os.fspath(f if isinstance(f, os.PathLike) else getattr(f, "name", f))
                _written_unix_s[str(path)] = os.path.getmtime(path)
        return found

    replace_in_torch("load", load_and_remember)


def replace_in_torch(name: str, function: Callable[..., Any]) -> None:
    """Set `torch.<name>`, so that pickle finds the new function under that name."""
    function.__module__, function.__qualname__ = "torch", name
    setattr(torch, name, function)


def _has_epoch(found: Any, depth: int = 2) -> bool:
    entries = list(itertools.islice(found.items(), MAX_ENTRIES)) if depth and isinstance(found, dict) else []
    named = (value for key, value in entries if isinstance(key, str) and key.lower().endswith("epoch"))
    return any(hasattr(x, "__index__") for x in named) or any(_has_epoch(value, depth - 1) for _, value in entries)


def written_after(unix_s: float) -> str | None:
    """Return the path of such a file that was written after this time; None if the script has read none."""
    return next((path for path, written_s in _written_unix_s.items() if written_s > unix_s), None)
