"""Standbys with a full disk or a wrong clock, and runs whose database was restored from a backup."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.pool_verdict import read_facts
from chaos.postgres import PASSWORD, Postgres
from chaos.processes import send_signal, with_environment
from chaos.run_processes import Command, EventWatcher
from chaos.waiting import free_port, wait_for
from plesio.errors import PlesioError
from plesio.pool.core.facts import TasksSubmitted
from plesio.training.launch.joiner import Joiner, Joining
from plesio.training.launch.managed import ManagedProcess
from plesio.wire import token_file
from tests.integration.test_run_standby import TABLES, pin_lease, says, until
from tests.integration.test_s3_folders import WAIT_S, ended
from tests.integration.test_standby import host
from tests.pages import ROOT

pytestmark = pytest.mark.engines
HELD = f"--token-file token --learners 1 {ROOT}/tests/scripts/held.py"
AHEAD = "import time; now = time.time; time.time = lambda: now() + 2 * 86400"

# A real disk cannot be remounted read-only while its files are open for writing.
BREAKS = """
import errno, os
def fsync(file, real=os.fsync, flag=os.path.abspath("broken")):
    if os.path.exists(flag):
        raise OSError(errno.EROFS, "Read-only file system")
    real(file)
os.fsync = fsync
"""


class SmallMachine:
    """Runs a command that sees a small disk at `disk` in its folder. `setup`: Python code that runs before the command."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.output = folder, folder / "small.out"
        (folder / "disk").mkdir(parents=True)

    def start(self, words: str, setup: str = "") -> None:
        program = f"{setup}\nimport runpy; runpy.run_module('plesio', run_name='__main__')"
        mounts = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=32m none disk && exec "$@"']
        if subprocess.run([*mounts, "-", "true"], cwd=self.folder, capture_output=True, timeout=WAIT_S).returncode:
            mounts.insert(1, "--map-root-user")  # this user may mount only in a user namespace
        with self.output.open("w") as file:
            self.process = subprocess.Popen(
                [*mounts, "-", sys.executable, "-c", program, *words.split()], cwd=self.folder, stderr=file,
                env=os.environ | {"SMALL_MACHINE": str(self.folder)},
            )  # fmt: skip
        self.filler = Path(f"/proc/{self.process.pid}/root{self.folder}/disk/filler")

    def says(self, text: str) -> None:
        wait_for(lambda: text in self.output.read_text() or self.process.poll() is not None, text, WAIT_S)
        assert text in self.output.read_text()

    def fill(self) -> None:
        with pytest.raises(OSError, match="No space"):
            self.filler.write_bytes(bytes(33 << 20))

    def fill_until_it_ends(self) -> str:
        """Also take the space that deleted snapshots free. Return what the command has printed."""

        def has_ended() -> bool:
            with contextlib.suppress(OSError), self.filler.open("ab", buffering=0) as file:
                file.write(bytes(33 << 20))
            return self.process.poll() is not None

        wait_for(has_ended, "the command ends", WAIT_S)
        return self.output.read_text()

    def kill(self) -> None:
        for pid in with_environment(f"SMALL_MACHINE={self.folder}"):
            send_signal(pid, signal.SIGKILL)


class IdleJoiner(Joiner):
    """`plesio join` without its learners' processes, which would take seconds to import torch."""

    async def start(self, child: ManagedProcess) -> None:
        pass


@pytest.fixture
def small(tmp_path: Path) -> Iterator[SmallMachine]:
    yield (machine := SmallMachine(tmp_path))
    machine.kill()


@pytest.fixture
def start(tmp_path: Path, request: pytest.FixtureRequest) -> Callable[[str], Command]:
    def start(words: str) -> Command:
        command = Command(f"command-{free_port()}", words.split(), tmp_path, {})
        request.addfinalizer(command.kill_all)
        return command

    (tmp_path / "hold").touch()
    return start


def test_a_host_with_a_full_disk_and_a_wrong_clock_warns_and_takes_over(
    postgres: Postgres, tmp_path: Path, small: SmallMachine
) -> None:
    url, address = f"{postgres.url}?journal=full", f"127.0.0.1:{free_port()}"
    with host(tmp_path, "a", url, "joined the pool") as leader:
        postgres.sql("UPDATE plesio_heads SET expires_s = 1e12 WHERE name = 'full'")
        small.start(f"up --standby --store {url} --dir disk/b --workers 1 --token-file token --listen {address}", AHEAD)
        small.says("joined the pool")
        small.fill()
        small.says("is full; this host can still lead")
        small.says("a take-over waits up to 60 s")
        leader.send_signal(signal.SIGINT)
        assert leader.wait(WAIT_S) == 0
    small.says("this machine leads")
    small.says("ahead of the database's clock")
    with plesio.connect(address, token_file=str(tmp_path / "token")) as client:
        assert client.submit("math:gcd", 12, 18).result(WAIT_S) == 6
    (at_s,) = (fact.at_s for fact in read_facts(tmp_path / "a") if isinstance(fact, TasksSubmitted))
    assert at_s < time.time() + 86400
    with plesio.connect(address, token_file=str(tmp_path / "token")) as client:
        large = os.urandom(2 << 20)
        assert client.submit("operator:add", large, b"!").result(WAIT_S) == large + b"!"


def test_a_host_whose_disk_refuses_writes_is_no_standby_until_the_disk_works_again(
    postgres: Postgres, tmp_path: Path, small: SmallMachine
) -> None:
    def last_line_on_standbys() -> str:
        return ["", *(line for line in (tmp_path / "a.out").read_text().splitlines() if "standby" in line)][-1]

    url, address = f"{postgres.url}?journal=broken", f"127.0.0.1:{free_port()}"
    with host(tmp_path, "a", url, "joined the pool") as leader:
        small.start(f"up --standby --store {url} --dir disk/b --workers 1 --token-file token --listen {address}", BREAKS)
        wait_for(lambda: f"standbys of this pool: {address}" in last_line_on_standbys(), "the standby counts", WAIT_S)
        (tmp_path / "broken").touch()
        small.says("cannot take over the pool: a write to")
        wait_for(lambda: "this pool has no standby" in last_line_on_standbys(), "the standby no longer counts", WAIT_S)
        leader.send_signal(signal.SIGINT)
        assert leader.wait(WAIT_S) == 0
    assert "this machine leads" not in small.output.read_text()
    (tmp_path / "broken").unlink()
    small.says("this machine leads")


def test_a_standby_of_a_run_with_a_full_disk_warns_and_takes_over_when_it_has_room(
    postgres: Postgres, tmp_path: Path, small: SmallMachine, start: Callable[[str], Command]
) -> None:
    options = f"--store {postgres.url} --dir shared/room {HELD}"
    leader = start(f"run {options}")
    wait_for(lambda: list(tmp_path.glob("shared/room/snapshots/snapshot-*")), "the first snapshot", WAIT_S)
    pin_lease(postgres, "room")
    small.start(f"run --standby --runs disk {options}")
    says(leader, "standbys of this run: 127.0.0.1")
    small.fill()
    small.says("is too full for this standby to take over")
    says(leader, "cannot take over; check its disk, its shared folder and")
    leader.process.terminate()
    assert "no standby can take over yet" in ended(leader, 0)
    small.says("the leader does not answer, but the disk")
    assert "has taken over" not in small.output.read_text()
    small.filler.unlink()
    (tmp_path / "hold").unlink()
    assert small.process.wait(WAIT_S) == 0, small.output.read_text()
    units = json.loads((tmp_path / "shared/room/summary.json").read_text())["units"]
    assert [units[key] for key in ("applied", "lost", "duplicated")] == [600, 0, 0]


def test_a_standby_that_the_database_does_not_answer_does_not_count_as_protection(
    postgres: Postgres, tmp_path: Path, small: SmallMachine, start: Callable[[str], Command]
) -> None:
    leader = start(f"run --store {postgres.url} --dir shared/cut {HELD}")
    wait_for(lambda: list(tmp_path.glob("shared/cut/snapshots/snapshot-*")), "the first snapshot", WAIT_S)
    pin_lease(postgres, "cut")
    postgres.sql(f"CREATE ROLE spare SUPERUSER LOGIN PASSWORD '{PASSWORD}'")
    small.start(f"run --standby --runs disk --store {postgres.url}?user=spare --dir shared/cut {HELD}")
    says(leader, "standbys of this run: 127.0.0.1")
    postgres.sql("ALTER ROLE spare NOLOGIN")
    postgres.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'spare'")
    says(leader, "cannot take over")
    postgres.sql("ALTER ROLE spare LOGIN")
    small.says("this standby can take over again")


def test_a_standby_that_has_lost_the_shared_folder_does_not_count_as_protection(
    postgres: Postgres, tmp_path: Path, small: SmallMachine, start: Callable[[str], Command]
) -> None:
    options, link = f"--store {postgres.url} {HELD}", tmp_path / "mounted"
    leader = start(f"run --dir shared/lost {options}")
    wait_for(lambda: list(tmp_path.glob("shared/lost/snapshots/snapshot-*")), "the first snapshot", WAIT_S)
    pin_lease(postgres, "lost")
    link.symlink_to("shared")
    small.start(f"run --standby --runs disk --dir file://{link}/lost {options}")
    says(leader, "standbys of this run: 127.0.0.1")
    link.unlink()
    small.says("it sees no snapshot in the folder of --dir")
    says(leader, "cannot take over; check its disk, its shared folder and")
    link.symlink_to("shared")
    small.says("this standby can take over again")


@pytest.mark.slow
def test_a_leader_with_a_full_disk_hands_the_run_over_and_the_last_one_fails_the_joined_machines(
    postgres: Postgres, tmp_path: Path, small: SmallMachine, request: pytest.FixtureRequest
) -> None:
    spare, port = SmallMachine(tmp_path / "spare"), free_port()
    request.addfinalizer(spare.kill)
    for machine in (small, spare):
        (machine.folder / "hold").touch()
    (spare.folder / "token").symlink_to(tmp_path / "token")
    options = f"--runs disk --store {postgres.url} --dir {tmp_path}/shared/filled --strategy localsgd(every=1) {HELD}"
    small.start(f"run --listen 127.0.0.1:{port} {options}")
    wait_for(lambda: list(tmp_path.glob("shared/filled/snapshots/snapshot-*")), "the first snapshot", WAIT_S)
    pin_lease(postgres, "filled")
    spare.start(f"run --standby {options}")
    small.says("standbys of this run: 127.0.0.1")
    joining = Joining(
        coordinator=("127.0.0.1", port), token=token_file.read(tmp_path / "token"), folder=tmp_path / "guest",
        names=("guest",), script="train.py",
    )  # fmt: skip
    joiner = IdleJoiner(joining, lambda status: None, print)

    async def fill_both() -> None:
        joined = asyncio.create_task(joiner.run())
        await until(lambda: joiner.status)
        first = joiner.channel
        said = await asyncio.to_thread(small.fill_until_it_ends)
        assert small.process.returncode == 1 and "handing the run over" in said and "plesio resume" not in said, said
        await asyncio.to_thread(spare.says, "has taken over the run")
        await until(lambda: first and joiner.channel and joiner.channel.epoch > first.epoch)
        joiner.status = None
        await until(lambda: joiner.status)
        said = await asyncio.to_thread(spare.fill_until_it_ends)
        assert spare.process.returncode == 1 and "free some space" in said, said
        with pytest.raises(PlesioError, match="the run has ended with an error"):
            await asyncio.wait_for(joined, WAIT_S)

    asyncio.run(fill_both())


def test_a_run_whose_database_is_restored_continues_with_rewind(
    postgres: Postgres, tmp_path: Path, start: Callable[[str], Command], typed_in: Callable[..., Any]
) -> None:
    shared, events = tmp_path / "shared/old", EventWatcher(tmp_path / "runs/old")
    resume, own = f"resume shared/old --store {postgres.url}", "WHERE starts_with(name, 'run-old-')"
    command = start(f"run --store {postgres.url} --dir shared/old --strategy localsgd(every=1) --start-rounds 0 {HELD}")
    wait_for(lambda: len(events.of("VersionCommitted")) > 1, "two commits", WAIT_S)
    backups = "; ".join(f"CREATE TABLE old_{x} AS SELECT * FROM plesio_{x} {own}" for x in TABLES)
    postgres.sql(f"BEGIN ISOLATION LEVEL REPEATABLE READ; {backups}; COMMIT")
    early = {event["snapshot"].removesuffix("safetensors") for event in events.of("VersionCommitted")}
    wait_for(lambda: len(events.of("VersionCommitted")) > len(early) + 4, "more commits", WAIT_S)
    command.process.send_signal(signal.SIGINT)
    ended(command, 0)
    newest = events.of("VersionCommitted")[-1]["snapshot"]
    for path in shared.glob("snapshots/snapshot-*"):
        if not path.name.startswith(newest.removesuffix("safetensors")):
            path.unlink()
    postgres.sql(f"DELETE FROM plesio_heads {own}")
    postgres.sql("; ".join(f"INSERT INTO plesio_{x} SELECT * FROM old_{x}" for x in TABLES))
    assert "the database is older than the folder" in typed_in(tmp_path, *resume.split(), code=2)
    (tmp_path / "hold").unlink()
    assert f"the run continues from {newest}" in ended(start(f"{resume} --rewind"), 0)
    summary = json.loads((shared / "summary.json").read_text())
    assert [summary["units"][key] for key in ("applied", "lost", "duplicated")] == [600, 0, 0]
    assert summary["tokens"] == 4800 and not summary["incidents"]
