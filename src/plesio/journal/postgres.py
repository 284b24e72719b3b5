"""Journals in a PostgreSQL database, which coordinators on several machines share.

An appended blob survives the loss of a coordinator's machine. With a synchronous standby, it also survives the loss of
the database's primary. After `open`, every call waits until a primary answers. See docs/decisions/0023-standby.md.
"""

from __future__ import annotations

from typing import Any

from plesio.errors import UserError
from plesio.journal.leadership import Head, last_deleted
from plesio.journal.postgres_session import PostgresSession, Rows
from plesio.journal.sqlite import APPLICATION_ID, LAYOUT

NOW = "extract(epoch FROM clock_timestamp())::float8"
LEADS = "name = %(name)s AND epoch = %(epoch)s AND epoch > 0"
SCHEMA = f"""
DO $$ BEGIN
  IF to_regclass('plesio_heads') IS NOT NULL THEN RETURN; END IF;
  PERFORM pg_advisory_xact_lock({APPLICATION_ID});
  CREATE TABLE IF NOT EXISTS plesio_heads (
    name text PRIMARY KEY, layout int NOT NULL, epoch bigint NOT NULL DEFAULT 0, holder text NOT NULL DEFAULT '',
    expires_s float8 NOT NULL DEFAULT 0, last_seq bigint NOT NULL DEFAULT 0, snapshot_seq bigint NOT NULL DEFAULT 0,
    snapshot bytea);
  CREATE TABLE IF NOT EXISTS plesio_blobs (
    name text REFERENCES plesio_heads ON DELETE CASCADE, seq bigint, blob bytea NOT NULL, PRIMARY KEY (name, seq));
  CREATE TABLE IF NOT EXISTS plesio_notes (
    name text REFERENCES plesio_heads ON DELETE CASCADE, key text, blob bytea NOT NULL, PRIMARY KEY (name, key));
  ALTER TABLE plesio_notes ALTER blob SET STORAGE EXTERNAL;
  ALTER TABLE plesio_heads ALTER snapshot SET STORAGE EXTERNAL;
  ALTER TABLE plesio_blobs ALTER blob SET STORAGE EXTERNAL;
END $$"""
CREATE = f"INSERT INTO plesio_heads (name, layout) VALUES (%(name)s, {LAYOUT}) ON CONFLICT DO NOTHING"
HEAD = f"SELECT epoch, holder, expires_s, last_seq, snapshot_seq, {NOW} FROM plesio_heads WHERE name = %(name)s"
ELECT = """
UPDATE plesio_heads SET epoch = epoch + 1, holder = %(holder)s, expires_s = %(expires_s)s
WHERE name = %(name)s AND epoch = %(epoch)s AND expires_s = %(before_s)s RETURNING 1"""
RENEW = f"""
UPDATE plesio_heads SET expires_s = CASE WHEN %(ttl_s)s > 0 THEN greatest(expires_s, {NOW} + %(ttl_s)s) ELSE 0 END
WHERE {LEADS} RETURNING 1"""
APPEND = f"""
WITH head AS (UPDATE plesio_heads SET last_seq = %(seq)s WHERE {LEADS} AND last_seq = %(seq)s - 1 RETURNING name),
  added AS (INSERT INTO plesio_blobs SELECT name, %(seq)s, %(blob)s FROM head RETURNING 1)
SELECT EXISTS (SELECT FROM added), %(again)s"""
# This is a write, so that it waits for the synchronous standby. A blob can be visible before the standby has it.
CONFIRM = f"""
UPDATE plesio_heads SET last_seq = last_seq WHERE {LEADS} AND last_seq = %(seq)s
  AND EXISTS (SELECT FROM plesio_blobs WHERE name = %(name)s AND seq = %(seq)s AND blob = %(blob)s) RETURNING 1"""
READ = "SELECT seq, blob FROM plesio_blobs WHERE name = %(name)s AND seq > %(seq)s ORDER BY seq LIMIT %(most)s"
PUT_SNAPSHOT = f"""
WITH head AS (
  UPDATE plesio_heads SET snapshot_seq = %(seq)s, snapshot = %(blob)s
  WHERE {LEADS} AND %(seq)s BETWEEN snapshot_seq AND last_seq RETURNING name
), deleted AS (DELETE FROM plesio_blobs WHERE name IN (SELECT name FROM head) AND seq <= %(deleted)s)
SELECT 1 FROM head"""
GET_SNAPSHOT = "SELECT snapshot_seq, snapshot FROM plesio_heads WHERE name = %(name)s AND snapshot IS NOT NULL"
AS_LEADER = f"WITH head AS (SELECT name FROM plesio_heads WHERE {LEADS} FOR NO KEY UPDATE)"
PUT_NOTE = f"""{AS_LEADER} INSERT INTO plesio_notes SELECT name, %(key)s, %(blob)s FROM head
ON CONFLICT (name, key) DO UPDATE SET blob = excluded.blob RETURNING 1"""
DELETE_NOTE = f"""{AS_LEADER}, deleted AS (DELETE FROM plesio_notes WHERE name IN (SELECT name FROM head) AND key = %(key)s)
SELECT 1 FROM head"""
GET_NOTE = "SELECT blob FROM plesio_notes WHERE name = %(name)s AND key = %(key)s"
NOTE_KEYS = "SELECT key FROM plesio_notes WHERE name = %(name)s AND starts_with(key, %(prefix)s)"
REPLICATION = "SELECT current_setting('synchronous_standby_names'), (SELECT count(*) FROM pg_stat_replication)"


class PostgresStore:
    """A `plesio.journal.store.Store` in a database. `url`: may name several hosts. `name`: the name of the journal.

    The conditions of the statements repeat the rules of `Head`. When a statement changes nothing, `Head` gives the reason.
    """

    shared = True

    def __init__(self, url: str, name: str) -> None:
        self.name = name
        self._session = PostgresSession(url)
        self._renewals = PostgresSession(url)  # the transfer of a large blob must not delay a renewal

    async def open(self) -> None:
        await self._session.open()
        await self._session.run(SCHEMA)
        for (layout,) in await self._run("SELECT layout FROM plesio_heads WHERE name = %(name)s"):
            if layout != LAYOUT:
                await self.close()
                raise UserError(
                    f"the journal {self.name!r} was written by another version of plesio (layout {layout} instead of "
                    f"{LAYOUT}); finish its work with that version, or add ?journal=NAME with a new name to the URL"
                )

    async def head(self) -> Head:
        rows = await self._run(HEAD)
        return Head(*rows[0][:-1]) if rows else Head()

    async def elect(self, holder: str, ttl_s: float, now_s: float | None = None) -> int:
        while True:
            if not (rows := await self._run(HEAD)):
                await self._run(CREATE)
                continue
            old = Head(*rows[0][:-1])
            new = old.elected(holder, ttl_s, rows[0][-1] if now_s is None else now_s)
            if await self._run(ELECT, holder=holder, expires_s=new.expires_s, epoch=old.epoch, before_s=old.expires_s):
                return new.epoch

    async def renew(self, epoch: int, ttl_s: float) -> None:
        while not await self._renewals.run(RENEW, name=self.name, epoch=epoch, ttl_s=ttl_s):
            (await self.head()).check_leads(epoch)

    async def append(self, epoch: int, expected_seq: int, blob: bytes) -> int:
        values = {"epoch": epoch, "seq": expected_seq + 1, "blob": blob}
        while True:
            ((added, again),) = await self._run(APPEND, **values)
            if added or (again and await self._run(CONFIRM, **values)):
                return expected_seq + 1
            (await self.head()).check_append(epoch, expected_seq)

    async def read(self, from_seq: int, most: int = -1) -> list[tuple[int, bytes]]:
        return await self._run(READ, seq=from_seq, most=None if most < 0 else most)

    async def last_seq(self) -> int:
        return (await self.head()).last_seq

    async def put_snapshot(self, epoch: int, seq: int, blob: bytes, history_from: int | None = None) -> None:
        while not await self._run(PUT_SNAPSHOT, epoch=epoch, seq=seq, blob=blob, deleted=last_deleted(seq, history_from)):
            (await self.head()).check_snapshot(epoch, seq)

    async def get_snapshot(self) -> tuple[int, bytes] | None:
        return next(iter(await self._run(GET_SNAPSHOT)), None)

    async def put_note(self, epoch: int, key: str, blob: bytes | None) -> None:
        while not await self._run(DELETE_NOTE if blob is None else PUT_NOTE, epoch=epoch, key=key, blob=blob or b""):
            (await self.head()).check_leads(epoch)

    async def get_note(self, key: str) -> bytes | None:
        return next((blob for (blob,) in await self._run(GET_NOTE, key=key)), None)

    async def note_keys(self, prefix: str) -> list[str]:
        return sorted(key for (key,) in await self._run(NOTE_KEYS, prefix=prefix))

    async def risk(self) -> str:
        ((synchronous, standbys),) = await self._session.run(REPLICATION)
        if synchronous:
            return ""
        if standbys:
            return (
                "the database replicates asynchronously, so promoting its standby can lose acknowledged work; "
                "set synchronous_standby_names on its primary"
            )
        return "the database reports no standby, so the journal is only as safe as its disk; add a synchronous standby"

    async def close(self) -> None:
        await self._session.close()
        await self._renewals.close()

    async def _run(self, statement: str, **values: Any) -> Rows:
        return await self._session.run(statement, name=self.name, **values)
