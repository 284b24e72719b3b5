"""Remembers the files with an epoch's number that a script has read with `torch.load`, even before `plesio.join`."""

from __future__ import annotations

import functools
import os
from contextlib import suppress
from typing import Any

import torch

_written_unix_s: dict[str, float] = {}  # the path of each such file -> when the file was written


def watch() -> None:
    """Replace `torch.load`, because torch has no hook for it. A learner's process calls this before its script."""
    load = torch.load

    @functools.wraps(load)
    def load_and_remember(f: Any, *args: Any, **kwargs: Any) -> Any:
        found = load(f, *args, **kwargs)
        if isinstance(found, dict) and any(_is_epoch(key, value) for key, value in found.items()):
            with suppress(OSError, TypeError):  # a file in memory has no name
                path = os.fspath(f if isinstance(f, os.PathLike) else getattr(f, "name", f))
                _written_unix_s[str(path)] = os.path.getmtime(path)
        return found

    torch.load = load_and_remember


def _is_epoch(key: Any, value: Any) -> bool:
    return isinstance(key, str) and key.lower().endswith("epoch") and hasattr(value, "__index__")


def written_after(unix_s: float) -> str | None:
    """Return the path of such a file that was written after this time; None if the script has read none."""
    return next((path for path, written_s in _written_unix_s.items() if written_s > unix_s), None)
