"""Notices changes of files that the user's modules have loaded and kept, such as a configuration or weights.

A worker only warns of that. A new import would give the new values to older programs, too, and many modules cannot be
imported twice. Python reports only its own `open`, so a file that only compiled code opens is missed.
The audit hook has a cost: Python also calls it for each `id()`, so `copy.deepcopy` takes about a quarter longer.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import os
import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec
from types import CodeType, FrameType
from typing import Any

from plesio.pool.worker import modules

MOST_FILES = 1000  # for each module
COMPARED_BYTES = 1 << 20  # a file up to this size has not changed if it was written again with the same content
CHANGED = (
    "warning: {} has changed since a worker read it for {}. That worker may still use the file's old content. If your "
    "tasks need the new content, restart the workers, or read the file in each task"
)
Cache = type(functools.cache(len))

# the module that keeps the content -> the file's path -> the file's stamp, and its digest, which is '' for a large file
_read: dict[str, dict[str, tuple[tuple[int, int], str]]] = {}
modules.on_unload.append(_read.clear)


@functools.cache
def record() -> None:
    """From now on, record the files that the user's modules read and keep. Idempotent."""
    sys.addaudithook(_on_event)


def changed() -> dict[str, str]:
    """Return module -> path for the recorded files that have changed. A deleted file does not count."""
    return {
        module: path
        for module, files in tuple(_read.items())
        for path, (stamp, digest) in tuple(files.items())
        if modules.stamp_of(path) != stamp and os.path.exists(path) and (not digest or _digest(path) != digest)
    }


def warning_for(names: Iterable[str], paths: dict[str, str]) -> str:
    """Return a warning if these modules, or their imports, keep an old file. `paths`: a result of `changed`."""
    files = modules.with_imports(names).items() if paths else ()
    return next((CHANGED.format(paths[x], file.path) for x, file in files if paths.get(x) in _read.get(x, ())), "")


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    if event == "os.rename":
        _note(args[1], writes=True)
    elif event == "open" and not isinstance(args[0], int):
        _note(args[0], writes=bool(args[2] & (os.O_WRONLY | os.O_RDWR)))


def _note(name: Any, writes: bool) -> None:
    module, keeps = _reader(sys._getframe(1).f_back)
    if not module:
        return
    with contextlib.suppress(OSError, ValueError):  # the module's own call reports the error
        path, files = os.path.abspath(os.fsdecode(name)), _read.setdefault(module, {})
        if writes or not keeps:  # if this worker writes the file, the others do so too, and it changes all the time
            files.pop(path, None)
        elif len(files) < MOST_FILES and _is_data(path):
            files[path] = modules.stamp_of(path), _digest(path)


def _is_data(path: str) -> bool:
    is_system = path.startswith(("/proc/", "/sys/")) or modules.is_installed(path)
    return not is_system and (os.path.isfile(path) or not os.path.exists(path))


def _reader(frame: FrameType | None) -> tuple[str, bool]:
    """Return the user's module that stores the opened file's content, or ''; and whether it reads the file only once."""
    renewing = ""
    while frame is not None and frame.f_globals is not globals():  # `_digest` opens files, too
        code, values = frame.f_code, frame.f_globals
        if type(spec := values.get("__spec__")) is ModuleSpec and type(spec.loader) is modules.RecordingLoader:
            stored = _stored_globals(code)
            sets_first = any(values.get(name) is None for name in stored)  # as in `if MODEL is None:`
            if code.co_name == "<module>" or sets_first or type(values.get(code.co_qualname)) is Cache:
                return spec.name, True
            renewing = spec.name if stored else renewing
        elif code.co_filename.startswith("<frozen importlib"):  # Python reads code, or imports an installed package
            break
        frame = frame.f_back
    return renewing, False


@functools.lru_cache(maxsize=1024)
def _stored_globals(code: CodeType) -> list[str]:
    return [x.argval for x in dis.get_instructions(code) if x.opname == "STORE_GLOBAL"]


def _digest(path: str) -> str:
    return modules.file_digest(path) if os.path.isfile(path) and modules.stamp_of(path)[1] <= COMPARED_BYTES else ""
