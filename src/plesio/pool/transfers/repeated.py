"""Keeps the large values that several tasks of a slot read, so that the slot does not download them for each task."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
import threading
from collections import deque
from collections.abc import Sequence
from typing import IO

from plesio.signal_safe import guarded
from plesio.values.layout import SegmentPart, SegmentStore
from plesio.values.shared_memory import read_parts, write_at

KEPT = 4  # how many values a slot keeps
REMEMBERED = 64  # how many of its last downloads a slot recognizes when they come again
DISK_SHARE = 0.1  # a value may take at most this share of the free space in the temporary folder

ValueKey = tuple[str, tuple[SegmentPart, ...]]  # a segment never changes, and its name is never used again


class RepeatedValues:
    """A SegmentStore that keeps a value from its second download on. Threads may share it.

    The values are temporary files without a name. So the system can free their memory, and deletes them with the process.
    """

    def __init__(self, remote: SegmentStore) -> None:
        self._remote = remote
        self._lock = guarded(threading.Lock())  # guards the next two
        self._downloaded: deque[str] = deque(maxlen=REMEMBERED)
        self._files: dict[ValueKey, IO[bytes]] = {}  # the least recently used one is first

    def put(self, buffers: Sequence[memoryview]) -> str:
        return self._remote.put(buffers)

    def read(self, name: str, parts: Sequence[SegmentPart], checksum: int | None = None) -> list[bytes | memoryview]:
        """Return parts of a segment. A caller that changes them changes only its own copy."""
        key = name, tuple(parts)
        with self._lock, contextlib.suppress(KeyError, OSError, ValueError):
            file = self._files[key] = self._files.pop(key)
            return read_parts(file.fileno(), parts)
        found = self._remote.read(name, parts, checksum)
        with self._lock, contextlib.suppress(OSError):  # without a file, the next task downloads the value again
            if name not in self._downloaded:
                self._downloaded.append(name)
            elif key not in self._files:
                self._keep(key, found)
        return found

    def _keep(self, key: ValueKey, buffers: list[bytes | memoryview]) -> None:
        if sum(map(len, buffers)) > DISK_SHARE * shutil.disk_usage(tempfile.gettempdir()).free:
            return
        with contextlib.ExitStack() as on_error:
            file = on_error.enter_context(tempfile.TemporaryFile())
            for part, buffer in zip(key[1], buffers, strict=True):
                write_at(file.fileno(), memoryview(buffer), part.offset)
            on_error.pop_all()
        self._files[key] = file
        if len(self._files) > KEPT:
            self._files.pop(next(iter(self._files))).close()
