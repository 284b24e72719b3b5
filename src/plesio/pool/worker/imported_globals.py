"""Finds changed global variables across the user's modules, such as a `config.py`. `program_globals` reads each file.

A change counts only if the program's main file makes it, because a worker repeats the changes of the other files' imports.
"""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import Any

from plesio.pool.worker import modules, sources
from plesio.pool.worker.program_globals import Access, FileGlobals

type Place = tuple[str, Access]  # the name of the module that defines a variable, and the part of that variable

MOST_IMPORTS = 16  # how many imports a name may pass through; modules can import each other
MOST_NAMES = 32  # the search ends after this many functions and variables, because parsing a large project takes long

parsed = functools.lru_cache(maxsize=64)(FileGlobals)


def changed_variable(module: str, function: str) -> str:
    """Return a module's variable that the function reads, and that the main file changes; '' if none is found."""
    _parsed_module.cache_clear()
    if (main := _file("__main__")) is None:
        return ""
    uses = main.program(with_import=module != "__main__")
    writes = (x for x in uses.writes if len(x) > 1 or module == "__main__")  # `X = 1` does not change X's origin
    written = _places("__main__", writes) | set(filter(_is_container, _places("__main__", uses.by_method)))
    if not (changes := [(name, x) for name, access in written if name != "__main__" for x in _changes(name, access)]):
        return ""
    reads, own = set[Place](), set[Place]()
    for name, definition, file in _reached(module, function):
        uses = file.used_by(definition)
        reads |= _places(name, uses.reads - {(definition,)})
        own |= {(x, access[:1]) for x, access in _places(name, uses.writes | uses.by_method)}
    found = ((a, x) for a, x in reads for b, y in changes if a == b and _overlap(x, y) and (a, x[:1]) not in own)
    return min((f"{name}.{access[0]}" for name, access in found), default="")


def code_for(module: str, function: str) -> bytes:
    """Return the lines of the user's modules that a worker can run for this function."""
    _parsed_module.cache_clear()
    return b"\n".join(file.code_for(definition, name == module) for name, definition, file in _reached(module, function))


def _reached(module: str, function: str) -> Iterator[tuple[str, str, FileGlobals]]:
    """Yield the function, and the names in other modules that it uses, directly or not. Each has its module and file."""
    pending, seen = deque([(module, function)]), set[tuple[str, str]]()
    while pending and len(seen) < MOST_NAMES:
        name, definition = found = pending.popleft()
        if found not in seen and (file := _file(name)) is not None:
            seen.add(found)
            yield name, definition, file
            uses = file.used_by(definition)
            places = _places(name, uses.reads | uses.methods)
            pending += sorted((x, str(access[0])) for x, access in places if x != name and not _is_class(x, access))


def _places(module: str, accesses: Iterable[Access]) -> set[Place]:
    return {place for access in accesses if (place := _place(module, access))}


def _place(module: str, access: Access) -> Place | None:
    """Follow the imports to the user's module that defines a variable. None: it is a whole module, or an installed one."""
    for _ in range(MOST_IMPORTS):
        if not access or (file := _file(module)) is None:
            return None
        if (imported := file.imports.get(access[0])) is None:
            return module, access
        try:
            origin = importlib.util.resolve_name(imported[0], _variables(module).get("__package__"))
        except ImportError:
            return None
        module, access = origin, (*imported[1:], *access[1:])
        while access and _variables(module).get(access[0], 0) is sys.modules.get(inner := f"{module}.{access[0]}", 1):
            module, access = inner, access[1:]
    return None


def _changes(module: str, access: Access) -> list[Access]:
    """Return the parts that a write has really changed. Only a literal can show that a write has had no effect."""
    file = _file(module)
    differing = file.differences(str(access[0]), _variables(module)) if file else []
    return [access] if differing is None else [x for x in differing if _overlap(x, access)]


def _overlap(one: Access, other: Access) -> bool:
    return one[: len(other)] == other[: len(one)]


def _is_container(place: Place) -> bool:
    return issubclass(type(_variables(place[0]).get(place[1][0])), dict | list | set)


def _is_class(module: str, access: Access) -> bool:
    return issubclass(type(_variables(module).get(access[0])), type)


def _variables(module: str) -> dict[Any, Any]:
    found = sys.modules.get(module)
    return object.__getattribute__(found, "__dict__") if issubclass(type(found), ModuleType) else {}  # loads no lazy module


def _file(module: str) -> FileGlobals | None:
    path = _variables(module).get("__file__")
    is_users = isinstance(path, str) and path.endswith(".py") and not modules.is_installed(path)
    return _parsed_module(module, path) if is_users else None


@functools.lru_cache(maxsize=256)
def _parsed_module(module: str, path: str) -> FileGlobals:
    """Each search clears this cache first, because the program may have executed a module again."""
    return parsed(sources.read(module, path))
