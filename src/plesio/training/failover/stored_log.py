"""Keeps a growing file of lines, such as events.jsonl, in two notes of the store: a large base and a short tail."""

from __future__ import annotations

import asyncio
import os
import zlib
from hashlib import sha256
from pathlib import Path

from plesio import permissions
from plesio.journal.store import Store
from plesio.training.reports.files import append, replace

TAIL_BYTES = 256 << 10  # a longer tail becomes a part of a new base


class StoredLog:
    """The store's copy of a file that is appended to, and replaced when it is thinned. Owned by the coordinator."""

    def __init__(self, store: Store, path: Path) -> None:
        self._store = store
        self._path = path
        self._base_key, self._tail_key = f"history/{path.name}", f"history/{path.name}.tail"
        self._digest = b""  # of the base; a tail begins with it, so that it is never added to another base
        self._inode = -1
        self._base_bytes = self._saved_bytes = 0
        self._saving = asyncio.Lock()

    async def save(self, epoch: int) -> None:
        """Copy all complete lines to the store. Raises Fenced."""
        async with self._saving:
            if not permissions.exists(self._path):
                return
            with self._path.open("rb") as file:
                found = os.fstat(file.fileno())
                grown = found.st_ino == self._inode and self._saved_bytes <= found.st_size <= self._base_bytes + TAIL_BYTES
                if grown and found.st_size == self._saved_bytes:
                    return
                file.seek(self._base_bytes if grown else 0)
                lines = b"".join(file.read().rpartition(b"\n")[:2])
            packed = await asyncio.to_thread(zlib.compress, lines, 1)
            if grown:
                await self._store.put_note(epoch, self._tail_key, self._digest + packed)
            else:
                await self._store.put_note(epoch, self._base_key, packed)
                self._inode, self._base_bytes, self._digest = found.st_ino, len(lines), sha256(packed).digest()
            self._saved_bytes = self._base_bytes + len(lines) * grown

    async def read(self) -> bytes:
        """Return all lines that the store has."""
        base = await self._store.get_note(self._base_key)
        if base is None:
            return b""
        tail, digest = await self._store.get_note(self._tail_key) or b"", sha256(base).digest()
        return zlib.decompress(base) + (zlib.decompress(tail[len(digest) :]) if tail.startswith(digest) else b"")

    async def restore(self) -> None:
        """Give the file all lines that the store has. Raises OSError."""
        if not (stored := await self.read()):
            return
        local = self._path.read_bytes() if permissions.exists(self._path) else b""
        if stored.startswith(local):
            append(self._path, stored[len(local) :])  # `plesio top` would read a replaced file from its start again
        elif not local.startswith(stored):
            replace(self._path, stored)
