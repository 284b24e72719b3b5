"""PostgresStore with a real database that hangs, loses answers and changes its primary."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack

import psycopg
import pytest

from chaos.postgres import Postgres
from chaos.waiting import wait_for
from plesio.errors import Fenced, StoreError, UserError
from plesio.journal.store import Store
from plesio.journal.urls import open_store
from plesio.training.failover import checks

pytestmark = pytest.mark.engines
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


async def opened(stack: AsyncExitStack, url: str, name: str) -> Store:
    store = open_store(url, name)
    stack.push_async_callback(store.close)
    await store.open()
    return store


def test_a_commit_counts_once_and_only_when_the_standby_has_it_and_a_hanging_primary_is_left() -> None:
    async def scenario(database: Postgres) -> None:
        async def until(question: str) -> None:
            await asyncio.to_thread(wait_for, lambda: appending.done() or database.sql(question), question)

        async with AsyncExitStack() as stack:
            store = await opened(stack, database.url, "x")
            assert await store.risk() == ""
            epoch = await store.elect("a", 0)
            # Both make a commit visible that the standby lacks. The first loses the answer, the second reports success.
            for seq, interrupt in enumerate(("pg_terminate_backend", "pg_cancel_backend")):
                database.signal(1, signal.SIGSTOP)
                appending = asyncio.create_task(store.append(epoch, seq, b"blob"))
                await until(f"SELECT {interrupt}(pid) {WAITING} AND query LIKE '%INSERT%'")
                await until(f"SELECT count(*) {WAITING} AND query LIKE '%last_seq = last_seq%'")
                assert database.sql("SELECT last_seq FROM plesio_heads") == seq + 1 and not appending.done()
                database.signal(1, signal.SIGCONT)
                assert await appending == seq + 1
            database.signal(0, signal.SIGSTOP)
            appending = asyncio.create_task(store.append(epoch, 2, b"last"))
            await asyncio.to_thread(database.promote)
            assert await appending == 3
            assert await store.read(0) == [(1, b"blob"), (2, b"blob"), (3, b"last")]
            assert "no standby" in await store.risk()

    with Postgres(standby=True) as database:
        asyncio.run(scenario(database))


def test_one_of_many_candidates_wins_in_a_new_database_and_asynchronous_replication_is_reported() -> None:
    async def scenario(url: str) -> None:
        async with AsyncExitStack() as stack:
            stores = await asyncio.gather(*(opened(stack, url, "x") for _ in range(6)))
            ends = await asyncio.gather(*(s.elect(str(id(s)), 1000) for s in stores), return_exceptions=True)
            assert sorted(type(end).__name__ for end in ends) == [*[Fenced.__name__] * 5, "int"]
            assert await (await opened(stack, f"{url}?journal=other", "x")).elect("b", 1000) == 1
            assert "replicates asynchronously" in await stores[0].risk()

    with Postgres(standby=True, synchronous=False) as database:
        database.sql("CREATE USER plain PASSWORD 'plain'; GRANT CREATE ON SCHEMA public TO plain")
        asyncio.run(scenario(f"postgresql://plain:plain@{database.url.partition('@')[2]}"))


def test_the_journal_of_another_version_is_refused(postgres: Postgres) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            await (await opened(stack, postgres.url, "old")).elect("a", 0)
            postgres.sql("UPDATE plesio_heads SET layout = 1 WHERE name = 'old'")
            with pytest.raises(UserError, match="another version of plesio"):
                await opened(stack, postgres.url, "old")

    asyncio.run(scenario())


@pytest.mark.parametrize("write", ["renew", "append", "note"])
def test_an_election_fails_if_it_has_waited_for_a_write_of_the_leader(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, write: str
) -> None:
    monkeypatch.setattr("plesio.journal.postgres.GRACE_S", 1000.0, raising=False)

    async def until(question: str) -> None:
        await asyncio.to_thread(wait_for, lambda: postgres.sql(question), question)

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            leader, standby = [await opened(stack, postgres.url, f"stall-{write}") for _ in "ab"]
            await leader.elect("a", 1, 0)  # this lease expired in 1970
            with postgres.stalled():
                writing = asyncio.create_task(
                    leader.renew(1, 1e-6) if write == "renew"
                    else leader.append(1, 0, b"") if write == "append" else leader.put_note(1, "key", b"")
                )  # fmt: skip
                await until(f"SELECT count(*) {WAITING} AND application_name = 'plesio'")
                electing = asyncio.create_task(standby.elect("b", 2))
                await until("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'SET epoch'")
            await writing
            with pytest.raises(Fenced, match="from renewing"):
                await electing
            await leader.renew(1, 0)
            assert await standby.elect("b", 2) == 2, "a released lease needs no grace"

    asyncio.run(scenario())


def test_a_standby_that_has_lost_its_connection_gives_the_leader_a_grace(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plesio.journal.postgres.GRACE_S", 1000.0, raising=False)

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            store = await opened(stack, f"{postgres.url}?application_name=grace", "grace")
            await store.elect("a", 1, 0)
            postgres.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'grace'")
            with pytest.raises(Fenced, match="from renewing"):
                await store.elect("b", 2)
            assert await store.elect("a", 2) == 2

    asyncio.run(scenario())


def test_a_lost_leader_is_replaced_although_the_databases_clock_was_set_back(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plesio.journal.postgres.UNTOUCHED_S", 0.0, raising=False)
    monkeypatch.setattr("plesio.journal.postgres.GRACE_S", 0.0)

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            leader, standby = [await opened(stack, postgres.url, "set-back") for _ in "ab"]
            await leader.elect("a", 2, await leader.now_s() + 3600)
            for _ in range(2):  # as long as the leader renews its lease, it keeps it
                await leader.renew(1, 2)
                with pytest.raises(Fenced, match="still the leader"):
                    await standby.elect("b", 2)
            assert await standby.elect("b", 2) == 2
            await standby.elect("b", 2, await leader.now_s() + 3600)
            monkeypatch.setattr("plesio.journal.postgres.UNTOUCHED_S", 4.0)
            monkeypatch.setattr(checks, "UNTOUCHED_S", 4.0, raising=False)
            assert await checks._elect(leader, print) == 4, "`plesio resume` waits for such a lease, too"

    asyncio.run(scenario())


def test_a_leader_whose_election_was_lost_cannot_write_with_the_epoch_of_another(postgres: Postgres) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            old, new = [await opened(stack, postgres.url, "twice") for _ in "ab"]
            assert await old.elect("a", 0) == 1
            postgres.sql("DELETE FROM plesio_heads WHERE name = 'twice'")
            assert await new.elect("b", 0) == 1
            writes = (old.renew(1, 9), old.append(1, 0, b""), old.put_note(1, "key", b""), old.put_snapshot(1, 0, b""))
            for end in await asyncio.gather(*writes, return_exceptions=True):
                assert isinstance(end, Fenced) and "lost the election" in str(end)
            assert await new.append(1, 0, b"") == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("table", ["heads", "blobs", "notes"])
def test_a_table_that_a_restore_has_left_without_its_key_is_refused(postgres: Postgres, table: str) -> None:
    postgres.sql(f"CREATE DATABASE keyless_{table}")
    url = f"{postgres.url.rpartition('/')[0]}/keyless_{table}"

    async def scenario() -> None:
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            leader, empty = await opened(stack, url, "x"), await opened(stack, url, "empty")
            await leader.append(await leader.elect("a", 0), 0, b"blob")
            await leader.put_note(1, "key", b"note")
            with psycopg.connect(url) as restore:
                restore.execute(f"ALTER TABLE plesio_{table} DROP CONSTRAINT plesio_{table}_pkey CASCADE")
                restore.execute(f"INSERT INTO plesio_{table} SELECT * FROM plesio_{table}")
            for attempt in (leader.head, lambda: empty.elect("b", 0), lambda: opened(stack, url, "x")):
                with pytest.raises(UserError, match=f"primary key of plesio_{table} is missing.*End all hosts.*DROP TABLE"):
                    await attempt()

    asyncio.run(scenario())


def test_batches_that_a_restore_has_added_to_another_journal_are_refused(postgres: Postgres) -> None:
    async def scenario() -> None:
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            store = await opened(stack, postgres.url, "mixed")
            await store.append(await store.elect("a", 0), 0, b"blob")
            postgres.sql("INSERT INTO plesio_blobs VALUES ('mixed', 7, 'from the backup')")
            with pytest.raises(UserError, match="its entry 1 is followed by entry 7"):
                await store.read(0)
            with pytest.raises(UserError, match="is damaged: the table plesio_blobs has batch 7"):
                await opened(stack, postgres.url, "mixed")

    asyncio.run(scenario())


def test_the_connection_limit_of_the_primary_is_named_although_a_standby_answers(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("plesio.journal.postgres_session.SAY_S", 0.0)

    async def scenario(database: Postgres, url: str) -> None:
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            store = await opened(stack, url, "x")  # this takes the user's only connection
            with pytest.raises(StoreError, match=r"too many connections for role.*CONNECTION LIMIT"):
                await opened(stack, url, "x")
            renewing = asyncio.create_task(store.renew(await store.elect("a", 0), 1))  # this needs a second one
            while "CONNECTION LIMIT" not in capsys.readouterr().err:
                await asyncio.sleep(0.02)
            database.sql("ALTER USER few CONNECTION LIMIT -1")
            await renewing

    with Postgres(standby=True) as database:
        database.sql("CREATE USER few PASSWORD 'few' CONNECTION LIMIT 1; GRANT CREATE ON SCHEMA public TO few")
        wait_for(lambda: database.sql("SELECT count(*) FROM pg_roles WHERE rolname = 'few'", 1), "the standby has the user")
        asyncio.run(scenario(database, f"postgresql://few:few@{database.url.partition('@')[2]}"))


def test_tables_of_another_user_are_refused_and_an_open_schema_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(database: Postgres) -> None:
        def url(user: str) -> str:
            return f"postgresql://{user}:pw@{database.url.partition('@')[2]}"

        async with asyncio.timeout(60), AsyncExitStack() as stack:
            assert "REVOKE CREATE ON SCHEMA public FROM PUBLIC" in await (await opened(stack, url("other"), "x")).risk()
            database.sql("GRANT ALL ON plesio_heads, plesio_blobs, plesio_notes TO PUBLIC")
            for victim in (url("victim"), database.url):  # the second one is a superuser
                with pytest.raises(UserError, match=r"belongs to the database user 'other'.*PLESIO_TRUSTED_USERS=other"):
                    await opened(stack, victim, "x")
            await opened(stack, url("member"), "x")
            monkeypatch.setenv("PLESIO_TRUSTED_USERS", "other")
            database.sql("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
            assert "REVOKE" not in await (await opened(stack, url("victim"), "x")).risk()

    with Postgres() as database:
        database.sql("CREATE USER other PASSWORD 'pw'; CREATE USER victim PASSWORD 'pw'")
        database.sql("CREATE USER member PASSWORD 'pw' IN ROLE other; GRANT CREATE ON SCHEMA public TO PUBLIC")
        asyncio.run(scenario(database))


def test_another_user_cannot_pose_as_a_standby(postgres: Postgres) -> None:
    async def scenario() -> None:
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            store = await opened(stack, postgres.url, "posed")
            with psycopg.connect(f"postgresql://poser:pw@{postgres.url.partition('@')[2]}", autocommit=True) as poser:
                for name in (b"host:1".hex(), "zz"):
                    poser.execute(f"SELECT 1 -- standby of {b'posed'.hex()}: {name}")
                    assert await store.standbys() == []

    postgres.sql("CREATE USER poser PASSWORD 'pw'")
    asyncio.run(scenario())
