"""A pool whose journal is in PostgreSQL, as users start it. `chaos/standby/pool.py` adds the faults of machines."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import itertools
import json
import os
import signal
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import psycopg
import pytest

import plesio
from chaos.pool_verdict import read_facts
from chaos.postgres import PASSWORD, Postgres
from chaos.waiting import free_port, wait_for, wait_printed
from plesio.errors import CannotSend, UserError
from plesio.journal import postgres_session
from plesio.journal.lease import Candidate
from plesio.journal.postgres_session import PostgresSession
from plesio.journal.store import Store
from plesio.journal.urls import remember_store, store_of
from plesio.pool import standby as hosts
from plesio.pool.address import LEADER
from plesio.pool.client.embedded import attach
from plesio.pool.core.facts import TasksSubmitted
from plesio.pool.core.options import name_of
from plesio.runs import requests
from plesio.wire import token_file
from tests.pages import ROOT, Reader

pytestmark = pytest.mark.engines
WAIT_S = 150.0
JSON = {"Content-Type": "application/json"}


@contextlib.contextmanager
def host(folder: Path, name: str, url: str, until: str, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run `plesio up --dir NAME`, and wait until it has printed the text `until`."""
    output = folder / f"{name}.out"
    command = [sys.executable, "-m", "plesio", "up", "--dir", name, "--workers", "1", "--token-file", "token"]
    command += ["--listen", f"127.0.0.1:{free_port()}", *words]
    with output.open("w") as file:
        process = subprocess.Popen(command, cwd=folder, stderr=file, env=os.environ | {"PLESIO_STORE": url})
    try:
        wait_for(lambda: until in output.read_text() or process.poll() is not None, until)
        assert until in output.read_text()
        yield process
    finally:
        process.kill()
        process.wait()


def test_a_reader_can_follow_the_guide(postgres: Postgres, tmp_path: Path) -> None:
    page = tmp_path / "standby.md"
    page.write_text((ROOT / "docs/guides/standby.md").read_text().replace("spare:", "trainer:"))
    reader = Reader(tmp_path)
    reader.environment["PLESIO_STORE"] = postgres.url
    reader.follow(page)


def test_a_message_that_one_host_has_leased_over_http_is_settled_through_the_other(
    postgres: Postgres, tmp_path: Path
) -> None:
    url, (one, other) = f"{postgres.url}?journal=balanced", (free_port(), free_port())

    def post(port: int, path: str, **body: Any) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {(tmp_path / 'a/http-token').read_text().strip()}"}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
            connection.request("POST", f"/v1/queues/q/{path}", json.dumps(body), headers | JSON)
            answer = connection.getresponse()
            return answer.status, json.load(answer)

    def take(port: int) -> str:
        return str(post(port, "take", wait_s=60, lease_s=600)[1]["messages"][0]["id"])

    with (
        host(tmp_path, "a", url, "joined the pool", "--http", str(one)),
        host(tmp_path, "b", url, "is a standby", "--standby", "--http", str(other)),
        attach(tmp_path / "a") as client,
    ):
        client.queue("q").put_many(["first", "second"])
        first = take(one)
        assert post(other, f"messages/{first}/nack")[0] == 200
        assert take(other) == first
        assert post(one, f"messages/{first}/ack")[0] == 200, "although this host remembers its earlier lease"
        assert post(one, f"messages/{first}/ack")[0] == 404
        with (message := client.queue("q").get(WAIT_S)) as value:
            assert value == "second"
            assert post(other, f"messages/{name_of(message.id)}/ack")[0] == 404, "it was not taken over HTTP"


def test_a_standby_with_tls_keeps_values_and_delays_and_shows_no_secret(
    postgres: Postgres, tmp_path: Path, typed_in: Callable[..., Any]
) -> None:
    url, ports, value = f"{postgres.url}?journal=tls&sslmode=disable", (free_port(), free_port()), os.urandom(3_000_001)
    typed_in(tmp_path, "cert", "certs", "--host", "a")
    tls = ",".join(str(tmp_path / "certs" / name) for name in ("a.pem", "a-key.pem", "ca.pem"))
    first, second = (("--tls", tls, "--listen", f"127.0.0.1:{port}") for port in ports)
    both = ",".join(f"127.0.0.1:{port}" for port in ports)
    with (
        host(tmp_path, "a", url, "joined the pool", *first) as leader,
        host(tmp_path, "b", url, "joined the pool", "--standby", *second) as standby,
    ):
        with plesio.connect(both, token_file=str(tmp_path / "token"), tls=tls) as client, attach(tmp_path / "b") as local:
            assert local.submit("os:getenv", "PLESIO_STORE").result(WAIT_S) is None
            client.queue("large").put({"bytes": value, "array": np.arange(300_000)})
            late = client.submit("os:getpid", delay_s=3600)
            client.flush()
            leader.kill()
            wait_for(lambda: "this machine leads" in (tmp_path / "b.out").read_text(), "the standby takes over")
            assert client.submit("zlib:crc32", value).result(WAIT_S) == zlib.crc32(value)
            message = local.queue("large").get(WAIT_S)
            assert message.value["bytes"] == value and (message.value["array"] == np.arange(300_000)).all()
            message.ack(wait=True)
            assert not late.done()
            with pytest.raises(CannotSend, match="too large for the database"):
                client.submit("builtins:len", np.zeros(1025 << 20, np.uint8))
            with pytest.raises(UserError, match="cannot host training runs"):
                requests.rows(client)
        notes = "SELECT string_agg(key, ' ' ORDER BY key) FROM plesio_notes WHERE name = 'tls'"
        wait_for(lambda: postgres.sql(notes) == "id token", "the large values are deleted from the database")
        standby.send_signal(signal.SIGINT)
        assert standby.wait(WAIT_S) == 0
    times_s = [fact.at_s for fact in read_facts(tmp_path / "b") if isinstance(fact, TasksSubmitted)]
    assert max(abs(time.time() - at_s) for at_s in times_s) < 86400, "the pool's clock depends on a machine's uptime"
    texts = {path: path.read_text(errors="replace") for path in tmp_path.rglob("*") if path.is_file()}
    assert {(path.name, path.stat().st_mode & 0o777) for path in texts if PASSWORD in texts[path]} == {("store", 0o600)}
    assert not [text for text in texts.values() if "Traceback" in text]
    blobs = postgres.sql("SELECT array_agg(blob) FROM plesio_notes WHERE name = 'tls'")
    assert token_file.read(tmp_path / "token") not in str(blobs)
    with pytest.raises(UserError, match="start it with `plesio up"):
        plesio.connect(folder=tmp_path / "b")


def test_a_host_with_another_token_is_refused(postgres: Postgres, tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    url = f"{postgres.url}?journal=tokens"
    token_file.read_or_create(tmp_path / "other")
    with (
        host(tmp_path, "early", url, "the journal is empty", "--standby", "--token-file", "other") as early,
        host(tmp_path, "a", url, "joined the pool"),
    ):
        assert early.wait(WAIT_S) == 2 and "has another token" in (tmp_path / "early.out").read_text()
        assert "has another token" in typed_in(tmp_path, "up", "--store", url, "--token-file", "other", code=2)
        assert "is missing; copy it" in typed_in(tmp_path, "up", "--store", url, code=2)


def test_a_host_follows_no_leader_until_it_has_checked_the_token(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, check, checks = f"{postgres.url}?journal=unchecked", hosts.check_token, itertools.count()
    remember_store(tmp_path, url, hosts.JOURNAL)

    async def check_while_the_leader_starts(store: Store, token: str) -> bool:
        if (count := next(checks)) == 0:
            await store.elect("elsewhere:1 (0)", 60.0)
        elif count == 3:
            await store.put_note(1, hosts.TOKEN_NOTE, b"of another token")
        return await check(store, token)

    monkeypatch.setattr(hosts, "check_token", check_while_the_leader_starts)
    tracking = hosts.track_leader(tmp_path, "mine", Candidate("here:1 (0)", True), "here:1", print)
    with pytest.raises(UserError, match="has another token"):
        asyncio.run(asyncio.wait_for(tracking, WAIT_S))
    assert not (tmp_path / LEADER).exists()


def test_a_restarted_host_does_not_send_its_slots_to_its_former_process(postgres: Postgres, tmp_path: Path) -> None:
    remember_store(tmp_path, f"{postgres.url}?journal=restarted", hosts.JOURNAL)

    async def main() -> None:
        await (store := hosts.store_of(tmp_path)).open()
        said: asyncio.Queue[str] = asyncio.Queue()
        await store.elect("here:1 (former)", 0.0)
        await store.put_note(1, hosts.TOKEN_NOTE, hosts.derived("token", hosts.TOKEN_NOTE).encode())
        own = Candidate("here:1 (new)", False)
        tracking = asyncio.create_task(hosts.track_leader(tmp_path, "token", own, "127.0.0.1:1", said.put_nowait))
        while "the lease of here:1" not in await said.get():
            pass
        assert not (tmp_path / LEADER).exists()
        await store.elect(own.name, 60.0)
        while "leads the pool" not in await said.get():
            pass
        tracking.cancel()
        await store.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))
    assert (tmp_path / LEADER).read_text() == "2 127.0.0.1:1\n"


def test_a_host_that_has_missed_a_change_of_the_token_ends(postgres: Postgres, tmp_path: Path) -> None:
    remember_store(tmp_path, f"{postgres.url}?journal=changed", hosts.JOURNAL)

    async def main() -> None:
        await (store := hosts.store_of(tmp_path)).open()
        said: asyncio.Queue[str] = asyncio.Queue()
        await store.elect("elsewhere:1 (0)", 0.0)
        await store.put_note(1, hosts.TOKEN_NOTE, hosts.derived("old", hosts.TOKEN_NOTE).encode())
        own = Candidate("here:1 (0)", True)
        tracking = asyncio.create_task(hosts.track_leader(tmp_path, "old", own, "", said.put_nowait))
        while "elsewhere:1" not in await said.get():
            pass
        await store.put_note(1, hosts.TOKEN_NOTE, b"of the new token")
        await store.elect("elsewhere:1 (1)", 60.0)
        await store.close()
        await tracking

    with pytest.raises(UserError, match="has another token"):
        asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_an_outage_is_reported_with_each_reason_and_ends_with_the_last_session(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(postgres_session, "SAY_S", 0.0)
    sessions, printed = [postgres_session.PostgresSession(postgres.url) for _ in range(2)], []
    reasons, connect = dict.fromkeys(sessions, "refused"), postgres_session.PostgresSession._connect

    async def connect_or_fail(session: Any, patient: bool) -> Any:
        if session in reasons:
            raise psycopg.OperationalError(reasons[session])
        return await connect(session, patient)

    async def until_printed(text: str, count: int) -> None:
        while "".join(printed).count(text) < count:
            await asyncio.sleep(0.05)
            printed.append(capsys.readouterr().err)

    async def main() -> None:
        first, second = (asyncio.create_task(session.run("SELECT 1")) for session in sessions)
        await until_printed("refused", 2)
        reasons[sessions[1]] = "no pg_hba.conf entry"
        await until_printed("no pg_hba.conf entry", 1)
        for session, task, ends in zip(sessions, (first, second), (False, True), strict=True):
            del reasons[session]
            await task
            await session.close()
            assert ("works again" in capsys.readouterr().err) == ends

    monkeypatch.setattr(postgres_session.PostgresSession, "_connect", connect_or_fail)
    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_standby_that_other_machines_cannot_reach_is_refused(postgres: Postgres, tmp_path: Path) -> None:
    remember_store(tmp_path, f"{postgres.url}?journal=loopback", hosts.JOURNAL)

    async def track() -> None:
        store = store_of(tmp_path)
        await store.open()
        epoch = await store.elect("10.0.0.2:7710 (0)", 600.0)
        await store.put_note(epoch, hosts.TOKEN_NOTE, hosts.derived("mine", hosts.TOKEN_NOTE).encode())
        await store.close()
        await hosts.track_leader(tmp_path, "mine", Candidate("127.0.0.1:7710 (1)", True), "127.0.0.1:7710", print)

    with pytest.raises(UserError, match="could not reach this host"):
        asyncio.run(asyncio.wait_for(track(), 30))


def test_a_standby_says_what_keeps_it_from_taking_over(postgres: Postgres, tmp_path: Path) -> None:
    remember_store(tmp_path, f"{postgres.url}?journal=obstacle", hosts.JOURNAL)

    def say(text: str) -> None:
        if "cannot take over" in text:
            raise LookupError(text)

    own = Candidate("here:1 (0)", True, obstacle=lambda: "its certificate has expired")
    with pytest.raises(LookupError, match="its certificate has expired"):
        asyncio.run(asyncio.wait_for(hosts.track_leader(tmp_path, "mine", own, "here:1", say), 30))


def test_a_leader_with_an_expired_certificate_says_that_it_accepts_nobody(postgres: Postgres, tmp_path: Path) -> None:
    remember_store(tmp_path, f"{postgres.url}?journal=expired", hosts.JOURNAL)
    own = Candidate("here:1 (0)", obstacle=lambda: "its certificate has expired")

    def say(text: str) -> None:
        if "its certificate has expired" in text:
            raise LookupError(text)

    async def main() -> None:
        await (store := hosts.store_of(tmp_path)).open()
        await store.elect(own.name, 60.0)
        await store.close()
        await hosts.track_leader(tmp_path, "mine", own, "here:1", say)

    with pytest.raises(LookupError, match="leads the pool, but accepts no new connections"):
        asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_wrong_uses_are_refused_without_the_password(
    postgres: Postgres, tmp_path: Path, typed_in: Callable[..., Any]
) -> None:
    (tmp_path / "journal.db").touch()
    for url, code, reason in (
        (f"mysql://me:{PASSWORD}@db/x", 2, "not the URL of a PostgreSQL database"),
        (f"postgresql://me:a@{PASSWORD}@db/x", 2, "write %40"),
        (f"postgresql://me:{PASSWORD}%zz@db/x", 2, "malformed"),
        (f"postgresql://me:{PASSWORD}%ff@db/x", 2, "malformed"),
        (postgres.url.replace(PASSWORD, f"{PASSWORD}x"), 2, "password authentication failed"),
        (f"{postgres.url}?sslmode=verify-full", 1, "SSL was required"),
        (f"{postgres.url}x", 2, "does not exist"),
        (f"postgresql://me:{PASSWORD}@127.0.0.1:1/x", 1, "check that its primary runs"),
        (f"{postgres.url}?journal=unused", 2, "has its own journal; omit --store and unset PLESIO_STORE"),
    ):
        said = typed_in(tmp_path, "up", "--dir", ".", "--store", url, code=code)
        assert reason in said and PASSWORD not in said
    assert "--standby needs" in typed_in(tmp_path, "up", "--standby", code=2)


def test_a_reload_of_the_servers_settings_cannot_weaken_commits(postgres: Postgres) -> None:
    async def setting() -> Any:
        await (session := PostgresSession(postgres.url)).open()
        try:
            return await session.run("SELECT setting, source FROM pg_settings WHERE name = 'synchronous_commit'")
        finally:
            await session.close()

    assert asyncio.run(setting()) == [("on", "session")]


def test_a_host_that_starts_again_waits_for_its_database(postgres: Postgres, tmp_path: Path) -> None:
    postgres.sql("CREATE DATABASE boots OWNER plesio")
    url = f"{postgres.url.rpartition('/')[0]}/boots"
    with host(tmp_path, "a", url, "leads the pool") as first:
        first.terminate()
        first.wait(WAIT_S)
    postgres.sql("ALTER DATABASE boots SET default_transaction_read_only = on")
    with host(tmp_path, "a", url, "waiting: cannot use the database"):
        postgres.sql("ALTER DATABASE boots RESET default_transaction_read_only")
        wait_for(lambda: "leads the pool (epoch 2)" in (tmp_path / "a.out").read_text(), "the host leads", WAIT_S)


def test_a_host_warns_if_its_database_comes_back_empty(postgres: Postgres, tmp_path: Path) -> None:
    for number, (name, warns) in enumerate([("before", False), ("before", False), ("emptied", True)]):
        if number != 1:
            postgres.sql(f"CREATE DATABASE {name} OWNER plesio")
        with host(tmp_path, "a", f"{postgres.url.rpartition('/')[0]}/{name}", "leads the pool") as process:
            process.terminate()
            process.wait(WAIT_S)
        assert ("has seen epoch" in (said := (tmp_path / "a.out").read_text())) == warns
    assert "the database's journal is empty" in said


def test_a_pool_waits_for_a_database_that_hangs_and_says_so(postgres: Postgres, tmp_path: Path) -> None:
    with host(tmp_path, "a", f"{postgres.url}?journal=hangs", "joined the pool"), attach(tmp_path / "a") as client:
        postgres.signal(0, signal.SIGSTOP)
        try:
            future = client.submit("math:gcd", 12, 18)
            wait_for(lambda: "waiting for the database" in (tmp_path / "a.out").read_text(), "the host says that it waits")
            assert not future.done()
        finally:
            postgres.signal(0, signal.SIGCONT)
        assert future.result(WAIT_S) == 6


def test_a_pool_says_that_its_database_reads_but_does_not_commit(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("plesio.pool.client.connection.WARN_S", 1.0)
    output = (tmp_path / "a.out").read_text
    with host(tmp_path, "a", f"{postgres.url}?journal=stalls", "joined the pool"), attach(tmp_path / "a") as client:
        with postgres.stalled():
            future = client.submit("math:gcd", 12, 18)
            wait_for(lambda: "its disk and its synchronous standby" in output(), "the host says that it waits")
            wait_printed("has not stored new tasks")
        assert future.result(WAIT_S) == 6
        wait_for(lambda: "the database works again" in output(), "the host says that the wait is over")


def test_a_consumer_says_that_its_pool_does_not_answer(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("plesio.pool.client.requirements.ASK_S", 0.1)
    with host(tmp_path, "a", f"{postgres.url}?journal=gets", "joined the pool"), attach(tmp_path / "a") as client:
        queue = client.queue("orders")
        with ThreadPoolExecutor() as threads, postgres.stalled():
            queue.put("tea")
            future = threads.submit(queue.get, WAIT_S)
            wait_printed("no messages can arrive, because the pool does not answer")
        with future.result() as value:
            assert value == "tea"


def test_calls_of_locks_and_counters_say_that_they_wait_for_the_pool_and_blame_no_holder(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("plesio.pool.client.lock_calls.NOTICE_S", 0.2)
    monkeypatch.setattr("plesio.pool.client.lock_calls.SILENT_S", 0.2)
    with host(tmp_path, "a", f"{postgres.url}?journal=calls", "joined the pool"), attach(tmp_path / "a") as client:
        for call in (client.counter("n").add, client.lock("x").acquire):
            with ThreadPoolExecutor() as threads, postgres.stalled():
                capsys.readouterr()
                future = threads.submit(call)
                wait_printed("event or barrier is waiting")
            assert future.result()
        client.ask("waiting", timeout=WAIT_S)  # the pool answers the client's earlier queries first
        assert "held by" not in capsys.readouterr().err


@pytest.mark.slow
def test_a_leader_says_when_a_standby_comes_and_when_it_hangs(postgres: Postgres, tmp_path: Path) -> None:
    url, address, output = f"{postgres.url}?journal=counted", f"127.0.0.1:{free_port()}", (tmp_path / "a.out").read_text
    with host(tmp_path, "a", url, "this pool has no standby"), attach(tmp_path / "a") as client:
        assert client.ask("load", timeout=WAIT_S)["standbys"] == 0
        postgres.sql("UPDATE plesio_heads SET expires_s = expires_s + 3600 WHERE name = 'counted'")  # no take-over
        with host(tmp_path, "b", url, "is a standby", "--standby", "--listen", address) as standby:
            wait_for(lambda: f"standbys of this pool: {address}\n" in output(), "the leader names the standby", WAIT_S)
            wait_for(lambda: client.ask("load", timeout=WAIT_S)["standbys"] == 1, "the metric counts it", WAIT_S)
            for pid in (standby.pid, *Path(f"/proc/{standby.pid}/task/{standby.pid}/children").read_text().split()):
                os.kill(int(pid), signal.SIGSTOP)
            wait_for(lambda: "has no standby" in output().rpartition(address)[2], "the leader misses it", WAIT_S)
            wait_for(lambda: client.ask("load", timeout=WAIT_S)["standbys"] == 0, "the metric misses it", WAIT_S)


def test_a_server_that_only_reads_is_called_a_standby(
    postgres: Postgres, tmp_path: Path, typed_in: Callable[..., Any]
) -> None:
    url = f"{postgres.url}?options=-cdefault_transaction_read_only%3Don"
    assert "only a standby or a read-only server answers" in typed_in(tmp_path, "up", "--store", url, code=1)


def coordinators_of(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(x) for x in children if os.path.realpath(f"/proc/{x}/fd/2").endswith("coordinator.log")]


def test_the_task_of_a_host_whose_coordinator_fails_runs_again(postgres: Postgres, tmp_path: Path) -> None:
    url, began = f"{postgres.url}?journal=expelled", tmp_path / "began"
    (tmp_path / "jobs.py").write_text(
        "import os, time\ndef work():\n    if not os.path.exists('began'):\n        os.mkdir('began')\n"
        "        time.sleep(600)\n    return 'done'\n"
    )
    with host(tmp_path, "a", url, "this machine leads", "--workers", "0"), attach(tmp_path / "a") as client:
        postgres.sql("CREATE USER expelled PASSWORD 'old'; GRANT ALL ON plesio_heads, plesio_blobs TO expelled")
        postgres.sql("GRANT ALL ON plesio_notes TO expelled")
        with host(tmp_path, "b", f"postgresql://expelled:old@{url.partition('@')[2]}", "is a standby", "--standby") as b:
            future = client.submit("jobs:work")
            wait_for(began.exists, "the task runs", WAIT_S)
            postgres.sql("ALTER USER expelled PASSWORD 'new'")
            wait_for(lambda: coordinators_of(b.pid), "the standby has a coordinator", WAIT_S)
            os.kill(coordinators_of(b.pid)[0], signal.SIGKILL)
            assert b.wait(WAIT_S) == 2
        with host(tmp_path, "c", url, "is a standby", "--standby"):
            assert future.result(WAIT_S) == "done"
