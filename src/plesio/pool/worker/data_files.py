"""The files that the user's modules have read while this worker imported them, such as a configuration or weights.

A new program reads these files anew when it imports the modules. So if one has changed, the worker does the same.
Python reports only its own `open`, so a file that only compiled code opens is missed. The state belongs to the process.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from types import FrameType
from typing import Any

from plesio.pool.worker import modules

MOST_FILES = 1000
COMPARED_BYTES = 1 << 20  # a file up to this size has not changed if it was written again with the same content
SYSTEM = ("/proc/", "/sys/", "/dev/")

_read: dict[str, tuple[tuple[int, int], str]] = {}  # path -> its stamp and its digest, which is '' for a large file
_written: set[str] = set()  # the files that an import writes; otherwise each import would cause the next one
modules.on_unload += (_read.clear, _written.clear)


@functools.cache
def record() -> None:
    """From now on, record the files that the top level of a user's module reads. Idempotent."""
    sys.addaudithook(_on_event)


def unload_if_changed() -> None:
    """Unload the user's modules if one of the recorded files has changed, and say so in the worker's log."""
    for path, (stamp, digest) in tuple(_read.items()):
        if path not in _written and modules.stamp_of(path) != stamp and (not digest or _digest(path) != digest):
            with contextlib.suppress(OSError):  # the disk of the log may be full
                print(f"plesio: {path} has changed, so this worker imports your modules again", file=sys.stderr)
            return modules.unload()


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    if event == "os.rename":
        _note(args[1], writes=True)
    elif event == "open" and not isinstance(args[0], int):
        _note(args[0], writes=bool(args[2] & (os.O_WRONLY | os.O_RDWR)))


def _note(name: Any, writes: bool) -> None:
    if len(_read) + len(_written) >= MOST_FILES or not _is_importing():
        return
    with contextlib.suppress(OSError, ValueError):  # the module's own call reports the error
        path = os.path.abspath(os.fsdecode(name))
        if path.startswith(SYSTEM) or path.endswith((".py", ".pyc")) or modules.is_installed(path):
            return
        if writes:
            _written.add(path)
        elif path not in _read and (os.path.isfile(path) or not os.path.exists(path)):
            _read[path] = (stamp := modules.stamp_of(path)), ""  # first, because `_digest` opens the file, too
            _read[path] = stamp, _digest(path)


def _is_importing() -> bool:
    """Is the innermost import of this thread that of a user's module?"""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") in modules.loaded_names()


def _digest(path: str) -> str:
    return modules.file_digest(path) if os.path.isfile(path) and modules.stamp_of(path)[1] <= COMPARED_BYTES else ""
