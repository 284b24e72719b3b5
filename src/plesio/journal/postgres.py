"""Journals in a PostgreSQL database, which coordinators on several machines share.

An appended blob survives the loss of a coordinator's machine. With a synchronous standby, it also survives the loss of
the database's primary. After `open`, every call waits until a primary answers. See docs/decisions/0023-standby.md.
"""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import replace
from itertools import pairwise
from typing import Any

from plesio.errors import Fenced, UserError
from plesio.journal.leadership import LEASE_S, UNTOUCHED_S, Head, last_deleted
from plesio.journal.postgres_session import PAUSE_S, PostgresSession, Rows
from plesio.journal.sqlite import APPLICATION_ID, LAYOUT
from plesio.permissions import VARIABLE

GRACE_S = 3.0  # after trouble with the database, the leader has this long to renew; connecting again takes up to 2.2 s
PADDING = bytes(10_000)  # more than a jumbo frame, but little enough for TCP to send it in one round trip
NOW = "extract(epoch FROM clock_timestamp())::float8"
# A database that has lost an election grants its epoch again, so the holder is compared, too.
LEADS = "name = %(name)s AND epoch = %(epoch)s AND holder = %(holder)s AND epoch > 0"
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
# With its column named, the conflict clause fails in a table without a key, instead of adding a second row.
CREATE = f"INSERT INTO plesio_heads (name, layout) VALUES (%(name)s, {LAYOUT}) ON CONFLICT (name) DO NOTHING"
# A restore drops the primary keys first, and adds them last. If a host writes in between, they can stay missing.
WITHOUT_KEY = """
SELECT string_agg(wanted, ', ') FROM unnest(ARRAY['plesio_heads', 'plesio_blobs', 'plesio_notes']) AS wanted
WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = to_regclass(wanted) AND indisprimary)"""
HEAD = f"""
SELECT ({WITHOUT_KEY}), plesio_heads.xmin::text, {NOW}, epoch, holder, expires_s, last_seq, snapshot_seq
FROM (SELECT) AS always_one_row LEFT JOIN plesio_heads ON name = %(name)s"""
STRAY_BLOB = """
SELECT seq FROM plesio_blobs
WHERE name = %(name)s AND seq > coalesce((SELECT max(last_seq) FROM plesio_heads WHERE name = %(name)s), 0) LIMIT 1"""
# Each write of the leader changes `xmin`, the version of the row. So an election fails if it has waited for such a write.
# A repeated attempt elects nobody. It only waits until the database can write again, which is when the grace must begin.
ELECT = """
UPDATE plesio_heads SET epoch = CASE WHEN %(again)s THEN epoch ELSE epoch + 1 END,
  holder = CASE WHEN %(again)s THEN holder ELSE %(holder)s END,
  expires_s = CASE WHEN %(again)s THEN expires_s ELSE %(expires_s)s END
WHERE name = %(name)s AND xmin::text = %(version)s RETURNING epoch"""
RENEW = f"""
UPDATE plesio_heads SET expires_s = CASE WHEN %(ttl_s)s > 0 THEN greatest(expires_s, {NOW} + %(ttl_s)s) ELSE 0 END
WHERE {LEADS} RETURNING %(blob)s"""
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
AS_LEADER = f"WITH head AS (UPDATE plesio_heads SET last_seq = last_seq WHERE {LEADS} RETURNING name)"
PUT_NOTE = f"""{AS_LEADER} INSERT INTO plesio_notes SELECT name, %(key)s, %(blob)s FROM head
ON CONFLICT (name, key) DO UPDATE SET blob = excluded.blob RETURNING 1"""
DELETE_NOTE = f"""{AS_LEADER}, deleted AS (DELETE FROM plesio_notes WHERE name IN (SELECT name FROM head) AND key = %(key)s)
SELECT 1 FROM head"""
GET_NOTE = "SELECT blob FROM plesio_notes WHERE name = %(name)s AND key = %(key)s"
NOTE_KEYS = "SELECT key FROM plesio_notes WHERE name = %(name)s AND starts_with(key, %(prefix)s)"
# A standby must not write. So it leaves its name in a statement, which the server shows to other sessions of the same user.
STANDBY = "SELECT 1 -- standby of {journal}: "
STANDBYS = """
SELECT DISTINCT split_part(query, ': ', 2) FROM pg_stat_activity
WHERE datname = current_database() AND usename = session_user AND starts_with(query, %(prefix)s)
  AND query_start > now() - interval '10 s'"""
# plesio trusts the members of this role, and the members of the role that owns the database. That includes all superusers.
# It also trusts this role's groups, unless this role is a superuser, because a superuser is in all groups.
FOREIGN_OWNERS = """
SELECT relname::text, owner.rolname::text FROM pg_class JOIN pg_roles AS owner ON owner.oid = relowner
WHERE pg_class.oid IN (to_regclass('plesio_heads'), to_regclass('plesio_blobs'), to_regclass('plesio_notes'))
  AND NOT pg_has_role(relowner, current_user, 'MEMBER'::text)
  AND NOT pg_has_role(relowner, (SELECT datdba FROM pg_database WHERE datname = current_database()), 'MEMBER'::text)
  AND NOT (pg_has_role(relowner, 'MEMBER'::text) AND current_setting('is_superuser') = 'off')"""
OPEN_SCHEMAS = """
SELECT quote_ident(nspname) FROM pg_namespace
WHERE nspname = ANY (current_schemas(false)) AND has_schema_privilege('public'::name, oid, 'CREATE'::text)"""
REPLICATION = "SELECT current_setting('synchronous_standby_names'), (SELECT count(*) FROM pg_stat_replication)"


class PostgresStore:
    """A `plesio.journal.store.Store` in a database. `url`: may name several hosts. `name`: the name of the journal.

    The conditions of the statements repeat the rules of `Head`. When a statement changes nothing, `Head` gives the reason.
    """

    shared = True

    def __init__(self, url: str, name: str) -> None:
        self.name = name
        self._standby = STANDBY.format(journal=name.encode().hex())
        self._session = PostgresSession(url)
        self._renewals = PostgresSession(url)  # the transfer of a large blob must not delay a renewal
        self._own = Head()  # the last election and the last append that the database has acknowledged to this object
        self._seen = "", 0.0  # the version of the head's row at the last election, and since when this object knows it

    async def open(self) -> None:
        await self._session.open()
        await self._session.run(SCHEMA)
        try:
            await self._check_tables()
        except UserError:
            await self.close()
            raise

    async def _check_tables(self) -> None:
        for table, owner in await self._session.run(FOREIGN_OWNERS):
            if owner not in os.environ.get(VARIABLE, "").split(","):
                raise UserError(
                    f"the table {table} belongs to the database user {owner!r}, who could make plesio run any code; "
                    f"use another database, or set {VARIABLE}={owner} if you trust that user"
                )
        for (layout,) in await self._run("SELECT layout FROM plesio_heads WHERE name = %(name)s"):
            if layout != LAYOUT:
                raise UserError(
                    f"the journal {self.name!r} was written by another version of plesio (layout {layout} instead of "
                    f"{LAYOUT}); finish its work with that version, or add ?journal=NAME with a new name to the URL"
                )
        await self._read_head()
        if stray := await self._run(STRAY_BLOB):
            raise self._damaged(f"the table plesio_blobs has batch {stray[0][0]}, but plesio_heads has no record of it")

    async def head(self) -> Head:
        return (await self._read_head())[0]

    async def now_s(self) -> float:
        return float((await self._session.run(f"SELECT {NOW}"))[0][0])

    async def timeline(self) -> int:
        """Return the server's timeline, which each promotion raises; 0 if the server does not tell it."""
        keep = "set_config('plesio.timeline', left(pg_walfile_name(pg_current_wal_lsn()), 8), false)"
        await self._session.run(f"DO $$ BEGIN PERFORM {keep}; EXCEPTION WHEN OTHERS THEN NULL; END $$")
        return int((await self._session.run("SELECT current_setting('plesio.timeline', true)"))[0][0] or "0", 16)

    async def elect(self, holder: str, ttl_s: float, now_s: float | None = None) -> int:
        while True:
            old, clock_s, version = await self._read_head()
            if not version:
                await self._run(CREATE)
                continue
            if version != self._seen[0]:
                self._seen = version, time.monotonic()
            elif time.monotonic() - self._seen[1] > UNTOUCHED_S:
                old = replace(old, expires_s=min(old.expires_s, clock_s))
            try:
                new = old.elected(holder, ttl_s, clock_s if now_s is None else now_s)
            except Fenced:
                await self._renewals.run(self._standby + holder.encode().hex())
                raise
            displaces = ttl_s > 0 and old.holder != holder and old.expires_s > 0
            if displaces and time.monotonic() < self._session.troubled_s + GRACE_S:
                raise Fenced(f"a database problem may have stopped {old.holder!r} from renewing its lease; try again")
            if await self._run(ELECT, holder=holder, expires_s=new.expires_s, version=version) == [(new.epoch,)]:
                self._own = new
                return new.epoch
            self._session.troubled_s = time.monotonic()

    async def renew(self, epoch: int, ttl_s: float) -> None:
        # A leader that cannot commit must lose its lease, although its connection for renewals may still work.
        # So it does not renew while its other session cannot connect. While a statement is slow there, a renewal
        # sends and receives large packets. A link that drops them then stops the renewals, but a slow transfer does not.
        while ttl_s > 0 and self._session.cannot_connect:
            await asyncio.sleep(PAUSE_S / 4)
        slow = ttl_s > 0 and time.monotonic() - self._session.busy_since_s > LEASE_S
        values: dict[str, Any] = {"name": self.name, "holder": self._own.holder, "epoch": epoch, "ttl_s": ttl_s}
        while not await self._renewals.run(RENEW, **values, blob=PADDING if slow else b""):
            await self._check_leads(epoch)

    async def append(self, epoch: int, expected_seq: int, blob: bytes) -> int:
        values = {"epoch": epoch, "seq": expected_seq + 1, "blob": blob}
        while True:
            ((added, again),) = await self._run(APPEND, **values)
            if added or (again and await self._run(CONFIRM, **values)):
                self._own = replace(self._own, last_seq=expected_seq + 1)
                return expected_seq + 1
            (await self._check_leads(epoch)).check_append(epoch, expected_seq)

    async def read(self, from_seq: int, most: int = -1) -> list[tuple[int, bytes]]:
        blobs = await self._run(READ, seq=from_seq, most=None if most < 0 else most)
        for (before, _), (seq, _) in pairwise(blobs):
            if seq != before + 1:
                raise self._damaged(f"its entry {before} is followed by entry {seq}")
        return blobs

    async def last_seq(self) -> int:
        return (await self.head()).last_seq

    async def put_snapshot(self, epoch: int, seq: int, blob: bytes, history_from: int | None = None) -> None:
        while not await self._run(PUT_SNAPSHOT, epoch=epoch, seq=seq, blob=blob, deleted=last_deleted(seq, history_from)):
            (await self._check_leads(epoch)).check_snapshot(epoch, seq)

    async def get_snapshot(self) -> tuple[int, bytes] | None:
        return next(iter(await self._run(GET_SNAPSHOT)), None)

    async def put_note(self, epoch: int, key: str, blob: bytes | None, *, waits: bool = True) -> None:
        statement = DELETE_NOTE if blob is None else PUT_NOTE
        while not await self._run(statement, waits_for_room=waits, epoch=epoch, key=key, blob=blob or b""):
            await self._check_leads(epoch)

    async def get_note(self, key: str) -> bytes | None:
        return next((blob for (blob,) in await self._run(GET_NOTE, key=key)), None)

    async def note_keys(self, prefix: str) -> list[str]:
        return sorted(key for (key,) in await self._run(NOTE_KEYS, prefix=prefix))

    async def standbys(self) -> list[str]:
        return sorted(bytes.fromhex(name).decode() for (name,) in await self._run(STANDBYS, prefix=self._standby))

    async def risk(self) -> str:
        risks = [
            f"all users of the database server may create objects in the schema {schema}, and so could make plesio run "
            f"any code; run `REVOKE CREATE ON SCHEMA {schema} FROM PUBLIC`"
            for (schema,) in await self._session.run(OPEN_SCHEMAS)
        ]
        return "; also, ".join(filter(None, [await self._risk_of_loss(), *risks]))

    async def _risk_of_loss(self) -> str:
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

    async def _read_head(self) -> tuple[Head, float, str]:
        """Return the head, the date on the database's clock, and the version of the row; '' if there is no row.

        Raises UserError if a table lacks its primary key, because it may then contain a row twice.
        """
        asked_s = time.monotonic()
        rows = await self._run(HEAD)
        if time.monotonic() - asked_s > LEASE_S / 2:
            self._session.troubled_s = time.monotonic()
        without_key, version, clock_s, *fields = rows[0]
        if without_key:
            raise self._damaged(f"the primary key of {without_key} is missing, so rows may exist twice")
        return (Head(*fields), clock_s, version) if version else (Head(), 0.0, "")

    def _damaged(self, reason: str) -> UserError:
        return UserError(
            f"the journal {self.name!r} is damaged: {reason}. This happens if the database is restored while hosts run. "
            "End all hosts, and let a running restore finish. If this error stays, run "
            "`DROP TABLE IF EXISTS plesio_heads, plesio_blobs, plesio_notes`, which deletes all journals in this database, "
            "and restore a backup from before the damage"
        )

    async def _check_leads(self, epoch: int) -> Head:
        own, head = self._own, await self.head()
        head.check_continues(own)
        head.check_leads(epoch)
        assert epoch == own.epoch, "a leader writes through the store that has elected it"
        return head

    async def _run(self, statement: str, **values: Any) -> Rows:
        values = {"name": self.name, "holder": self._own.holder} | values
        return await self._session.run(statement, **values)
