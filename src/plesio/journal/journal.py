"""A coordinator's journal: each commit stores its facts as one blob. Snapshots of the state replace old blobs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import msgspec

from plesio import sealed
from plesio.errors import StoreError, UserError
from plesio.journal.fold import Fold
from plesio.journal.leadership import Head
from plesio.journal.lease import Candidate, LeaderLease, wait_for_store, wait_to_lead
from plesio.journal.store import Store

UNREADABLE = (
    "the journal was written by another version of plesio or by another program; "
    "finish its work with the version that wrote it, or start in a new folder"
)
DAMAGED = "{} of the journal does not match its checksum; check the disk, and restore the journal from a backup"
MAX_SNAPSHOT_BYTES = 900 << 20  # SQLite and PostgreSQL accept no blob of a gigabyte; a larger state keeps its batches
PAGE = 1000  # how many batches a standby reads at a time
BUSY_BYTES_PER_S = 10e6  # the leader extends its lease according to this rate before it works on its whole state

type Batch[Fact] = tuple[int, float, list[Fact]]  # facts committed together: (number of their blob, unix time, facts)

_pack = msgspec.msgpack.Encoder().encode


def _encode(value: object) -> bytes:
    return sealed.header(data := _pack(value)) + data


def _checked(blob: bytes, what: str) -> memoryview:
    if (data := sealed.content(blob)) is None:
        raise UserError(DAMAGED.format(what))
    return data


@dataclass(frozen=True)
class Compaction:
    """Says when the journal writes a snapshot of the state, which replaces old batches of facts.

    `batches`: write a snapshot after this many batches. 0: the size decides. Then a snapshot is written when the batches
    since the last snapshot have more than `size_bytes` in total, and more than twice the size of that snapshot.
    """

    batches: int = 0
    size_bytes: int = 64 << 20
    history: int = 0  # batches that a snapshot replaces are deleted after this many further snapshots


class Journal[Fact, State]:
    """Reads a store, and writes to it after `open` has made this process the leader. `seq` is the newest batch's number."""

    def __init__(self, store: Store, fold: Fold[Fact, State], compaction: Compaction | None = None) -> None:
        self.store = store
        self.epoch = 0
        self.seq = 0
        self.lease: LeaderLease | None = None  # only the leader of a shared store has one
        self._fold = fold
        self._compaction = compaction or Compaction()
        self._snapshots = [0]  # for each of the newest snapshots: the number of the last batch that it contains
        self._grown_bytes = self._snapshot_bytes = 0

    async def open(self, leader: str, unix_s: float) -> tuple[State, list[Batch[Fact]]]:
        """Open the store, make this process its leader, and return the result of `load`."""
        await self.store.open()
        self.epoch = await self.store.elect(leader, 0.0, unix_s)
        return await self.load()

    async def take_over(self, candidate: Candidate) -> State:
        """Open a shared store, and fold its facts until this process is the leader. The caller then runs `keep_lease`."""
        state, folded_leader = self._fold.empty(), (-1, "")

        async def follow(head: Head) -> None:
            nonlocal state, folded_leader
            # After a database has lost its newest blobs, a new leader writes other blobs with the same numbers.
            if (head.epoch, head.holder) != folded_leader or head.last_seq < self.seq:
                state, folded_leader = await self._load_snapshot(), (head.epoch, head.holder)
            while self.seq < head.last_seq:
                if not await self._fold_next(state, PAGE):
                    state, _ = await self.load()
                    break
            if head.snapshot_seq > self._snapshots[-1]:
                self._snapshot_bytes = max(self._snapshot_bytes, self._grown_bytes)  # an estimate
                self._snapshots, self._grown_bytes = [head.snapshot_seq], 0

        await wait_for_store(self.store, candidate.say)
        self.epoch = await wait_to_lead(self.store, candidate, follow)
        self.lease = LeaderLease(self.store, self.epoch)
        await self._extend_lease()
        folded_leader = (folded_leader[0] + 1, candidate.name)  # this process has written nothing yet
        await follow(await self.store.head())
        return state

    async def keep_lease(self) -> None:
        """Stay the leader until cancelled. Raises Fenced when a standby has taken over."""
        await (asyncio.Event().wait() if self.lease is None else self.lease.keep())

    async def close(self) -> None:
        """Release the lease, if there is one, and close the store."""
        if self.lease is not None:
            await self.lease.release()
        await self.store.close()

    async def load(self) -> tuple[State, list[Batch[Fact]]]:
        """Return the current state and the batches after the last snapshot. Raises UserError if they cannot be decoded."""
        before = -1
        while True:  # the leader may write a newer snapshot meanwhile
            last_seq = await self.store.last_seq()
            state = await self._load_snapshot()
            batches = await self._fold_next(state)
            if self.seq >= last_seq:
                return state, batches
            if before == (before := self.seq):
                raise StoreError(f"the journal lacks batch {self.seq + 1}; restore it from a copy")

    async def since(self, seq: int, most: int = -1) -> list[Batch[Fact]]:
        """Return the batches with numbers above `seq` that the store still has. `most`: at most this many; -1: all."""
        return self._decode(await self.store.read(seq, most))

    async def _load_snapshot(self) -> State:
        snapshot = await self.store.get_snapshot()
        self.seq, blob = snapshot or (0, b"")
        self._snapshots, self._snapshot_bytes, self._grown_bytes = [self.seq], len(blob), 0
        data = _checked(blob, "the snapshot")
        try:
            return self._fold.thaw(self._fold.decode_state(data)) if snapshot else self._fold.empty()
        except (msgspec.MsgspecError, ValueError, TypeError, LookupError) as error:
            raise UserError(UNREADABLE) from error

    async def _fold_next(self, state: State, most: int = -1) -> list[Batch[Fact]]:
        """Apply the batches after `seq`, and return them. Returns [] if a snapshot has replaced the first one."""
        blobs = await self.store.read(self.seq, most)
        if not blobs or blobs[0][0] != self.seq + 1:
            return []
        batches = self._decode(blobs)
        for _, _, facts in batches:
            for fact in facts:
                self._fold.apply(state, fact)
        self.seq = blobs[-1][0]
        self._grown_bytes += sum(len(blob) for _, blob in blobs)
        return batches

    def _decode(self, blobs: list[tuple[int, bytes]]) -> list[Batch[Fact]]:
        try:
            return [(number, *self._fold.decode_facts(_checked(blob, f"batch {number}"))) for number, blob in blobs]
        except msgspec.MsgspecError as error:
            raise UserError(UNREADABLE) from error

    async def _extend_lease(self) -> None:
        if self.lease is not None:
            await self.lease.renew((self._snapshot_bytes + self._grown_bytes) / BUSY_BYTES_PER_S)

    async def commit(self, unix_s: float, facts: Sequence[Fact]) -> None:
        """Write the facts as one batch. If this raises, the process must end: its state has facts that the journal lacks."""
        blob = _encode((unix_s, facts))
        self._grown_bytes += len(blob)
        self.seq = await self.store.append(self.epoch, self.seq, blob)

    async def compact(self, state: State, before: Callable[[], Awaitable[None]] | None = None) -> None:
        """If a snapshot is due: await the callback `before`, save `state`, and delete old batches of facts.

        `state` must include all appended facts. A state above MAX_SNAPSHOT_BYTES gets no snapshot.
        """
        rule = self._compaction
        if rule.batches:
            due = self.seq - self._snapshots[-1] >= rule.batches
        else:
            due = self._grown_bytes > max(rule.size_bytes, 2 * self._snapshot_bytes)
        if due:
            if before is not None:
                await before()
            await self._extend_lease()
            blob = _encode(self._fold.freeze(state))
            if len(blob) > MAX_SNAPSHOT_BYTES:
                self._snapshot_bytes, self._grown_bytes = len(blob), 0
                return
            self._snapshots = [*self._snapshots, self.seq][-1 - rule.history :]
            await self.store.put_snapshot(self.epoch, self.seq, blob, self._snapshots[0] + 1)
            self._snapshot_bytes, self._grown_bytes = len(blob), 0
