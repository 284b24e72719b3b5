"""The segments of a pool whose journal is in a database. The database keeps them, too, and the files are only a cache."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import mmap
import os
import time
from collections.abc import AsyncIterator, Collection, Iterator
from typing import Any

from plesio.errors import CannotSend, Fenced, NotStored, SegmentGone, StoreError
from plesio.journal.journal import Journal
from plesio.values.shared_memory import Shares, memory_file
from plesio.wire.resumable import PART_BYTES

PREFIX = "segment/"  # part N of a segment is the note segment/NAME/N
MAX_BYTES = 1 << 30  # the sender of a larger value would give up before the database has it


class StoredShares(Shares):
    """The leader's segments. Owned by its event loop, which runs `delete_dropped`.

    If the disk has no room for an upload, memory holds the upload until the database has it; at most MAX_BYTES in all.
    """

    def __init__(self, files: Shares, journal: Journal[Any, Any]) -> None:
        super().__init__(files.folder, files.limit_bytes)
        self._journal = journal
        self._keys: dict[str, list[str]] = {}  # segment -> its notes
        self._touched_s: dict[str, float] = {}
        self._in_memory: dict[str, memoryview] = {}
        self._dropped: asyncio.Queue[str] = asyncio.Queue()

    async def recover(self) -> None:
        """Find the segments of earlier leaders. Delete the cache, which a power cut may have damaged."""
        await asyncio.to_thread(super().sweep, ())
        for key in await self._journal.store.note_keys(PREFIX):
            self._record(key)

    @contextlib.contextmanager
    def create(self, size: int) -> Iterator[tuple[str, int]]:
        if size > MAX_BYTES:
            raise CannotSend(
                f"a value of {size >> 20} MiB is too large for the database, whose limit is {MAX_BYTES >> 20} MiB; "
                "write the value to shared storage, and pass its path"
            )
        with contextlib.ExitStack() as stack:
            try:
                segment = stack.enter_context(super().create(size))
            except CannotSend as no_room:
                if size + sum(map(len, self._in_memory.values())) > MAX_BYTES:
                    raise
                try:
                    segment = stack.enter_context(self._create_in_memory(size))
                except OSError:
                    raise no_room from None
            yield segment

    @contextlib.contextmanager
    def _create_in_memory(self, size: int) -> Iterator[tuple[str, int]]:
        name, descriptor = os.urandom(16).hex(), memory_file("plesio-upload")
        try:
            os.ftruncate(descriptor, size)
            self._in_memory[name] = memoryview(mmap.mmap(descriptor, size))
            self._keys[name], self._touched_s[name] = [], time.monotonic()  # a sweep frees it if `save` is never called
            yield name, descriptor
        except BaseException:
            self.drop([name])
            raise
        finally:
            os.close(descriptor)

    async def save(self, name: str, size: int) -> None:
        """Copy a complete upload to the store. Raises Fenced if this coordinator was displaced.

        Raises NotStored if the value does not fit on the database's disk. If the disk is completely full, the call waits.
        """
        view = self._in_memory.get(name) or self.open(name)[:size]
        try:
            for offset in range(0, size, PART_BYTES):
                if not self._dropped.empty():  # otherwise many uploads could add parts faster than the pool deletes them
                    old = self._dropped.get_nowait()  # if this fails, the next leader sweeps the part
                    await self._journal.store.put_note(self._journal.epoch, old, None, waits=not offset)
                self._record(key := f"{PREFIX}{name}/{offset // PART_BYTES}")
                await self._put_part(key, bytes(view[offset : offset + PART_BYTES]), is_first=not offset)
        except Fenced:
            raise
        except StoreError as error:
            self.drop([name])
            advice = "give the database more room, or write the value to shared storage, and pass its path"
            raise NotStored(f"a value of {size >> 20} MiB was not stored: {error}; {advice}") from error
        finally:
            self._in_memory.pop(name, None)

    async def _put_part(self, key: str, part: bytes, *, is_first: bool) -> None:
        """Store a part. Never wait for room with a large write, because the journal's small writes would wait behind it."""
        put = functools.partial(self._journal.store.put_note, self._journal.epoch, key)
        try:
            await put(part, waits=False)
        except StoreError:
            if not is_first:
                raise
            await put(b"")  # if this waits, the whole pool waits for room
            await put(part, waits=False)

    async def parts(self, name: str, offset: int, size: int) -> AsyncIterator[memoryview]:
        """Yield a range of a segment from the store. Raises SegmentGone if the segment lacks a part of the range."""
        end = offset + size
        while offset < end:
            number, start = divmod(offset, PART_BYTES)
            known = name in self._keys
            blob = await self._journal.store.get_note(f"{PREFIX}{name}/{number}") if known else None
            if not (part := memoryview(blob or b"")[start : start + end - offset]):
                if self._journal.lease is not None:
                    await self._journal.lease.confirm()  # only the leader knows all segments
                raise SegmentGone(f"segment {name[:40]} is gone from the database; compute the value again")
            offset += len(part)
            yield part

    async def delete_dropped(self) -> None:
        """Delete the notes of dropped segments, until cancelled."""
        while True:
            await self._journal.store.put_note(self._journal.epoch, await self._dropped.get(), None)

    def touch(self, name: str) -> None:
        super().touch(name)
        if name in self._keys:
            self._touched_s[name] = time.monotonic()

    def drop(self, names: Collection[str]) -> None:
        for name in names:
            self._in_memory.pop(name, None)
            with contextlib.suppress(KeyError):
                del self._touched_s[name]
                for key in self._keys.pop(name):
                    self._dropped.put_nowait(key)
        super().drop(names)

    def sweep(self, keep: Collection[str], age_s: float = 0.0) -> int:
        old_s = time.monotonic() - age_s
        self.drop([name for name, at_s in self._touched_s.items() if at_s <= old_s and name not in keep])
        return super().sweep(keep, age_s)

    def _record(self, key: str) -> None:
        name = key.split("/")[1]
        self._keys.setdefault(name, []).append(key)
        self._touched_s[name] = time.monotonic()
