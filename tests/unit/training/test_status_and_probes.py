"""What `plesio top` and `plesio doctor` need from a run that ends, or from a slow machine."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from plesio.clock import SystemClock
from plesio.errors import StoreError
from plesio.journal.journal import Compaction
from plesio.records import Version
from plesio.training import probe
from plesio.training import protocol as m
from plesio.training.coordinator import RunCoordinator
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.launch.waits import WaitReporter, describe_synchronizer
from plesio.training.remote import files, uploads
from plesio.training.reports.events import read_events
from plesio.training.reports.follow import RunFolder
from plesio.training.reports.history import fold
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.strategies.text import parse
from plesio.training.synchronizer.process import Synchronizer


def test_viewers_get_a_last_status_when_the_run_ends(tmp_path: Path) -> None:
    spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
    coordinator = RunCoordinator(tmp_path, spec, "", SystemClock())
    coordinator.state.durable.spec, coordinator.state.durable.finished = spec, "all units applied"
    said: list[Any] = []

    class Watcher:
        def send(self, body: bytes) -> None:
            said.append(m.decode("from", body))

    coordinator.viewers.add(Watcher())  # type: ignore[arg-type]
    coordinator._carry_out([e.EndRun(Version(1, 7), "all units applied")])
    assert [type(each) for each in said] == [e.EndRun, m.Status] and said[1].finished == "all units applied"


def test_no_viewer_hears_of_the_end_before_the_journal_and_the_synchronizer_have_it(tmp_path: Path) -> None:
    """The command stops the synchronizer when a status says 'finished'. If that is too early, followers wait for ever."""
    spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
    coordinator, said = RunCoordinator(tmp_path, spec, "", SystemClock()), []

    def channel(name: str) -> Any:
        return mock.Mock(send=lambda body: said.append((name, m.decode("from", body))))

    coordinator.peers["synchronizer"], coordinator.viewers = channel("synchronizer"), {channel("") for _ in range(200)}
    coordinator.state.durable.spec, coordinator.state.durable.finished = spec, "all units applied"
    coordinator._send_status()  # the regular status, while the journal is being written
    assert {(status.finished, status.saving) for _, status in said} == {("", True)}
    said.clear()
    coordinator._carry_out([end := e.EndRun(Version(1, 7), "all units applied")])
    assert said[0] == ("synchronizer", end)


def test_a_link_is_measured_even_if_its_time_is_already_over(monkeypatch: pytest.MonkeyPatch) -> None:
    class Prober:
        async def ask(self, up_bytes: int = 0, down_bytes: int = 0) -> probe.Exchange:
            return probe.Exchange(m.Probed(1, 0.0, "", "r", None), 0.0, 0.5, up_bytes, down_bytes)

    monkeypatch.setattr(probe, "MEASURE_S", -1.0)
    link = asyncio.run(probe.measure(Prober()))  # type: ignore[arg-type]
    assert min(link.up_bytes_per_s, link.down_bytes_per_s) > 0


@pytest.mark.parametrize("jump_s", [86400.0, -86400.0])
def test_setting_the_clock_does_not_change_how_long_a_run_took(tmp_path: Path, jump_s: float) -> None:
    async def main(clock: mock.Mock) -> None:
        spec = RunSpec(run="r", learners=1, schedule=parse("sync"))
        coordinator, began_s = RunCoordinator(tmp_path, spec, "", SystemClock()), time.time()
        coordinator.events.open(await coordinator.driver.open(began_s), 0)
        began_s = read_events(tmp_path)[0]["unix_s"]
        for now_s, stimulus in ((0, s.StartRun(spec)), (5, s.Tick()), (7, s.Join("a", "x", "m", 1))):
            clock.monotonic.return_value, clock.time.return_value = now_s, began_s + now_s + (jump_s if now_s else 0)
            await coordinator._handle([stimulus])
        await coordinator.journal.store.close()

    with mock.patch("plesio.training.coordinator.time") as clock:
        asyncio.run(main(clock))
    assert fold(read_events(tmp_path)).wall_s == pytest.approx(7.0, abs=0.01)


@pytest.mark.parametrize("skew_s", [7200.0, -7200.0])
def test_a_resume_on_a_machine_with_another_clock_does_not_change_how_long_a_run_took(skew_s: float) -> None:
    events: list[dict[str, Any]] = [{"type": "RunStarted", "unix_s": 1e4, "spec": {"run": "r"}}]
    events += [{"type": "Other", "unix_s": 1e4 + 5}, {"type": "CoordinatorStarted", "unix_s": 1e4 + skew_s, "by_user": True}]
    assert fold([*events, {"type": "Other", "unix_s": 1e4 + skew_s + 2}]).wall_s == 7.0


def test_a_synchronizer_whose_disk_or_event_loop_hangs_is_named_with_its_process(tmp_path: Path) -> None:
    spec, clock = RunSpec(run="r", learners=1, schedule=parse("sync")), mock.Mock(now_s=lambda: now_s)
    coordinator, reporter, now_s = RunCoordinator(tmp_path, spec, "", clock), WaitReporter(), 0.0
    coordinator.state.durable.spec = spec
    server, channel = Synchronizer(tmp_path, "token", "y"), mock.Mock(role="synchronizer", kind="control")
    server.control = mock.Mock(send=lambda body: coordinator._on_message(channel, body, None))
    called, answers = threading.Event(), threading.Event()

    def save_staged(_: object) -> tuple[str, float]:
        called.set()
        answers.wait(60)
        return "digest", 0.0

    def printed(loop_runs: bool) -> list[str]:
        nonlocal now_s
        lines = []
        for _ in range(15):
            now_s += 1.0
            if loop_runs:
                server._tell_metrics()
            lines += reporter.lines(now_s, (), (), m.decode("from", m.encode(coordinator._status())))
        return lines

    async def main() -> None:
        advice = f" for 10 s; if it hangs, kill process {os.getpid()} on the run's machine, and plesio restarts it"
        with mock.patch.object(server.writer.folder, "save_staged", save_staged):
            await server.writer.begin(Version(1, 1), lambda: [b"x"], server._in_thread)
            assert await asyncio.to_thread(called.wait, 60)
        assert printed(loop_runs=True) == ["the synchronizer has been writing a snapshot" + advice]
        answers.set()
        await server.writer.wait()
        assert printed(loop_runs=True) == [] and coordinator._status().synchronizer.work == ""
        assert printed(loop_runs=False) == ["nothing was heard from the synchronizer" + advice]
        async with server.publisher.changing:  # a deadlock
            order = asyncio.create_task(server.carry_out(e.TakeSnapshot(Version(1, 1))))
            await asyncio.sleep(0)
            server._tell_metrics()
            assert coordinator._status().synchronizer.work == "writing a snapshot"
            order.cancel()
        await coordinator.journal.store.close()

    asyncio.run(main())


@pytest.mark.parametrize(("epoch", "answer"), [(1, e.RefuseJoin), (2, e.Rejoin)])
def test_an_unknown_learner_joins_a_restored_run_again_but_not_a_new_run(tmp_path: Path, epoch: int, answer: type) -> None:
    coordinator = RunCoordinator(tmp_path, RunSpec(run="r", learners=1, schedule=parse("sync")), "", SystemClock())
    coordinator.journal.epoch, channel = epoch, mock.Mock(role="learner", kind="control")
    coordinator._on_message(channel, m.encode(s.ReportBase("guest", 1, Version(1, 9), "x")), None)
    assert type(m.decode("from", channel.send.call_args.args[0])) is answer and not coordinator.peers
    asyncio.run(coordinator.journal.store.close())


def test_the_live_number_of_faults_equals_the_summary_after_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The journal forgets old facts at once, and events.jsonl is thinned after the second start."""
    monkeypatch.setattr("plesio.training.coordinator.COMPACTION", Compaction(batches=1))
    for faults, by_user in ((0, True), (1, False), (2, False), (3, False), (3, True), (4, False)):
        spec = RunSpec(run="r", learners=1, schedule=parse("sync"))
        coordinator = RunCoordinator(tmp_path, spec, "t", SystemClock(), gather=by_user)
        if faults == 1:
            coordinator.events.thin_at_bytes = 0
        coordinator.stopping.set()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            asyncio.run(asyncio.wait_for(coordinator.run(listener, "secret"), 60))
        assert coordinator.board.faults == fold(read_events(tmp_path)).fault_count == faults
        if faults < 3:
            assert (followed := RunFolder(tmp_path).status(0.0)) is not None and followed.faults == faults


def test_after_one_call_has_given_up_the_next_one_does_not_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    remote = files.RemoteFiles(f"file://{tmp_path}/shared", said.append, patience_s=0.01)
    monkeypatch.setattr(files, "RETRY_S", 0.0)
    monkeypatch.setattr(files, "_put", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
    for name in ("first", "second"):
        with pytest.raises(StoreError):
            remote.write(name, b"x")
    assert sum("retries for" in text for text in said) == 1


@pytest.mark.parametrize(("number", "advice"), [(errno.ENOSPC, "is full, so free some space"), (errno.EIO, "check that")])
def test_a_shared_folder_that_fails_is_named_instead_of_the_synchronizer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, advice: str
) -> None:
    server, told, said = Synchronizer(tmp_path, "token", "y"), list[Any](), list[str]()
    server.control = mock.Mock(send=lambda body: told.append(m.decode("to", body)))
    origin = mock.Mock(url=f"file://{tmp_path}/shared", owner=None)
    folder = server.writer.folder = uploads.RemoteSnapshots(tmp_path, server.writer.folder.keep, origin)
    folder.files = files.RemoteFiles(origin.url, said.append, patience_s=60.0)
    folder.files.before_change = server._tell_metrics
    monkeypatch.setattr(files, "RETRY_S", 0.0)
    monkeypatch.setattr(files, "_put", mock.Mock(side_effect=[OSError(number, os.strerror(number)), None]))
    with server.writer.activities.doing("writing a snapshot"):
        folder.files.write("snapshot", b"x")
        server._tell_metrics()
    before, during, after = (
        describe_synchronizer(m.SynchronizerStatus(x.phase, x.steps, x.pid), 10.0)["synchronizer"] for x in told
    )
    assert "shared folder" in during and advice in during and "kill" not in during
    assert advice in said[0] and before == after and "writing a snapshot" in after
