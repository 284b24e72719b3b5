"""Keeps numba from reading its settings from the current folder.

In a public folder, another user could plant that file. It can name pickles to load, and a file to overwrite.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType

MODULE, NAME = "numba.core.config", ".numba_config.yaml"


class _Loader(SourceFileLoader):
    """Removes the file's name from MODULE, which reads the file while it is imported. numba has no option for that."""

    def get_code(self, fullname: str) -> CodeType | None:
        code = super().get_code(fullname)
        return code and code.replace(co_consts=tuple("" if value == NAME else value for value in code.co_consts))


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == MODULE else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
        return spec


@functools.cache
def ignore() -> None:
    """Import numba without the file. If the user's code has imported numba before, undo as many settings as possible."""
    sys.meta_path.insert(0, _Finder())
    with contextlib.suppress(ImportError):
        import numba

        numba.config._config_fname = ""
        numba.config.reload_config()  # type: ignore[no-untyped-call]
