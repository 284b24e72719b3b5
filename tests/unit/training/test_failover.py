"""The parts of a take-over that need no database: the stored history, the lease file, and the end of lost learners."""

from __future__ import annotations

import asyncio
import errno
import math
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import pytest

from chaos.waiting import wait_for
from plesio.errors import Fenced, JournalRewound, UserError
from plesio.journal import disk_probe
from plesio.journal.memory import MemoryStore
from plesio.pool.address import disk_problem
from plesio.pool.standby import candidate_at
from plesio.records import Version
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.failover import checks
from plesio.training.failover.leader import obstacle
from plesio.training.failover.lease_file import LeaseFile
from plesio.training.failover.stored_log import TAIL_BYTES, StoredLog
from plesio.training.failover.timelines import wait_for_other_leader
from plesio.training.launch.recorded_errors import error_of
from plesio.training.launch.standby import FailoverSupervisor
from plesio.training.launch.supervisor import Supervisor
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.uploads import RemoteSnapshots
from plesio.training.remote.working_copy import Origin
from plesio.training.reports.files import append, replace
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.synchronizer import snapshots
from plesio.training.viewer import Viewer
from tests.unit.training.test_core_defences import A, B, Pair


def test_the_store_has_every_complete_line_of_a_file_that_grows_and_is_thinned(tmp_path: Path) -> None:
    path, copy = tmp_path / "events.jsonl", tmp_path / "standby/events.jsonl"
    copy.parent.mkdir()

    async def check() -> None:
        store = MemoryStore()
        epoch, log = await store.elect("a", 0), StoredLog(store, path)
        changes = [(append, b"1\n"), (append, b"2\nhal"), (append, b"f\n"), (append, b"3\n" * TAIL_BYTES), (append, b"4\n")]
        for change, data in (*changes, (replace, b"thinned\n"), (append, b"5\n")):
            change(path, data)
            await log.save(epoch)
            await StoredLog(store, copy).restore()
            assert copy.read_bytes() == path.read_bytes().removesuffix(b"hal")
        await store.elect("b", 0)
        append(path, b"6\n")
        with pytest.raises(Fenced):
            await log.save(epoch)

    asyncio.run(check())


def test_a_synchronizer_without_the_lease_neither_writes_nor_deletes(tmp_path: Path) -> None:
    shared, lease = tmp_path / "shared", LeaseFile(tmp_path)
    folder = RemoteSnapshots(tmp_path, snapshots.DEFAULT, Origin(f"file://{shared}"))
    (shared / "owners").mkdir(parents=True)
    folder.files.write("old", b"")
    lease.create()
    lease.write(1, 1.0)
    written = s.SnapshotWritten("y", Version(1, 1), "snapshot-1-1.safetensors", snapshots.digest(b"x"))
    calls = [(folder.save, written, b"x"), (folder.write_result, "model.safetensors", b"x"), (folder.files.delete, "old")]
    threads = [threading.Thread(target=call, args=args, daemon=True) for call, *args in calls]
    for thread in threads:
        thread.start()
        thread.join(0.15)
    assert {path.name for path in shared.iterdir()} == {"owners", "old"}
    lease.write(1, math.inf)
    for thread in threads:
        thread.join(60)
    assert {path.name for path in shared.iterdir()} == {"owners", "snapshots", "model.safetensors"}


def test_a_standby_waits_while_no_coordinator_leads_and_blames_the_firewall_only_if_one_does(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checks, "HEAD_S", 0.001)
    monkeypatch.setattr(checks, "IDLE_S", 0.02)

    async def check() -> None:
        store, said = MemoryStore(), asyncio.Queue[str]()
        epoch = await store.elect("lost", 3600.0)
        standby = asyncio.create_task(checks.check_reach(store, "own", "a:1", 0.005, lambda: False, said.put_nowait))
        assert "no coordinator leads the run" in await said.get() and not standby.done()
        while not standby.done():
            await store.renew(epoch, 3600.0)
            await asyncio.sleep(0)
        with pytest.raises(UserError, match="cannot reach the leader at a:1; check the firewall"):
            await standby

    asyncio.run(asyncio.wait_for(check(), 60))


@pytest.mark.parametrize(("moved", "seconds", "ends"), [(True, 3, True), (False, 3, False), (False, 11, True)])
def test_a_learner_of_a_lost_machine_is_ended_and_another_one_saves(moved: bool, seconds: int, ends: bool) -> None:
    run = Pair("localsgd")
    run.push(A)
    run.push(B)
    run.give(s.AllowStandbys(moved))
    for _ in range(4 * seconds):
        run.now_s += 0.25
        run.give(s.Beat(B, 1, "x"))
    assert [fact.name for fact in run.of(f.MemberEnded)] == [A] * ends
    assert run.state.durable.first == (B if ends else A)


def test_a_learner_whose_end_nobody_reports_is_not_counted_for_ever() -> None:
    run = Pair("localsgd")
    for seconds, ended in ((290, []), (20, [A])):
        for _ in range(seconds):
            run.now_s += 1.0
            run.give(s.Beat(B, 1, "x"))
        assert [fact.name for fact in run.of(f.MemberEnded)] == ended


def test_a_learner_can_look_for_the_leader_after_the_end_of_its_script() -> None:
    program = (
        "import asyncio, atexit, concurrent.futures.thread; from plesio.wire.channel import connect\n"
        "atexit.register(asyncio.run, connect('127.0.0.1:1,127.0.0.1', 2, 't', 'learner', 'control', print, print))"
    )
    assert "no leading coordinator" in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr


@pytest.mark.parametrize("name", ["coordinator", "synchronizer"])
def test_a_leader_ends_with_76_whichever_of_its_servers_notices_lost_writes(tmp_path: Path, name: str) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / f"logs/{name}.log").write_text("the folder lacks a snapshot\n")
    command, child = mock.Mock(FailoverSupervisor, plan=mock.Mock(run_dir=tmp_path)), mock.Mock(learner=False)
    child.name = name
    with mock.patch.object(Supervisor, "_on_exit"):
        FailoverSupervisor._on_exit(command, child, mock.Mock(code=JournalRewound.exit_code))
    (error,) = command._step_down.call_args.args
    assert error.exit_code == 76 and "the folder lacks a snapshot" in str(error)


def test_a_standby_warns_if_its_script_has_other_arguments() -> None:
    said: list[str] = []
    run = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()), argv=("--epochs", "50"))
    for argv in (run.argv, ()):
        checks.report_differences(msgspec.structs.replace(run, argv=argv), run, said.append)
    assert ["gets no arguments here, but the run began with `--epochs 50`" in text for text in said] == [True]


@pytest.mark.parametrize("of", ["run", "pool"])
def test_a_standby_cannot_take_over_while_its_disk_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, of: str) -> None:
    why = candidate_at(tmp_path, "a", 1, True, None).obstacle if of == "pool" else lambda: obstacle(tmp_path, 1, None)
    thawed = threading.Event()
    monkeypatch.setattr(disk_probe, "HUNG_S", 0.1)
    monkeypatch.setattr(os, "fsync", lambda _: thawed.wait(60))
    wait_for(lambda: "hangs" in why(), "the standby notices the hang", 60)
    thawed.set()
    wait_for(lambda: not why(), "the standby can take over again", 60)


@pytest.mark.parametrize("of", ["run", "pool"])
def test_a_standby_cannot_take_over_while_its_disk_refuses_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, of: str
) -> None:
    def refuse(**_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    why = candidate_at(tmp_path, "a", 1, True, None).obstacle if of == "pool" else lambda: obstacle(tmp_path, 1, None)
    with monkeypatch.context() as broken:
        broken.setattr(tempfile, "TemporaryFile", refuse)
        wait_for(lambda: "fails (Read-only file system)" in why(), "the standby notices the disk", 60)
        assert "is read-only" in disk_problem(tmp_path)
        assert "is read-only" in str(error_of("coordinator", False, 1, tmp_path / "log", tmp_path, "resume"))
    wait_for(lambda: not why(), "the standby can take over again", 60)


@pytest.mark.parametrize(("total", "free", "is_refused"), [(1000, 0, True), (1000, 500, False), (0, 0, False)])
def test_a_standby_needs_free_inodes_if_its_disk_counts_them(
    total: int, free: int, is_refused: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 9, 9, 9, total, free, free, 0, 255)))
    assert ("inodes" in obstacle(tmp_path, 1, None)) == is_refused


def test_a_deleted_lease_file_is_explained(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="deleted or moved while the run used it; if a standby takes over"):
        LeaseFile(tmp_path).is_held()


@pytest.mark.parametrize(("stops_run", "command"), [(False, "plesio run --standby"), (True, "plesio resume")])
def test_a_leader_that_ends_its_standbys_too_advises_to_resume(stops_run: bool, command: str, tmp_path: Path) -> None:
    leader = mock.Mock(FailoverSupervisor, standbys=[("b", 1)], _stops_run=stops_run, run_dir=tmp_path, plan=mock.Mock())
    assert command in FailoverSupervisor.how_to_continue(leader)


def test_a_viewer_says_only_once_that_a_pool_keeps_closing_its_connection() -> None:
    said: list[str] = []
    viewer = Viewer(mock.Mock(host="a", port=1, tls=None), print, said.append)
    for _ in range(3):
        viewer._on_lost()
    assert len(said) == 1 and "plesio tasks workers" in said[0]


@pytest.mark.parametrize(("other", "is_alive", "yields"), [(3, True, True), (3, False, False), (1, True, False)])
def test_a_leader_yields_only_to_a_live_one_on_a_higher_timeline(
    tmp_path: Path, other: int, is_alive: bool, yields: bool
) -> None:
    (tmp_path / "owners").mkdir()
    beats = iter(range(5))

    def wait(_: float) -> bool:
        beat = next(beats, None)
        (tmp_path / f"owners/timeline-{other}").write_text(str(is_alive and beat))
        return beat is None

    ended: Any = SimpleNamespace(wait=wait)
    assert wait_for_other_leader(RemoteFiles(f"file://{tmp_path}", print), lambda: 2, ended) == yields
    assert (tmp_path / "owners/timeline-2").exists()


def test_a_leader_does_not_yield_to_an_old_file_that_a_listing_has_missed(tmp_path: Path) -> None:
    (file := tmp_path / "owners/timeline-2").parent.mkdir()
    listed = [False, True, False, True, True]

    def wait(_: float) -> bool:
        file.write_text("old") if listed.pop(0) else file.unlink(missing_ok=True)
        return not listed

    ended: Any = SimpleNamespace(wait=wait)
    assert not wait_for_other_leader(RemoteFiles(f"file://{tmp_path}", print), lambda: 1, ended)
