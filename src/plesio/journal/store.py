"""The interface of stores. A store has one journal of numbered blobs, one snapshot and one leader.

A store does not know what its bytes mean. `tests/contract/test_store_contract.py` tests every store.
"""

from __future__ import annotations

from typing import Protocol

from plesio.journal.leadership import Head


class Store(Protocol):
    """Keeps blobs that are numbered 1, 2, 3 and so on, without gaps. Number 0 means "before the first blob".

    The tasks of one event loop may share a store. A write is atomic: if it raises, or if the process dies meanwhile, the
    store has written either everything or nothing. Every method raises StoreError if the storage itself fails.
    """

    shared: bool  # whether coordinators on several machines can use the store; only then do its methods wait

    async def open(self) -> None:
        """Connect, and create an empty journal if there is none. Call this once, before any other method.

        Raises UserError, and changes nothing, if the storage holds other data or a journal of another plesio version.
        """

    async def head(self) -> Head:
        """Return the leader, and how far the journal goes. Works without being the leader."""

    async def now_s(self) -> float:
        """Return the date on the store's own clock, in seconds since 1970."""

    async def elect(self, holder: str, ttl_s: float, now_s: float | None = None) -> int:
        """Make `holder` the leader. Return a new epoch, which is higher than all earlier ones; the first is 1.

        The store refuses writes with older epochs from now on. An epoch is never granted twice, not even after a power cut.
        If a database loses an election nevertheless, the writes of that leader raise JournalRewound.

        The leader's lease runs until `now_s + ttl_s`. By default, `now_s` is the date on the store's own clock.
        Raises Fenced, and changes nothing, while the lease of another holder runs. A leader whose lease has expired still
        leads until another one is elected. `lease.wait_to_lead` repeats this call until it succeeds.
        A shared store also raises Fenced for a few seconds after trouble that may have kept the leader from renewing.

        `ttl_s=0` is for coordinators that all run on one machine: each call replaces the leader at once.
        """

    async def renew(self, epoch: int, ttl_s: float) -> None:
        """Let the lease run for at least `ttl_s` from now, on the store's own clock. `ttl_s=0` ends the lease.

        Raises Fenced, and changes nothing, unless `epoch` is the leader's. An expired lease can be renewed.
        A shared store delays a renewal while this object's link cannot carry its other calls, so that the lease ends.
        """

    async def append(self, epoch: int, expected_seq: int, blob: bytes) -> int:
        """Write `blob` durably as number `expected_seq + 1`, and return that number.

        Raises Fenced, and writes nothing, unless `epoch` is the leader's and `expected_seq` is the number of the last blob.
        So a repeated call never writes a blob twice. Each store's documentation says which failures a blob survives.
        """

    async def read(self, from_seq: int, most: int = -1) -> list[tuple[int, bytes]]:
        """Return the blobs with numbers above `from_seq`, in order, as (number, blob). `most`: at most this many; -1: all.

        Works without being the leader. Blobs that `put_snapshot` has deleted are missing from the start of the list.
        """

    async def last_seq(self) -> int:
        """Return the number of the last blob that was ever appended, even if a snapshot has deleted it; 0 for none."""

    async def put_snapshot(self, epoch: int, seq: int, blob: bytes, history_from: int | None = None) -> None:
        """Write `blob` as the new snapshot, which is the state after the journal's entries 1 to `seq`. Delete these entries.

        `history_from`: keep the entries from this number on, so that `read` still returns them. None: keep none.

        Idempotent. Raises Fenced, and changes nothing, unless `epoch` is the leader's. Raises InternalError when `seq` is
        lower than that of the earlier snapshot, or higher than the number of the last blob.
        """

    async def get_snapshot(self) -> tuple[int, bytes] | None:
        """Return the (`seq`, `blob`) that the last `put_snapshot` wrote, or None. Works without being the leader."""

    async def put_note(self, epoch: int, key: str, blob: bytes | None, *, waits: bool = True) -> None:
        """Write or replace a note: a named blob that snapshots do not delete. With `blob=None`, delete the note.

        Idempotent. Raises Fenced, and changes nothing, unless `epoch` is the leader's.
        `waits`: if it is false, a database whose disk is full raises StoreError instead of waiting for room.
        """

    async def get_note(self, key: str) -> bytes | None:
        """Return a note, or None if there is none. Works without being the leader."""

    async def note_keys(self, prefix: str) -> list[str]:
        """Return the sorted keys of the notes that begin with `prefix`. Works without being the leader."""

    async def standbys(self) -> list[str]:
        """Return the sorted names of the standbys, which have recently lost in `elect`. Only a `shared` store has any."""

    async def risk(self) -> str:
        """Return a warning if the server's settings can lose blobs, or let strangers change them; otherwise ''."""

    async def close(self) -> None:
        """Disconnect. Idempotent. The journal stays, and so does the leader's lease."""
