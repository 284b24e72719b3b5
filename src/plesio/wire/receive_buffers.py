"""Memory for received payloads. It uses RAM only for bytes that have arrived, even if a peer announces a large payload."""

from __future__ import annotations

import mmap

MAPPED_BYTES = 1 << 20
KEPT = 2  # how many unused blocks a BufferPool keeps


def allocate(size_bytes: int) -> memoryview:
    """Return new writable memory. If it has at least MAPPED_BYTES, it takes no RAM until it is written."""
    return memoryview(_mapped(size_bytes) if size_bytes >= MAPPED_BYTES else bytearray(size_bytes))


def _mapped(size_bytes: int) -> mmap.mmap:
    """Map private memory, because the first access to shared memory is far slower. Use huge pages if the system has them."""
    block = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        block.madvise(mmap.MADV_HUGEPAGE)
    return block


class BufferPool:
    """Reuses large blocks of memory once no view of them is left.

    Reuse saves time, because the first access to a new page takes as long as receiving its content. Only one thread may
    call `get`, but any thread may use the memory. `get` frees unused blocks unless they have the requested size.
    """

    def __init__(self) -> None:
        self._blocks: list[mmap.mmap] = []

    def get(self, size_bytes: int) -> memoryview:
        """Return writable memory with arbitrary content. The pool reuses it when no view of any part of it is left."""
        if size_bytes < MAPPED_BYTES:
            return allocate(size_bytes)
        used, unused = [], []
        for block in self._blocks:
            if not _unused(block):
                used.append(block)
            elif len(block) == size_bytes:
                unused.append(block)
        block = unused.pop() if unused else _mapped(size_bytes)
        self._blocks = [*unused[:KEPT], *used, block]
        return memoryview(block)

    def clear(self) -> None:
        """Reuse none of the present blocks. Each is freed as soon as no view of it is left."""
        self._blocks = []


def _unused(block: mmap.mmap) -> bool:
    """Has the block no views? Python refuses to resize a mapping that has views, even to the same size."""
    try:
        block.resize(len(block))
    except (BufferError, SystemError, OSError):
        return False
    return True
