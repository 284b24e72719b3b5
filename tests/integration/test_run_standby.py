"""Training runs whose journal is in a real PostgreSQL. chaos/standby/runs.py injects the faults."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from chaos.postgres import PASSWORD, Postgres
from chaos.processes import send_signal, visible_text
from chaos.run_processes import Command, EventWatcher
from chaos.waiting import free_port, wait_for
from plesio.clock import SystemClock
from plesio.errors import TokenRefused
from plesio.journal.journal import Compaction
from plesio.journal.postgres import PostgresStore
from plesio.journal.urls import remember_store
from plesio.training import coordinator
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.core.names import proof
from plesio.training.core.spec import RunSpec
from plesio.training.failover.checks import check_resume, check_standby
from plesio.training.failover.lease_file import LeaseFile
from plesio.training.learner.connection import LearnerConnection, LearnerIdentity
from plesio.training.learner.meter import Meter
from plesio.training.remote.files import RemoteFiles
from plesio.training.reports.events import read_events
from plesio.training.reports.files import replace
from plesio.training.reports.history import fold
from plesio.training.strategies.text import parse
from plesio.wire import channel as wire
from plesio.wire import token_file
from plesio.wire.server import serve
from tests.integration.test_s3_folders import URL, WAIT_S, Cloud, ended
from tests.integration.test_s3_folders import cloud as cloud
from tests.pages import ROOT, blocks

pytestmark = pytest.mark.engines
TABLES = ("heads", "blobs", "notes")
GUIDE = "".join(blocks("docs/guides/standby.md", "sh"))
LEADER, STANDBY = (line.removeprefix("plesio ") for line in GUIDE.splitlines() if URL in line)


def says(command: Command, text: str) -> None:
    wait_for(lambda: text in command.errors.read_text() or command.process.poll() is not None, text, WAIT_S)
    assert text in command.errors.read_text()


def has_joined(leader: coordinator.RunCoordinator, name: str) -> bool:
    """Return whether the join is committed. The leader's state shows a member earlier."""
    is_written = leader.events.written == leader.journal.seq
    return is_written and any(x["type"] == "MemberJoined" and x["name"] == name for x in read_events(leader.run_dir))


def pin_lease(postgres: Postgres, run: str) -> None:
    """Let the lease last until its holder releases it, so that a busy machine causes no take-over."""
    postgres.sql(f"UPDATE plesio_heads SET expires_s = 1e12 WHERE starts_with(name, 'run-{run}-')")


def test_a_run_on_s3_with_tls_is_handed_over_and_shows_no_secret(
    postgres: Postgres, cloud: Cloud, typed_in: Callable[..., Any]
) -> None:
    root = cloud.root
    typed_in(root, "cert", "certs", "--host", "a")
    options = f"--learners 1 --tls ../certs/a.pem,../certs/a-key.pem,../certs/ca.pem --token-file {root}/token"

    def start(machine: str, words: str) -> Command:
        words = words.replace("0.0.0.0:7700", f"127.0.0.1:{free_port()}").replace("--token-file token", options)
        return cloud.command(machine, words, hold=True, PLESIO_STORE=f"{postgres.url}?sslmode=disable")

    leader = start("a", LEADER)
    events = cloud.wait_for_commit("a", leader)
    pin_lease(postgres, "first")
    standby = start("b", STANDBY)
    says(leader, "standbys of this run: 127.0.0.1")
    says(standby, "a take-over waits up to 60 s")  # because of the pinned lease
    for pid in set(standby.processes()) - {standby.process.pid}:
        assert PASSWORD not in visible_text(pid)
    leader.process.terminate()
    assert "handing the run over" in ended(leader, 0)
    (root / "b/hold").unlink()
    assert "has taken over the run" in ended(standby, 0)
    cloud.check_result(events)
    assert json.loads(cloud.fs.cat(f"{URL}/summary.json"))["learners"][0]["busy_s"] > 0, "the metrics of learner-0 are kept"
    note = postgres.sql("SELECT blob FROM plesio_notes WHERE key = 'leader' AND starts_with(name, 'run-first-')")
    assert isinstance(note, bytes) and token_file.read(root / "token").encode() not in note
    local = [path.read_bytes() for path in root.rglob("*") if path.is_file() and path.name != "store"]
    for content in (*local, *map(cloud.fs.cat, cloud.fs.find(URL))):
        assert PASSWORD.encode() not in content and json.loads(note)["secret"].encode() not in content


def test_unfit_standbys_are_refused_and_ctrl_c_stops_both_machines(
    postgres: Postgres, tmp_path: Path, typed_in: Callable[..., Any], request: pytest.FixtureRequest
) -> None:
    def start(name: str, words: str) -> Command:
        command = Command(f"{name}-{free_port()}", words.split(), tmp_path, {})
        request.addfinalizer(command.kill_all)
        return command

    (tmp_path / "hold").touch()
    options = f"--store {postgres.url} --dir shared/two --token-file token --learners 1 {ROOT}/tests/scripts/held.py"
    leader, events = start("leader", f"run {options}"), EventWatcher(tmp_path / "runs/two")
    wait_for(lambda: events.of("VersionCommitted"), "the first commit", WAIT_S)
    shutil.copytree(tmp_path / "shared", tmp_path / "copy", ignore=shutil.ignore_patterns("snapshot-*", "*.tmp"))
    token_file.read_or_create(tmp_path / "other")
    for right, wrong, message in [
        ("shared/two", "copy/two", "cannot see the leader's snapshot"), ("shared/two", "empty/two", "sees no run"),
        ("-file token", "-file other", "does not contain the run's token"), ("--dir shared/two", "", "--standby needs"),
        (postgres.url, f"{postgres.url}?journal=none", "has no journal of the run"),
    ]:  # fmt: skip
        said = typed_in(tmp_path, "run", "--standby", *options.replace(right, wrong).split(), code=2)
        assert message in said and ("--rewind" in said) == (wrong == "copy/two")
    assert "name the same database" in typed_in(tmp_path, "resume", "shared/two", "--runs", "c", code=2)
    pin_lease(postgres, "two")
    resume = f"resume shared/two --runs c --store {postgres.url}"
    assert "is still running" in typed_in(tmp_path, *resume.split(), code=2)

    spec = tmp_path / "runs/two/run.json"  # not the shared file, because the leader's next upload would replace it
    replace(spec, json.dumps(json.loads(spec.read_text()) | {"used_tls": True}).encode())
    wait_for(lambda: json.loads((tmp_path / "shared/two/run.json").read_text()).get("used_tls"), "the upload", WAIT_S)
    standby = start("standby", f"run --standby --listen 127.0.0.1:{free_port()} {options}")
    says(standby, "this run has used --tls before")
    wait_for(lambda: len({event["name"] for event in events.of("MemberJoined")}) == 2, "the standby trains", WAIT_S)
    says(leader, "standbys of this run")
    os.kill(leader.wait_for_process("coordinator"), signal.SIGKILL)
    wait_for(lambda: len(events.of("LeaderElected")) == 2, "the leader's coordinator is back", WAIT_S)
    pin_lease(postgres, "two")
    wait_for(lambda: standby.errors.read_text().count("is a standby") > 1, "the standby is connected again", WAIT_S)
    wait_for(lambda: events.of("VersionMerged", "", events.of("LeaderElected")[1]["unix_s"]), "a merge", WAIT_S)
    leader.process.send_signal(signal.SIGINT)
    assert "the run is stopped" in ended(leader, 0) and "the leader is stopping the run" in ended(standby, 0)
    (tmp_path / "hold").unlink()
    ended(start("resume", resume), 0)
    units = json.loads((tmp_path / "shared/two/summary.json").read_text())["units"]
    assert [units[key] for key in ("applied", "lost", "duplicated")] == [600, 0, 0]
    assert "is finished" in typed_in(tmp_path, "run", "--standby", *options.split(), code=2)


def test_with_two_primaries_the_former_leader_ends(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    def start(words: str, server: int) -> Command:
        url = re.sub(r"@.*/", f"@127.0.0.1:{database.ports[server]}/", database.url)
        command = Command(f"on-{server}", words.split(), tmp_path, {"PLESIO_STORE": url})
        request.addfinalizer(command.kill_all)
        return command

    (tmp_path / "hold").touch()
    with Postgres(standby=True, synchronous=False) as database:
        former = start(f"run --dir shared/split --keep-snapshots 1000 --learners 1 {ROOT}/tests/scripts/held.py", 0)
        events = EventWatcher(tmp_path / "runs/split")
        wait_for(lambda: events.of("VersionCommitted"), "the first commit", WAIT_S)
        written = database.sql("SELECT pg_current_wal_lsn()")
        wait_for(lambda: database.sql(f"SELECT pg_last_wal_replay_lsn() >= '{written}'", 1), "the replica has it", WAIT_S)
        database.promote()
        database.sql("UPDATE plesio_heads SET expires_s = 0")
        later = start("resume shared/split --runs other", 1)
        assert "two primaries" in ended(former, 75)
        (tmp_path / "hold").unlink()
        ended(later, 0)
    assert json.loads((tmp_path / "shared/split/summary.json").read_text())["units"]["applied"] == 600


def test_a_standby_that_has_missed_the_end_of_the_run_ends_and_keeps_the_report(
    postgres: Postgres, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    def start(name: str, words: str) -> Command:
        options = f"--store {postgres.url} --dir shared/missed --token-file token --learners 1 {ROOT}/tests/scripts/held.py"
        command = Command(f"{name}-{free_port()}", f"{words} {options}".split(), tmp_path, {})
        request.addfinalizer(command.kill_all)
        return command

    (tmp_path / "hold").touch()
    leader, events = start("leader", "run"), EventWatcher(tmp_path / "runs/missed")
    wait_for(lambda: events.of("VersionCommitted"), "the first commit", WAIT_S)
    pin_lease(postgres, "missed")
    standby = start("standby", f"run --standby --listen 127.0.0.1:{free_port()}")
    wait_for(lambda: len({event["name"] for event in events.of("MemberJoined")}) == 2, "the standby trains", WAIT_S)
    says(standby, "this machine is a standby")
    for pid in (frozen := standby.processes()):
        send_signal(pid, signal.SIGSTOP)
    (tmp_path / "hold").unlink()
    ended(leader, 0)
    reports = [tmp_path / "shared/missed" / name for name in ("summary.json", "trace.json", "report.html")]
    before = [path.read_bytes() for path in reports]
    for pid in frozen:
        send_signal(pid, signal.SIGCONT)
    assert "finished" in ended(standby, 0)
    assert [path.read_bytes() for path in reports] == before


def test_a_standby_that_starts_while_nobody_leads_follows_the_next_leader_and_refuses_an_older_journal(
    postgres: Postgres, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    def start(words: str) -> Command:
        options = f"--store {postgres.url} --dir shared/next --token-file token --learners 1 --start-rounds 0"
        words = f"{words} {options} --strategy localsgd(every=1) {ROOT}/tests/scripts/held.py"
        command = Command(f"next-{free_port()}", words.split(), tmp_path, {})
        request.addfinalizer(command.kill_all)
        return command

    (tmp_path / "hold").touch()
    lost, row = start("run"), "WHERE starts_with(name, 'run-next-')"
    wait_for(lambda: EventWatcher(tmp_path / "runs/next").of("VersionCommitted"), "the first commit", WAIT_S)
    pin_lease(postgres, "next")
    lost.kill_all()
    standbys = {name: start(f"run --standby --runs {name}") for name in "bc"}

    def both_wait() -> bool:
        pin_lease(postgres, "next")  # a lease also ends if nobody touches it for a minute
        return all("no coordinator leads the run" in x.errors.read_text() for x in standbys.values())

    wait_for(both_wait, "both standbys wait", WAIT_S)
    postgres.sql(f"UPDATE plesio_heads SET expires_s = 0 {row}")
    wait_for(lambda: postgres.sql(f"SELECT expires_s FROM plesio_heads {row}"), "a standby has the lease", WAIT_S)
    pin_lease(postgres, "next")
    wait_for(lambda: any("taken over" in x.errors.read_text() for x in standbys.values()), "the take-over", WAIT_S)
    other, leader = sorted(standbys, key=lambda name: "taken over" in standbys[name].errors.read_text())
    says(standbys[other], "this machine is a standby")
    says(standbys[leader], "standbys of this run: 127.0.0.1")
    events = EventWatcher(tmp_path / leader / "next-standby")
    wait_for(lambda: len({event["name"] for event in events.of("MemberJoined")}) == 3, "both standbys train", WAIT_S)

    def commits(more: int) -> list[str]:
        before = len(events.of("VersionCommitted"))
        wait_for(lambda: len(events.of("VersionCommitted")) >= before + more, "more commits", WAIT_S)
        return [event["snapshot"].removesuffix("safetensors") for event in events.of("VersionCommitted")]

    commits(1)
    backups = "; ".join(f"CREATE TABLE next_{x} AS SELECT * FROM plesio_{x} {row}" for x in TABLES)
    postgres.sql(f"BEGIN ISOLATION LEVEL REPEATABLE READ; {backups}; COMMIT")
    first, *pruned, _ = commits(3)
    standbys[leader].kill_all()
    for path in (tmp_path / "shared/next/snapshots").iterdir():
        if path.name.startswith(tuple(set(pruned) - {first})):
            path.unlink()
    restores = "; ".join(f"INSERT INTO plesio_{x} SELECT * FROM next_{x}" for x in TABLES)
    postgres.sql(f"DELETE FROM plesio_heads {row}; {restores}; UPDATE plesio_heads SET expires_s = 0 {row}")
    wait_for(lambda: standbys[other].process.poll() or "not repeat" in standbys[other].errors.read_text(), "an end", WAIT_S)
    assert "does not repeat the data" not in standbys[other].errors.read_text()
    assert "probably lost acknowledged writes" in (said := ended(standbys[other], 76)) and "--rewind" in said


def test_a_run_tells_of_a_visible_password_and_of_a_database_that_stalls_or_loses_batches(
    postgres: Postgres, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    (tmp_path / "hold").touch()
    words = f"run --store {postgres.url} --name lossy --learners 1 {ROOT}/tests/scripts/held.py"
    leader, events = Command(f"lossy-{free_port()}", words.split(), tmp_path, {}), EventWatcher(tmp_path / "runs/lossy")
    request.addfinalizer(leader.kill_all)
    wait_for(lambda: events.of("VersionCommitted"), "the first commit", WAIT_S)
    assert "can see the password" in leader.errors.read_text()
    with postgres.stalled():
        says(leader, "its disk and its synchronous standby")
    says(leader, "the database works again")
    postgres.sql("UPDATE plesio_heads SET last_seq = 0 WHERE starts_with(name, 'run-lossy-')")
    (tmp_path / "hold").unlink()
    said = ended(leader, 76)
    assert re.search(r"the database lost \d+ acknowledged batches", said) and "has taken over" not in said


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not condition():
            await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def leading(postgres: Postgres, folder: Path) -> AsyncIterator[tuple[coordinator.RunCoordinator, int]]:
    """Run a coordinator in this folder. Yield it and its port."""
    folder.mkdir(exist_ok=True)
    remember_store(folder, postgres.url, folder.parent.name)
    LeaseFile(folder).create()
    leader = coordinator.RunCoordinator(folder, RunSpec(run="r", learners=1, schedule=parse("sync")), "t", SystemClock())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(leader.run(listener, "own", folder.name))
        try:
            await until(lambda: LeaseFile(folder).is_held() or task.done())
            yield leader, listener.getsockname()[1]
        finally:
            leader.stopping.set()
            await task


@pytest.mark.parametrize("thin_bytes", [1 << 20, 2000])
def test_a_successor_has_the_events_that_the_journal_has_deleted(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, thin_bytes: int
) -> None:
    monkeypatch.setattr(coordinator, "COMPACTION", Compaction(batches=7))

    async def check() -> None:
        async with leading(postgres, tmp_path / "a") as (first, _):
            first.events.thin_bytes = first.events.thin_at_bytes = thin_bytes
            for n in range(30):
                first.inbox.put_nowait(s.Join(f"m{n}", "x", "model", 1))
                await until(lambda seq=n + 2: first.events.written == seq)  # type: ignore[misc]
        async with leading(postgres, tmp_path / "b") as (second, _):
            assert len(await second.journal.since(0)) < 7

    asyncio.run(check())
    history = fold(read_events(tmp_path / "b"))
    assert (len(history.joins), history.coordinator_starts, history.left_out > 0) == (30, 2, thin_bytes == 2000)


@pytest.mark.parametrize("skew_s", [0.0, 7200.0, -7200.0])
def test_a_take_over_by_a_machine_with_a_wrong_clock_does_not_change_how_long_a_run_took(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, skew_s: float
) -> None:
    true_s = time.time

    async def lead(name: str, *skews_s: float) -> None:
        monkeypatch.setattr(time, "time", lambda: true_s() + skews_s[0])
        async with leading(postgres, tmp_path / name) as (leader, _):
            monkeypatch.setattr(time, "time", lambda: true_s() + skews_s[-1])
            leader.inbox.put_nowait(s.Join(name, "x", "model", 1))
            await until(lambda: has_joined(leader, name))

    asyncio.run(lead("a", -86400.0, 0.0))  # the clock of the first leader is set while it leads
    asyncio.run(lead("b", skew_s))
    history = fold(read_events(tmp_path / "b"))
    assert history.jumped_s == pytest.approx(86400.0 + skew_s, abs=60) and 0 < history.wall_s < 3600


def test_a_database_whose_clock_is_set_back_does_not_shorten_a_run(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lead(name: str, skew_s: float) -> None:
        async def now_s(_: PostgresStore) -> float:
            return time.time() + skew_s

        monkeypatch.setattr(PostgresStore, "now_s", now_s)
        async with leading(postgres, tmp_path / name) as (leader, _):
            leader.inbox.put_nowait(s.Join(name, "x", "model", 1))
            await until(lambda: has_joined(leader, name))

    asyncio.run(lead("a", 0.0))
    asyncio.run(lead("b", -7200.0))
    assert fold(read_events(tmp_path / "b")).wall_s > 0


def test_the_status_says_that_the_coordinator_waits_for_its_database(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with leading(postgres, tmp_path / "a") as (leader, _):
            answers, append = asyncio.Event(), PostgresStore.append

            async def late(*args: Any, **kwargs: Any) -> Any:
                await answers.wait()
                return await append(*args, **kwargs)

            monkeypatch.setattr(PostgresStore, "append", late)
            leader.inbox.put_nowait(s.Join("a", "x", "model", 1))
            await until(lambda: leader._status().journal_wait_s > 0.2)
            answers.set()
            await until(lambda: leader._status().journal_wait_s == 0)

    asyncio.run(check())


def test_after_a_resume_a_learner_that_has_survived_must_join_again(postgres: Postgres, tmp_path: Path) -> None:
    """A restored database may lack pushes that the learner has forgotten. Their units would stay leased forever."""

    async def check() -> None:
        async with leading(postgres, tmp_path / "a") as (leader, _):
            leader.inbox.put_nowait(s.Join("guest", "x", "model", 1))
            await until(lambda: has_joined(leader, "guest"))
        for resumed in (False, True):
            if resumed:
                await check_resume(f"{postgres.url}?journal={tmp_path.name}", leader.spec, tmp_path / "a", False, print)
            async with leading(postgres, tmp_path / "a") as (leader, _):
                assert leader.state.durable.members["guest"].live is not resumed

    asyncio.run(check())


def test_only_the_secret_in_the_database_makes_a_standby(postgres: Postgres, tmp_path: Path) -> None:
    async def check() -> None:
        async with leading(postgres, tmp_path / "a") as (leader, port):

            async def send(token: str, role: str, message: Any) -> wire.Channel:
                channel = await wire.connect("127.0.0.1", port, token, role, "control", lambda *_: None, lambda *_: None)
                channel.send(m.encode(message))
                return channel

            secret, offer = leader.leader.secret, m.StandbyListening("10.0.0.9", 7700)
            for token, role in (("t", "standby"), (secret, "launcher"), (secret, "synchronizer"), (secret, "learner")):
                with pytest.raises(TokenRefused):
                    await send(token, role, offer)
            for attempt in (("t", "joiner", offer), ("t", "learner", offer), (secret, "standby", m.Stopping())):
                await asyncio.wait_for((await send(*attempt)).wait_closed(), WAIT_S)
            assert not leader.standbys and not leader.board.stopping
            with contextlib.closing(await send(secret, "standby", offer)):
                await until(lambda: list(leader.standbys.values()) == [offer])

    asyncio.run(check())


@pytest.mark.parametrize("role", ["standby", "synchronizer"])
def test_a_guest_on_the_former_address_of_a_server_gets_no_learner(postgres: Postgres, tmp_path: Path, role: str) -> None:
    def ignore(*_: Any) -> None:
        pass

    async def check() -> None:
        opened, refused = list[wire.Channel](), list[str]()
        guest = await serve(
            ("127.0.0.1", 0), token="t", epoch=10**6, on_channel=opened.append, on_message=ignore, on_close=ignore,
            on_refused=lambda peer, reason: refused.append(reason),
        )  # fmt: skip
        async with leading(postgres, tmp_path / "a") as (leader, port):
            me = LearnerIdentity("learner-0", "incarnation", "model", 1, generation=1, proof=proof("own", "t", "learner-0"))
            learner = LearnerConnection(("127.0.0.1", port), "t", me, ignore, lambda: m.Metrics(me.name, 1), None, Meter())
            learner.start()
            try:
                await until(lambda: me.name in leader.peers)
                secret, offer = (
                    (leader.leader.secret, m.StandbyListening) if role == "standby" else ("own", m.SynchronizerListening)
                )
                server = await wire.connect("127.0.0.1", port, secret, role, "control", ignore, ignore)
                server.send(m.encode(offer(*guest.address)))
                await until(lambda: opened or sum("ticket" in reason for reason in refused) > 3)
                assert not opened
                server.close()
            finally:
                await asyncio.to_thread(learner.stop)
                await guest.close()
        ticket = learner.coordinators.ticket()
        assert ticket is not None
        async with leading(postgres, tmp_path / "b") as (_, port):  # the real successor can answer the ticket
            (await wire.connect("127.0.0.1", port, ticket, "learner", "control", ignore, ignore)).close()

    asyncio.run(check())


def test_a_standby_that_boots_before_the_database_waits_for_it(postgres: Postgres, tmp_path: Path) -> None:
    postgres.sql("CREATE DATABASE late OWNER plesio")
    postgres.sql("ALTER DATABASE late SET default_transaction_read_only = on")
    said, spec = list[str](), RunSpec(run="r", learners=1, schedule=parse("sync"))

    async def check() -> None:
        url, files = f"{postgres.url.rpartition('/')[0]}/late", RemoteFiles(f"file://{tmp_path}", print)
        standby = asyncio.create_task(check_standby(url, spec, files, "t", said.append))
        await until(lambda: said or standby.done())
        assert not standby.done() and said[0].startswith("waiting: cannot use the database")
        postgres.sql("ALTER DATABASE late RESET default_transaction_read_only")
        await until(lambda: "waiting for the leader's first snapshot" in said)

    asyncio.run(check())


def test_a_resume_that_boots_before_the_database_waits_for_it(postgres: Postgres, tmp_path: Path) -> None:
    postgres.sql("CREATE DATABASE later OWNER plesio")
    postgres.sql("ALTER DATABASE later SET default_transaction_read_only = on")
    said, spec = list[str](), RunSpec(run="r", learners=1, schedule=parse("sync"))

    async def check() -> None:
        url = f"{postgres.url.rpartition('/')[0]}/later"
        resume = asyncio.create_task(check_resume(url, spec, tmp_path, False, said.append))
        await until(lambda: said or resume.done())
        assert not resume.done() and said[0].startswith("waiting: cannot use the database")
        postgres.sql("ALTER DATABASE later RESET default_transaction_read_only")
        await asyncio.wait_for(resume, WAIT_S)

    asyncio.run(check())


def test_events_of_batches_that_the_database_has_lost_are_removed(postgres: Postgres, tmp_path: Path) -> None:
    """After a lossy promotion, the former leader can still store its events, although it cannot append to the journal."""

    async def join(leader: coordinator.RunCoordinator, name: str) -> int:
        leader.inbox.put_nowait(s.Join(name, "x", "model", 1))
        await until(lambda: has_joined(leader, name))
        await leader.leader.save()
        return leader.journal.seq

    async def check() -> None:
        async with leading(postgres, tmp_path / "a") as (first, _):
            seq = await join(first, "kept")
            await join(first, "lost")
        row = f"WHERE name = '{tmp_path.name}'"
        postgres.sql(f"DELETE FROM plesio_blobs {row} AND seq > {seq}; UPDATE plesio_heads SET last_seq = {seq} {row}")
        async with leading(postgres, tmp_path / "b") as (second, _):
            await join(second, "new")

    asyncio.run(check())
    assert [event["name"] for event in read_events(tmp_path / "b") if event["type"] == "MemberJoined"] == ["kept", "new"]
