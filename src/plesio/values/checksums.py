"""The checksum of a segment. The writer puts it into the value's head, and readers verify it."""

from __future__ import annotations

import mmap
from collections import deque
from collections.abc import Sequence

from xxhash import xxh3_64

from plesio.errors import ValueRefused
from plesio.values.shared_memory import FileMapping

CHUNK_BYTES = 32 << 20  # the check adds at most this much of a mapped file to the process's memory
DAMAGED = (
    "segment {} does not match its checksum, so a disk or a link has damaged this large value, or a thread has changed it "
    "while it was sent. Send the value again; if a thread writes to it, send a copy"
)

# The mapped segments that this process has checked. Many tasks may each read a small part of one segment.
_checked: deque[str] = deque(maxlen=64)


def of(buffers: Sequence[bytes | memoryview], *, fresh: bool = False) -> int:
    """Return the checksum of these buffers. `fresh`: nothing has written to them, so a file's pages can be unmapped."""
    digest, mapped_bytes = xxh3_64(), 0
    for view in (memoryview(buffer) for buffer in buffers):
        for at in range(0, len(view), CHUNK_BYTES):
            digest.update(chunk := view[at : at + CHUNK_BYTES])
            if fresh and isinstance(view.obj, FileMapping) and (mapped_bytes := mapped_bytes + len(chunk)) >= CHUNK_BYTES:
                view.obj.madvise(mmap.MADV_DONTNEED)
                mapped_bytes = 0
    return digest.intdigest()


def check(segment: str, buffers: Sequence[bytes | memoryview], checksum: int) -> None:
    """Raise ValueRefused if the buffers that were just read from a segment have another checksum."""
    is_mapped = any(isinstance(memoryview(buffer).obj, FileMapping) for buffer in buffers)
    if is_mapped and segment in _checked.copy():  # another thread may append to it
        return
    if of(buffers, fresh=True) != checksum:
        raise ValueRefused(DAMAGED.format(segment[:40]))
    if is_mapped:
        _checked.append(segment)
