"""A leader whose link to a real database still carries the renewals of its lease, but not its other statements."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from chaos.postgres import Postgres
from plesio.errors import CannotSend, Fenced, StoreError
from plesio.journal.leadership import LEASE_S, Head
from plesio.journal.lease import POLL_S, Candidate, LeaderLease, wait_to_lead
from plesio.journal.postgres_session import PostgresSession
from plesio.journal.store import Store
from plesio.journal.urls import open_store
from plesio.pool.segments import shares_in
from plesio.pool.transfers.stored import StoredShares
from plesio.wire.resumable import PART_BYTES

pytestmark = pytest.mark.engines
WAIT_S = 90.0
PACKET_BYTES = 1400
BLOB = bytes(100_000)


class FaultyLink:
    """Forwards connections to the database. Until `healed` is set, a connection hangs at a message above its limit."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.most_bytes = {"up": math.inf, "down": math.inf}
        self.refuses = False  # whether new connections fail until `healed` is set
        self.connect_s = 0.0  # how long a new connection takes
        self.healed = asyncio.Event()
        self.hangs = 0

    async def serve(self, near: asyncio.StreamReader, to_near: asyncio.StreamWriter) -> None:
        with contextlib.closing(to_near), contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(self.connect_s)
            if not self.refuses or self.healed.is_set():
                far, to_far = await asyncio.open_connection("127.0.0.1", self.port)
                await asyncio.gather(self._forward(near, to_far, "up"), self._forward(far, to_near, "down"))

    async def _forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, direction: str) -> None:
        with contextlib.closing(sink), contextlib.suppress(OSError):
            while data := await source.read(len(BLOB)):
                if len(data) > self.most_bytes[direction]:
                    self.hangs += 1
                    await self.healed.wait()
                sink.write(data)


@contextlib.asynccontextmanager
async def leading(postgres: Postgres, name: str) -> AsyncIterator[tuple[FaultyLink, Store, Store]]:
    """Yield a link, the store of a leader that renews its lease through it, and a store with a direct connection."""
    link = FaultyLink(postgres.ports[0])
    async with asyncio.timeout(WAIT_S), contextlib.AsyncExitStack() as stack:
        server = await asyncio.start_server(link.serve, "127.0.0.1", 0)
        stack.callback(server.close)
        url = postgres.url.replace(f":{link.port}/", f":{server.sockets[0].getsockname()[1]}/")
        leader, other = open_store(url, name), open_store(postgres.url, name)
        for store in (leader, other):
            stack.push_async_callback(store.close)
            await store.open()
        lease = LeaderLease(leader, await leader.elect("a", LEASE_S))
        await lease.renew()
        await leader.put_note(1, "large", BLOB)
        keeping = asyncio.create_task(lease.keep())
        try:
            yield link, leader, other
        finally:
            keeping.cancel()
            await asyncio.gather(keeping, return_exceptions=True)


async def follow(head: Head) -> None:
    """Read nothing: these standbys need no state."""


@pytest.mark.parametrize("fault", ["up", "down", "no new connection"])
def test_a_standby_replaces_a_leader_that_cannot_commit(postgres: Postgres, fault: str) -> None:
    async def work(leader: Store) -> None:
        await leader.get_note("large")
        await leader.append(1, 0, BLOB)

    async def scenario() -> None:
        async with leading(postgres, f"replaced {fault}") as (link, leader, standby):
            if fault == "no new connection":
                link.refuses, link.most_bytes["up"] = True, len(BLOB) / 5
            else:
                link.most_bytes[fault] = PACKET_BYTES
            working = asyncio.create_task(work(leader))
            assert await wait_to_lead(standby, Candidate("b"), follow) == 2
            assert await standby.append(2, 0, b"new") == 1
            link.healed.set()
            with pytest.raises(Fenced, match="'b' leads"):
                await working
            assert await standby.read(0) == [(1, b"new")]

    asyncio.run(scenario())


def test_a_lone_leader_lets_its_lease_end_and_continues_when_its_link_works_again(postgres: Postgres) -> None:
    async def scenario() -> None:
        async with leading(postgres, "lone") as (link, leader, observer):
            link.most_bytes["up"] = PACKET_BYTES
            appending = asyncio.create_task(leader.append(1, 0, BLOB))
            while await observer.now_s() < (await observer.head()).expires_s:
                await asyncio.sleep(POLL_S)
            link.healed.set()
            assert await appending == 1
            while await observer.now_s() > (await observer.head()).expires_s:
                await asyncio.sleep(POLL_S)
            assert (await observer.head()).epoch == 1

    asyncio.run(scenario())


def test_a_leader_renews_its_lease_while_a_transfer_is_only_slow(postgres: Postgres) -> None:
    """Otherwise hosts with equally slow links would replace each other, and none would finish the transfer."""

    async def scenario() -> None:
        async with leading(postgres, "slow") as (link, leader, observer):
            link.most_bytes["up"] = len(BLOB) / 5
            appending = asyncio.create_task(leader.append(1, 0, BLOB))
            while link.hangs < 2:  # the first attempt has taken too long
                await asyncio.sleep(POLL_S)
            later_s = await observer.now_s() + 1.5 * LEASE_S
            while (await observer.head()).expires_s < later_s:
                await asyncio.sleep(POLL_S)
            assert not appending.done()
            link.healed.set()
            assert await appending == 1

    asyncio.run(scenario())


def test_a_session_connects_over_a_link_with_long_round_trips(postgres: Postgres) -> None:
    async def scenario() -> None:
        link = FaultyLink(postgres.ports[0])
        link.connect_s = 3.0
        async with asyncio.timeout(WAIT_S), contextlib.AsyncExitStack() as stack:
            server = await asyncio.start_server(link.serve, "127.0.0.1", 0)
            stack.callback(server.close)
            url = postgres.url.replace(f":{link.port}/", f":{server.sockets[0].getsockname()[1]}/")
            starting, reconnecting = PostgresSession(url), PostgresSession(url)
            for session in (starting, reconnecting):
                stack.push_async_callback(session.close)
            assert await asyncio.gather(starting.open(), reconnecting.run("SELECT 1")) == [None, [(1,)]]

    asyncio.run(scenario())


FULL_DISK = """
CREATE FUNCTION is_full() RETURNS trigger AS $$ BEGIN RAISE disk_full; END $$ LANGUAGE plpgsql;
CREATE TRIGGER is_full BEFORE INSERT ON plesio_notes
FOR EACH ROW WHEN (NEW.key LIKE 'segment/%/{}' AND length(NEW.blob) > 0) EXECUTE FUNCTION is_full()
"""


@pytest.mark.parametrize("part", [2, 0], ids=["full after two parts", "room only for small writes"])
def test_a_value_that_fills_the_databases_disk_is_refused_and_deleted(postgres: Postgres, tmp_path: Path, part: int) -> None:
    async def main() -> None:
        await (store := open_store(postgres.url, f"full{part}")).open()
        journal = mock.Mock(store=store, epoch=await store.elect("a", 10 * WAIT_S))
        shares = StoredShares(shares_in(tmp_path), journal)
        await asyncio.to_thread(postgres.sql, FULL_DISK.format(part))
        deleting = asyncio.create_task(shares.delete_dropped())
        try:
            with shares.create(4 * PART_BYTES) as (name, _):
                pass
            with pytest.raises(CannotSend, match="the database's disk is full"):
                await shares.save(name, 4 * PART_BYTES)
            while await store.note_keys("segment/"):
                await asyncio.sleep(0.05)
        finally:
            deleting.cancel()
            await asyncio.to_thread(postgres.sql, "DROP FUNCTION is_full CASCADE")
            await store.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_value_waits_while_the_databases_disk_has_no_room_at_all(postgres: Postgres, tmp_path: Path) -> None:
    async def main() -> None:
        await (store := open_store(postgres.url, "no_room")).open()
        shares = StoredShares(shares_in(tmp_path), mock.Mock(store=store, epoch=await store.elect("a", 10 * WAIT_S)))
        refuses_five_writes = FULL_DISK.format(0).replace("length(NEW.blob) > 0", "nextval('writes') <= 5")
        await asyncio.to_thread(postgres.sql, f"CREATE SEQUENCE writes; {refuses_five_writes}")
        try:
            with shares.create(PART_BYTES) as (name, _):
                pass
            await shares.save(name, PART_BYTES)
            assert await store.get_note(f"segment/{name}/0") == bytes(PART_BYTES)
        finally:
            await asyncio.to_thread(postgres.sql, "DROP FUNCTION is_full CASCADE; DROP SEQUENCE writes")
            await store.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


@pytest.mark.parametrize("answer", [b"\x1b[2J", b"E\0\0\0\x18SFATAL\0M\x1b]0;title\x07\0\0"], ids=["garbage", "error"])
def test_a_stranger_on_the_databases_port_is_an_outage_and_cannot_control_the_terminal(answer: bytes) -> None:
    async def stranger(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1000)
        writer.write(answer)
        writer.close()

    async def main() -> None:
        async with await asyncio.start_server(stranger, "127.0.0.1", 0) as server:
            mode = "disable" if answer.startswith(b"E") else "require"
            session = PostgresSession(f"postgresql://u@127.0.0.1:{server.sockets[0].getsockname()[1]}/d?sslmode={mode}")
            with pytest.raises(StoreError, match="its primary runs") as raised:
                await asyncio.wait_for(session.open(), 60)
            assert str(raised.value).isprintable()

    asyncio.run(main())
