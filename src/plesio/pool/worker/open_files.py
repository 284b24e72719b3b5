"""Flushes what tasks print and write. A slot runs the tasks of many programs, and ends with `os._exit`."""

from __future__ import annotations

import contextlib
import gc
import io
import os
import signal
import stat
import sys
import weakref
from typing import Any

from plesio.processes import logs

END_SIGNAL = getattr(signal, "SIGRTMIN", 34) + 4  # makes a slot call `flush_and_exit`; macOS lacks that name

_owners: dict[int, object] = {}  # by id: tasks' streams for descriptor 1 or 2; freeing one would close that descriptor
_shared: weakref.WeakSet[object] = weakref.WeakSet()  # the files of `plesio worker --import`, which all slots inherit


def mend_output() -> None:
    """After a task, flush a stream that has replaced stdout or stderr. Replace a closed one, because later tasks print."""
    if sys.stdout is sys.__stdout__ and sys.stderr is sys.__stderr__:
        return
    for name in "stdout", "stderr":
        with contextlib.suppress(Exception):  # the stream can be any object
            try:
                (stream := getattr(sys, name)).flush()
            except ValueError:
                logs.renew_stream(name)
                continue
            if (raw := getattr(stream.buffer, "raw", stream.buffer)).closefd and raw.fileno() in (1, 2):
                _owners[id(stream)] = stream


def before_forks() -> None:
    """Flush the open files, because each slot would write their buffers again. No slot closes these files."""
    _shared.update(_flush_all())


def close_all() -> None:
    """At a slot's end, flush all files. Close the slot's own ones, because that completes a compressed file."""
    signal.signal(END_SIGNAL, signal.SIG_IGN)
    for file in _flush_all():
        with contextlib.suppress(Exception):
            if file not in _shared and file.fileno() > 2:
                file.close()


def flush_and_exit(*_: object) -> None:
    """End the slot in the middle of its tasks. Close no file, because a half-written compressed one would look complete."""
    try:
        _flush_all()
    finally:
        os._exit(1)


def _flush_all() -> list[Any]:
    """Flush all regular files that are open for writing. Return them; a wrapper comes before the file that it writes to."""
    objects, flushed = gc.get_objects(), []
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, (io.TextIOBase, io.BufferedIOBase))}
    for file in sorted((x for x in objects if type(x) in kinds), key=_layer):
        with contextlib.suppress(Exception):  # it may be closed, or have no descriptor
            if file.writable() and stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                file.flush()
                flushed.append(file)
    return flushed


def _layer(file: Any) -> int:
    """Return 0 for text, 1 for a buffer of a compressed file, 2 for a compressed file, and 3 for a plain file."""
    if isinstance(file, io.TextIOBase):
        return 0
    if not isinstance(file, io.BufferedWriter | io.BufferedRandom):
        return 2
    return 3 if isinstance(file.raw, io.FileIO) else 1
