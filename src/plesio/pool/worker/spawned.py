"""Gives the task's script and its environment variables to the processes that a task starts.

A slot imports a script under a name that no file has. A process that is not forked would not find the script's functions,
and a `multiprocessing.Pool` would then wait for ever. Since Python 3.14, multiprocessing does not fork by default.
"""

from __future__ import annotations

import multiprocessing.process
import os
import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from typing import Any

_files: dict[str, str] = {}  # the scripts, by the names of their modules


class _StartFolder(str):
    """Replaces multiprocessing's ORIGINAL_DIR. multiprocessing and joblib pickle that value for each new process."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _announce, (str(self), _files, dict(os.environ))


class _ScriptFinder:
    @staticmethod
    def find_spec(name: str, *_: Any) -> ModuleSpec | None:
        return spec_from_file_location(name, _files[name]) if name in _files else None


def begin() -> None:
    """Call this at a slot's start. The fork server then ends with the slot, and passes on the current environment."""
    multiprocessing.set_forkserver_preload(["plesio.processes.fork_server", "__main__"])
    _replace_folder()


def _replace_folder() -> None:
    process = vars(multiprocessing.process)
    process["ORIGINAL_DIR"] = _StartFolder(process["ORIGINAL_DIR"] or "/")


def offer(name: str, file: str) -> None:
    """Let the processes that this process starts import the file as a module with this name."""
    _files[name] = file
    _replace_folder()
    end_reused()


def end_reused() -> None:
    """Make joblib start new processes: its old ones have old code, or lack a new script. Running calls keep the old ones."""
    if loky := sys.modules.get("joblib.externals.loky.reusable_executor"):
        vars(loky)["_executor"] = None


def _announce(folder: str, files: dict[str, str], variables: dict[str, str]) -> _StartFolder:
    """Make the scripts importable in a new process, and give it the environment variables of its task."""
    if any("multiprocessing.forkserver" in word for word in sys.orig_argv):  # a fork server has an old environment
        os.environ.clear()
        os.environ.update(variables)
    _files.update(files)
    if _ScriptFinder not in sys.meta_path:
        sys.meta_path.append(_ScriptFinder)
    return _StartFolder(folder)
