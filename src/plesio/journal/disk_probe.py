"""Finds out whether a disk hangs or refuses all writes. A DiskProbe does that without waiting for the disk."""

from __future__ import annotations

import errno
import functools
import os
import tempfile
import threading
import time
from pathlib import Path

EVERY_S, HUNG_S = 2.0, 10.0  # the time between two probes, and how long a probe may take
CHECK = "check its disk"


def is_read_only(folder: Path) -> bool:
    """Return whether a folder's disk is read-only. After an error, ext4 refuses writes, but its flags may not show that."""
    try:
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        return error.errno == errno.EROFS
    return False


class DiskProbe:
    """Writes to a folder in a thread from time to time. Owned by the caller of `problem`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._thread: threading.Thread | None = None
        self._began_s = 0.0
        self._failure = ""  # of the latest write

    def problem(self) -> str:
        """Return a message if writes hang or fail, but not for a full disk. Call this regularly: it starts the writes."""
        waited_s = time.monotonic() - self._began_s
        if self._thread is not None and self._thread.is_alive():
            return f"a write to {self._folder} hangs; {CHECK}" if waited_s > HUNG_S else self._failure
        if waited_s > EVERY_S:
            self._began_s, self._thread = time.monotonic(), threading.Thread(target=self._write, daemon=True)
            self._thread.start()
        return self._failure

    def _write(self) -> None:
        failure = ""
        try:
            with tempfile.TemporaryFile(buffering=0, dir=self._folder) as file:
                file.write(b".")
                os.fsync(file.fileno())
        except OSError as error:
            if error.errno in (errno.EROFS, errno.EIO):
                failure = f"a write to {self._folder} fails ({error.strerror}); {CHECK}"
        self._failure = failure


probe_of = functools.cache(DiskProbe)  # one probe for each folder
