"""Write files so that a reader never sees half a line or half a file."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from plesio.permissions import mode_of


def append(path: Path, data: bytes) -> int:
    """Append all of the data or nothing, and return the size of the file. Raises OSError, e.g. if the disk is full."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, mode_of(path) & 0o644)
    try:
        before = os.fstat(file).st_size
        try:
            written = os.write(file, data)
            while written < len(data):  # on a full disk, `os.write` first writes only a part, then raises OSError
                written += os.write(file, data[written:])
        except OSError:
            with contextlib.suppress(OSError):
                os.ftruncate(file, before)
            raise
        return before + len(data)
    finally:
        os.close(file)


def replace(path: Path, content: bytes) -> None:
    """Replace a file atomically, and sync it to disk. If this fails, keep the old file and raise OSError."""
    temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")  # `plesio report` may run beside the run itself
    try:
        temporary.unlink(missing_ok=True)
        # "x": never write through a link that another user has planted
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode_of(path))) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise
