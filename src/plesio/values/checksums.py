"""The checksum of a segment. The writer puts it into the value's head, and readers verify it."""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Sequence

from xxhash import xxh3_64

from plesio.errors import SegmentDamaged
from plesio.values.layout import SegmentPart

CHUNK_BYTES = 32 << 20  # the check adds at most this much of a mapped file to the process's memory
DAMAGED = (
    "segment {0} does not match its checksum, so a disk or a link has damaged this large value, or a thread has changed it "
    "while it was sent. Send or compute the value again, with a new `key` if it has one. If a thread writes to it, "
    "send a copy. If the pool has --store, first delete the leader's file `segments/{0}`; it then uses the database's copy"
)


class FileMapping(mmap.mmap):
    """The private mapping of a segment's file. Until a page is written, the system can read it from the file again."""


def of(buffers: Sequence[bytes | memoryview], *, fresh: bool = False) -> int:
    """Return the checksum of these buffers. `fresh`: nothing has written to them, so a file's pages can be unmapped."""
    digest, mapped_bytes = xxh3_64(), 0
    for view in (memoryview(buffer) for buffer in buffers):
        for at in range(0, len(view), CHUNK_BYTES):
            digest.update(chunk := view[at : at + CHUNK_BYTES])
            if fresh and isinstance(view.obj, FileMapping) and (mapped_bytes := mapped_bytes + len(chunk)) >= CHUNK_BYTES:
                mapped_bytes = 0
                with contextlib.suppress(OSError):  # the program may have locked its memory
                    view.obj.madvise(mmap.MADV_DONTNEED)
    return digest.intdigest()


def check(segment: str, parts: Sequence[SegmentPart], found: Sequence[bytes | memoryview], checksum: int | None) -> None:
    """Raise SegmentDamaged if the parts that were just read have another checksum. `decode` refuses incomplete parts."""
    is_complete = [part.length for part in parts] == [len(buffer) for buffer in found]
    if checksum is not None and is_complete and of(found, fresh=True) != checksum:
        raise SegmentDamaged(DAMAGED.format(segment[:40]))
