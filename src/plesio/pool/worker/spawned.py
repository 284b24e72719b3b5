"""Lets the processes that a task starts import the task's script.

A slot imports a script under a name that no file has. A process that is not forked would not find the script's functions,
and a `multiprocessing.Pool` would then wait for ever. Since Python 3.14, multiprocessing does not fork by default.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from typing import Any


class _Entry(str):
    """An entry of `sys.path` that is no folder. multiprocessing and joblib pickle `sys.path` for each new process."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _announce, (name := os.path.basename(self), _ScriptFinder.files[name])


class _ScriptFinder:
    files: dict[str, str] = {}  # by the name of the module

    @classmethod
    def find_spec(cls, name: str, *_: Any) -> ModuleSpec | None:
        return spec_from_file_location(name, cls.files[name]) if name in cls.files else None


def offer(name: str, file: str) -> None:
    """Let the processes that this process starts import the file as a module with this name."""
    _ScriptFinder.files[name] = file
    if (entry := _Entry(f"{os.devnull}/{name}")) not in sys.path:  # nobody can create a folder there
        sys.path.append(entry)


def _announce(name: str, file: str) -> _Entry:
    """Make a script importable in a new process."""
    _ScriptFinder.files[name] = file
    if _ScriptFinder not in sys.meta_path:
        sys.meta_path.append(_ScriptFinder)
    return _Entry(f"{os.devnull}/{name}")
