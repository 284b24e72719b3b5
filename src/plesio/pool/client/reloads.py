"""Notices when a program reloads its own modules, so that its next tasks name the new code. This costs a task nothing."""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

from plesio.pool.worker import modules, sources

_forgets: weakref.WeakKeyDictionary[Any, Callable[[], None]] = weakref.WeakKeyDictionary()


def on_reload(owner: Any, forget: Callable[[], None]) -> None:
    """While `owner` exists, call `forget` at each reload. Older owners come first."""
    _forgets[owner] = forget


def _forget_all() -> None:
    sources.seen.clear()
    for reference in _forgets.keyrefs():  # a copy, because another thread may add an owner
        if (owner := reference()) is not None:
            _forgets[owner]()


class _ReloadFinder:
    """Finds no module. `importlib.reload` is the only caller that gives a finder a `target`."""

    def find_spec(self, name: str, path: object, target: ModuleType | None = None) -> None:
        if target is not None and not modules.is_installed(getattr(sys.modules.get(name), "__file__", None) or ""):
            _forget_all()


def _before_cell(*_: object) -> None:
    sources.seen.pop("__main__", None)  # `%run` executes an edited script in its former module
    sources.forget_unimported()
    if "IPython.extensions.autoreload" in sys.modules:  # it replaces the code of functions without `importlib.reload`
        _forget_all()


@functools.cache
def watch() -> None:
    """Record the user's imported modules. From now on, notice `importlib.reload` and IPython's autoreload. Idempotent."""
    sys.meta_path.insert(0, _ReloadFinder())
    modules.note_imported()
    if (shell := getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()) is not None:
        shell.events.register("pre_run_cell", _before_cell)
