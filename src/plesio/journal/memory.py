"""A store in this process's memory, for tests and simulations."""

from __future__ import annotations

import time
from dataclasses import replace

from plesio.journal.leadership import Head, last_deleted


class MemoryStore:
    """A `plesio.journal.store.Store` whose contents are lost when the process ends."""

    shared = False

    def __init__(self) -> None:
        self._head = Head()
        self._journal: list[tuple[int, bytes]] = []
        self._snapshot: tuple[int, bytes] | None = None
        self._notes: dict[str, bytes] = {}

    @property
    def size_bytes(self) -> int:
        """The total size of the snapshot and all blobs."""
        return sum(len(blob) for _, blob in [*self._journal, *([self._snapshot] if self._snapshot else [])])

    async def open(self) -> None:
        """Do nothing: memory needs no connection."""

    async def now_s(self) -> float:
        return time.time()

    async def elect(self, holder: str, ttl_s: float, now_s: float | None = None) -> int:
        self._head = self._head.elected(holder, ttl_s, time.time() if now_s is None else now_s)
        return self._head.epoch

    async def head(self) -> Head:
        return self._head

    async def renew(self, epoch: int, ttl_s: float) -> None:
        self._head = self._head.renewed(epoch, ttl_s, time.time())

    async def append(self, epoch: int, expected_seq: int, blob: bytes) -> int:
        self._head.check_append(epoch, expected_seq)
        seq = expected_seq + 1
        self._journal.append((seq, bytes(blob)))
        self._head = replace(self._head, last_seq=seq)
        return seq

    async def read(self, from_seq: int, most: int = -1) -> list[tuple[int, bytes]]:
        first = self._journal[0][0] if self._journal else 0
        found = self._journal[max(0, from_seq + 1 - first) :]
        return found if most < 0 else found[:most]

    async def last_seq(self) -> int:
        return self._head.last_seq

    async def put_snapshot(self, epoch: int, seq: int, blob: bytes, history_from: int | None = None) -> None:
        self._head.check_snapshot(epoch, seq)
        self._snapshot = (seq, bytes(blob))
        self._journal = await self.read(from_seq=last_deleted(seq, history_from))
        self._head = replace(self._head, snapshot_seq=seq)

    async def get_snapshot(self) -> tuple[int, bytes] | None:
        return self._snapshot

    async def put_note(self, epoch: int, key: str, blob: bytes | None, *, waits: bool = True) -> None:
        self._head.check_leads(epoch)
        if blob is None:
            self._notes.pop(key, None)
        else:
            self._notes[key] = bytes(blob)

    async def get_note(self, key: str) -> bytes | None:
        return self._notes.get(key)

    async def note_keys(self, prefix: str) -> list[str]:
        return sorted(key for key in self._notes if key.startswith(prefix))

    async def standbys(self) -> list[str]:
        return []

    async def risk(self) -> str:
        return ""

    async def close(self) -> None:
        """Keep the contents, so that the store can be opened again."""
