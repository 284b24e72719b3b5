"""Finds out whether a standby's disk hangs, without waiting for that disk."""

from __future__ import annotations

import contextlib
import functools
import os
import tempfile
import threading
import time
from pathlib import Path

EVERY_S, HUNG_S = 2.0, 10.0  # the time between two probes, and how long a probe may take


class DiskProbe:
    """Writes to a folder in a thread from time to time. Owned by the caller of `hangs`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._thread: threading.Thread | None = None
        self._began_s = 0.0

    def hangs(self) -> bool:
        """Return whether a write has taken too long. Call this regularly, because it also starts the writes."""
        waited_s = time.monotonic() - self._began_s
        if self._thread is not None and self._thread.is_alive():
            return waited_s > HUNG_S
        if waited_s > EVERY_S:
            self._began_s, self._thread = time.monotonic(), threading.Thread(target=self._write, daemon=True)
            self._thread.start()
        return False

    def _write(self) -> None:
        with contextlib.suppress(OSError), tempfile.TemporaryFile(buffering=0, dir=self._folder) as file:
            file.write(b".")
            os.fsync(file.fileno())


probe_of = functools.cache(DiskProbe)  # one probe for each folder
