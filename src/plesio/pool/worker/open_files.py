"""Keeps what tasks print and write. A slot serves many programs, and ends without the interpreter's clean-up."""

from __future__ import annotations

import contextlib
import gc
import io
import os
import stat
import sys

from plesio.processes import logs

_owners: dict[int, object] = {}  # by id: the tasks' own streams for stdout or stderr, which would close these if freed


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


def flush_all(close: bool = False) -> None:
    """Flush all regular files that are open for writing. `close`: also close them, which completes a compressed file."""
    objects = gc.get_objects()
    kinds = set(map(type, objects))
    for layer in io.TextIOBase, io.BufferedIOBase:
        wanted = {kind for kind in kinds if issubclass(kind, layer)}
        found = [x for x in objects if type(x) in wanted]
        for file in sorted(found, key=lambda x: type(x).__module__ == "_io"):  # gzip's file before the one that it writes to
            with contextlib.suppress(Exception):  # it may be closed, or have no descriptor
                if file.writable() and stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                    file.close() if close and file.fileno() > 2 else file.flush()
