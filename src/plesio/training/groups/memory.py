"""Saves memory in the processes of a group: state files stay on the disk, and are sent in chunks.

With Adam, a state file is three times as large as the parameters in it, because Adam keeps two values for each.
"""

from __future__ import annotations

import ctypes
import os
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from plesio.errors import StoreError
from plesio.processes import logs
from plesio.training.groups import messages as m
from plesio.training.learner.codec_thread import FAST_BYTES_PER_S
from plesio.training.tensors.compression import compress, decompress
from plesio.training.tensors.tensor_files import map_file
from plesio.wire.calls import Buffer

NO_ROOM = "cannot write a temporary copy of the model's state"
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # settings of glibc's mallopt


def return_freed_memory() -> None:
    """Let glibc return each freed tensor of 8 MB or more to the system. By default, each thread keeps those below 32 MB."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and "MALLOC_MMAP_THRESHOLD_" not in os.environ:
        mallopt(M_MMAP_THRESHOLD, m.CHUNK_BYTES)
        mallopt(M_TRIM_THRESHOLD, 4 * m.CHUNK_BYTES)


class SpooledState:
    """A file without a name, beside this process's log. The system deletes it with this object, or with the process.

    `width`: see `compress`. Raises StoreError if the disk is full.
    """

    def __init__(self, parts: Iterable[Buffer] = (), width: int = 4) -> None:
        self.size_bytes, self.width, self._descriptor = 0, width, -1
        for part in parts:
            self.append(part)

    def __len__(self) -> int:
        return self.size_bytes

    def __del__(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)

    def append(self, part: Buffer) -> None:
        folder = Path(os.environ[logs.LOG_VARIABLE]).parent if logs.LOG_VARIABLE in os.environ else tempfile.gettempdir()
        try:
            if self._descriptor < 0:
                with tempfile.TemporaryFile(dir=folder) as file:
                    self._descriptor = os.dup(file.fileno())
            with open(self._descriptor, "ab", closefd=False) as file:
                self.size_bytes += file.write(part)
        except OSError as error:
            raise StoreError(f"{NO_ROOM} into {folder}: {error.strerror}; free some space there") from error

    def add_chunk(self, chunk: Buffer) -> None:
        """Append a result of `chunk`. Raises CodecError if it is damaged."""
        self.append(decompress(chunk, m.CHUNK_BYTES))

    def chunk(self, offset: int, compressed: bool = False) -> bytes:
        """Return the chunk that begins at `offset`; b'' at the file's end."""
        data = os.pread(self._descriptor, m.CHUNK_BYTES, offset) if offset < self.size_bytes else b""
        return compress(data, self.width) if data and compressed else data

    def view(self) -> memoryview:
        """Return the whole file. A TensorFile of this view keeps none of it in memory."""
        return map_file(self._descriptor) if self.size_bytes else memoryview(b"")


class LinkSpeed:
    """Decides for each chunk of one transfer whether to compress it. On a fast link, that would take longer than sending."""

    def __init__(self) -> None:
        self._last_s = 0.0

    def is_slow(self) -> bool:
        """Return whether the chunk since the last call was slow. The first call returns True."""
        last_s, self._last_s = self._last_s, time.monotonic()
        return not last_s or (self._last_s - last_s) * FAST_BYTES_PER_S > m.CHUNK_BYTES
