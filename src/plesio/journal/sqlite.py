"""A journal in one SQLite file: the default store, which needs no installation and no server.

Every call runs in the event loop, because an append takes less time than passing it to a thread.

An appended blob survives any crash of the process. With sync="full" it survives a power cut, too, at the price of one fsync
for each append. With sync="normal", the default, a power cut may delete the latest blobs, but leaves no gap and no half
blob. The file must be on a local disk, because SQLite's write-ahead log does not work on network mounts.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from plesio.errors import InternalError, StoreError, UserError
from plesio.journal.leadership import Head, last_deleted

APPLICATION_ID = int.from_bytes(b"ples", "big")
LAYOUT = 2  # Increase this when the tables, the encoding of the blobs, or the name of a fact or state in them changes.
BUSY_TIMEOUT_S = 5.0
CHECKPOINT_PAGES = 1000
LOG_LIMIT_BYTES = 4 << 20

SCHEMA = (
    "CREATE TABLE IF NOT EXISTS head (id INTEGER PRIMARY KEY CHECK (id = 1),"
    " epoch INTEGER NOT NULL, holder TEXT NOT NULL, expires_s REAL NOT NULL)",
    "CREATE TABLE IF NOT EXISTS journal (seq INTEGER PRIMARY KEY, blob BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS snapshot (id INTEGER PRIMARY KEY CHECK (id = 1),"
    " seq INTEGER NOT NULL, blob BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS notes (key TEXT PRIMARY KEY, blob BLOB NOT NULL)",
    "INSERT OR IGNORE INTO head VALUES (1, 0, '', 0.0)",
    f"PRAGMA application_id = {APPLICATION_ID}",
    f"PRAGMA user_version = {LAYOUT}",
)
# The number of the last blob is not stored in `head`, so that an append writes to one table only.
READ_HEAD = (
    "SELECT epoch, holder, expires_s,"
    " coalesce((SELECT max(seq) FROM journal), (SELECT seq FROM snapshot), 0),"
    " coalesce((SELECT seq FROM snapshot), 0) FROM head"
)
# A part of SQLite's error message -> advice for the user. Some versions of Python do not pass on SQLite's error codes.
ADVICE = {
    "disk is full": "free some space on its disk, then start again",
    "readonly database": "make the file and its folder writable, then start again",
    "is locked": "another process has been writing to it for too long; stop that process",
    "unable to open": "check that its folder exists and is writable",
    "malformed": "restore it from a copy, or start a new run",
    "disk I/O error": "check whether its disk is full, is failing or is a network mount",
}


class SqliteStore:
    """A `plesio.journal.store.Store` in one SQLite file."""

    shared = False

    def __init__(self, path: str | Path, sync: Literal["normal", "full"] = "normal") -> None:
        self._path = Path(path)
        self._sync = sync
        self._connection: sqlite3.Connection | None = None

    async def open(self) -> None:
        """Open the file, or create it with access for its owner only. Its folder must exist."""
        if self._sync not in ("normal", "full"):
            raise UserError(f"the journal's option sync must be 'normal' or 'full', not {self._sync!r}")
        try:  # If SQLite created the file, other users could read it and its write-ahead log.
            os.close(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600))
        except OSError as error:
            advice = ADVICE["unable to open"]
            raise StoreError(f"cannot open the journal {self._path}: {error.strerror}; {advice}") from error
        with self._explained():
            self._connection = sqlite3.connect(self._path, timeout=BUSY_TIMEOUT_S, isolation_level=None)
        try:
            self._check_layout()
            self._path.chmod(0o600)
            self._configure()
            with self._transaction() as db:
                for statement in SCHEMA:
                    db.execute(statement)
        except BaseException:
            await self.close()
            raise

    async def now_s(self) -> float:
        return time.time()

    async def elect(self, holder: str, ttl_s: float, now_s: float | None = None) -> int:
        self._set_sync("full")  # The new epoch must survive a power cut, so that no later leader gets the same epoch.
        try:
            with self._transaction() as db:
                head = self._head().elected(holder, ttl_s, time.time() if now_s is None else now_s)
                change = "UPDATE head SET epoch = ?, holder = ?, expires_s = ?"
                db.execute(change, (head.epoch, head.holder, head.expires_s))
        finally:
            self._set_sync(self._sync)
        return head.epoch

    async def head(self) -> Head:
        with self._explained():
            return self._head()

    async def renew(self, epoch: int, ttl_s: float) -> None:
        with self._transaction() as db:
            db.execute("UPDATE head SET expires_s = ?", (self._head().renewed(epoch, ttl_s, time.time()).expires_s,))

    async def append(self, epoch: int, expected_seq: int, blob: bytes) -> int:
        seq = expected_seq + 1
        with self._transaction() as db:
            self._head().check_append(epoch, expected_seq)
            db.execute("INSERT INTO journal VALUES (?, ?)", (seq, blob))
        return seq

    async def read(self, from_seq: int, most: int = -1) -> list[tuple[int, bytes]]:
        with self._explained():
            query = "SELECT seq, blob FROM journal WHERE seq > ? ORDER BY seq LIMIT ?"
            return self._db.execute(query, (from_seq, most)).fetchall()

    async def last_seq(self) -> int:
        with self._explained():
            return self._head().last_seq

    async def put_snapshot(self, epoch: int, seq: int, blob: bytes, history_from: int | None = None) -> None:
        with self._transaction() as db:
            self._head().check_snapshot(epoch, seq)
            db.execute("REPLACE INTO snapshot VALUES (1, ?, ?)", (seq, blob))
            db.execute("DELETE FROM journal WHERE seq <= ?", (last_deleted(seq, history_from),))

    async def get_snapshot(self) -> tuple[int, bytes] | None:
        with self._explained():
            row: tuple[int, bytes] | None = self._db.execute("SELECT seq, blob FROM snapshot").fetchone()
            return row

    async def put_note(self, epoch: int, key: str, blob: bytes | None, *, waits: bool = True) -> None:
        with self._transaction() as db:
            self._head().check_leads(epoch)
            db.execute("DELETE FROM notes WHERE key = ?", (key,))
            if blob is not None:
                db.execute("INSERT INTO notes VALUES (?, ?)", (key, blob))

    async def get_note(self, key: str) -> bytes | None:
        with self._explained():
            rows = self._db.execute("SELECT blob FROM notes WHERE key = ?", (key,)).fetchall()
        return rows[0][0] if rows else None

    async def note_keys(self, prefix: str) -> list[str]:
        with self._explained():
            return sorted(key for (key,) in self._db.execute("SELECT key FROM notes") if key.startswith(prefix))

    async def standbys(self) -> list[str]:
        return []

    async def risk(self) -> str:
        return ""

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    @property
    def _db(self) -> sqlite3.Connection:
        if self._connection is None:
            raise InternalError(f"the journal {self._path} was used while it was closed; please report it")
        return self._connection

    def _head(self) -> Head:
        return Head(*self._db.execute(READ_HEAD).fetchone())

    def _check_layout(self) -> None:
        """Raise UserError unless the file is new or a journal of this layout. Writes nothing to another program's file."""
        with self._explained():
            (application_id,) = self._db.execute("PRAGMA application_id").fetchone()
            (version,) = self._db.execute("PRAGMA user_version").fetchone()
            (tables,) = self._db.execute("SELECT count(*) FROM sqlite_master").fetchone()
        if application_id == version == tables == 0:
            return  # The file is new, or the process that created it died before the first commit.
        if application_id != APPLICATION_ID:
            raise UserError(f"{self._path} is an SQLite file but not a plesio journal; choose another path")
        if version != LAYOUT:
            writer = "an older" if version < LAYOUT else "a newer"
            raise UserError(
                f"the journal {self._path} was written by {writer} version of plesio (layout {version} instead of "
                f"{LAYOUT}); finish its work with that version, or start in a new folder"
            )

    def _configure(self) -> None:
        with self._explained():
            self._db.execute("PRAGMA auto_vacuum = FULL")  # SQLite accepts this only for an empty file.
            (mode,) = self._db.execute("PRAGMA journal_mode = WAL").fetchone()
            self._db.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")
            self._db.execute(f"PRAGMA journal_size_limit = {LOG_LIMIT_BYTES}")
        if mode != "wal":
            raise StoreError(
                f"SQLite cannot write a write-ahead log beside {self._path}; choose a path on a local disk"
            )
        self._set_sync(self._sync)

    def _set_sync(self, sync: Literal["normal", "full"]) -> None:
        with self._explained():
            self._db.execute(f"PRAGMA synchronous = {sync}")

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Run a transaction, with the write lock from its start. Commit at the end, or roll back after an exception."""
        with self._explained(), self._db as db:
            db.execute("BEGIN IMMEDIATE")
            yield db

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Replace SQLite's exceptions by plesio's, which name the file and say what to do."""
        try:
            yield
        except sqlite3.Error as error:
            if "not a database" in str(error):
                raise UserError(f"{self._path} is not a plesio journal; choose another path") from error
            advice = next((advice for part, advice in ADVICE.items() if part in str(error)), "please report it")
            raise StoreError(f"cannot use the journal {self._path}: {error}; {advice}") from error
