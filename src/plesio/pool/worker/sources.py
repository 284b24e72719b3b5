"""The files of imported modules, as this process first saw them. After an edit, a file no longer has the module's code."""

from __future__ import annotations

import sys
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, NamedTuple


class SeenFile(NamedTuple):
    """A module and its file's content. `definitions`: the module's functions and classes when the file was read."""

    module: object
    path: str
    source: bytes
    definitions: dict[str, object]


seen: dict[str, SeenFile] = {}  # by the module's name


def read(name: str, path: str) -> bytes:
    """Return the content of a module's file at the first call since its execution; b'' if the file cannot be read."""
    module = sys.modules.get(name)
    known, definitions = seen.get(name), _definitions(module, name, path)
    if known is not None and known.module is module and known.path == path:
        replaced = [key for key, value in definitions.items() if known.definitions.setdefault(key, value) is not value]
        if not replaced:  # otherwise the module was executed again, as by a debugger's restart
            return known.source
    if known is not None and known.module is not None:
        forget_unimported()
    try:
        source = Path(path).read_bytes()
    except OSError:
        return b""
    if type(module).__name__ != "_LazyModule":  # a lazy module has not read its file yet
        seen[name] = SeenFile(module, path, source, definitions)
    return source


def forget_unimported() -> None:
    """Forget the files that only tasks import. Call this when the program executes one of its modules again."""
    for name in [name for name, file in seen.copy().items() if file.module is None]:
        seen.pop(name, None)


def _definitions(module: object, name: str, path: str) -> dict[str, object]:
    """Return the functions and classes that this module has defined under their own names. Loads no lazy module."""

    def is_own(key: str, value: Any) -> bool:
        if type(value) is FunctionType:
            return (value.__code__.co_name, value.__code__.co_filename) == (key, path)
        if not issubclass(type(value), type):
            return False
        return (type.__getattribute__(value, "__name__"), vars(value).get("__module__")) == (key, name)

    names = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
    return {key: inner for key, value in list(names.items()) if is_own(key, inner := _unwrapped(value))}


def _unwrapped(value: object) -> object:
    return value.__dict__.get("__wrapped__", value) if type(value) is FunctionType else value
