"""ProcessGroup and Supervisor, without the processes of a real run."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from plesio.cli.launch import _write_report
from plesio.errors import TaskFailed
from plesio.processes.launcher import Exit, ProcessSpec
from plesio.records import Version
from plesio.runs.storage import PROGRESS
from plesio.runs.supervisor import PoolSupervisor
from plesio.training import protocol as m
from plesio.training.core import hangs
from plesio.training.core.spec import RunSpec
from plesio.training.launch import faults, standby
from plesio.training.launch.joiner import Joiner, Joining
from plesio.training.launch.last_uploads import LastUploads
from plesio.training.launch.managed import ManagedProcess
from plesio.training.launch.process_group import HUNG_S, ProcessGroup
from plesio.training.launch.recorded_errors import recorded_error
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule
from plesio.wire.channel import Channel

STATUS = m.Status(Version(1, 1), Version(1, 1), "sync", 0, 0, None, (0, 0), 1, 1, (), (), "", 0)


class FakeGroup(ProcessGroup):
    """A group that receives status messages from the test."""

    def receive(self, trouble: str) -> None:
        status = msgspec.structs.replace(STATUS, trouble=trouble)
        self._on_message(Channel.__new__(Channel), m.encode(status), None)


def test_a_learner_counts_as_prepared_only_when_its_present_process_has_taken_part(tmp_path: Path) -> None:
    group = FakeGroup(tmp_path, ["learner-0"], "token", print)
    child, group.launcher, group.process = group.children["learner-0"], mock.AsyncMock(), mock.Mock()

    def prepared_after(state: str, generation: int, steps: int) -> bool:
        row = m.LearnerStatus(child.name, state, generation, 0.0, 0, 0.0, 0, 0.0, 0, 0, steps)
        group._on_message(Channel.__new__(Channel), m.encode(msgspec.structs.replace(STATUS, learners=(row,))), None)
        return child.prepared

    assert not prepared_after("silent", 1, 0) and not prepared_after("gone", 1, 0), "a process from before the resume"
    assert prepared_after("training", 2, 0) and prepared_after("gone", 2, 9)
    asyncio.run(group.start(child))
    assert not prepared_after("gone", 2, 9) and prepared_after("gone", 3, 9)


def test_the_progress_of_a_run_on_a_pool_names_a_synchronizer_that_hangs(tmp_path: Path) -> None:
    plan = Plan(spec=RunSpec(run="r", learners=1, schedule=Schedule.of(Sync())), run_dir=tmp_path, token="t", local=False)
    group = PoolSupervisor(plan, mock.Mock(), mock.Mock())

    def hangs_at(now_s: float, number: int) -> str:
        with mock.patch("plesio.runs.supervisor.time", monotonic=lambda: now_s):
            group.show(msgspec.structs.replace(STATUS, synchronizer=m.SynchronizerStatus("merging a round", number, 7)))
        return "".join(msgspec.json.decode((tmp_path / PROGRESS).read_bytes())["hangs"].values())

    assert hangs_at(100, 1) == hangs_at(120, 2) == ""
    assert hangs_at(140, 2).startswith("the synchronizer has been merging a round for 20 s; if it hangs, kill process 7")


def test_finished_tasks_are_forgotten(tmp_path: Path) -> None:
    async def scenario() -> None:
        group = FakeGroup(tmp_path, [], "token", print)
        for _ in range(100):
            group.spawn(asyncio.sleep(0))
        async with asyncio.timeout(60):
            while group.tasks:
                await asyncio.sleep(0)
        assert group.error is None

    asyncio.run(scenario())


@pytest.mark.parametrize("again", [False, True])
def test_learners_leave_in_their_time_unless_a_second_signal_arrives(again: bool, tmp_path: Path) -> None:
    group, stopped = FakeGroup(tmp_path, ["learner-0"], "token", print), asyncio.Event()

    async def stop(children: list[ManagedProcess], grace_s: float) -> None:
        assert [child.name for child in children] == ["learner-0"] and group.ending
        if again:
            group.stop_requested.set()
            await asyncio.sleep(3600)
        stopped.set()

    async def scenario() -> None:
        group.stop = stop  # type: ignore[method-assign]
        group.stop_requested.set()
        async with asyncio.timeout(60):
            await group.leave(10.0)
        assert stopped.is_set() is not again and group.stop_requested.is_set() is again

    asyncio.run(scenario())


def test_a_problem_with_the_folder_is_printed_once(tmp_path: Path) -> None:
    said: list[str] = []
    group = FakeGroup(tmp_path, [], "token", said.append)
    for trouble in ("", "cannot write x", "cannot write x", "", "cannot write x"):
        group.receive(trouble)
    assert said == ["cannot write x; the run continues"] * 2


def test_a_full_disk_is_reported_if_a_process_could_not_write_its_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = FakeGroup(tmp_path, ["coordinator", "learner-0"], "token", print)
    assert "the script ended with an error (exit code 3)" in str(group._script_error(group.children["learner-0"], 3))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: shutil._ntuple_diskusage(1 << 30, 1 << 30, 0))
    for child in group.children.values():
        words = str(group._script_error(child, 1))
        assert child.name in words and str(tmp_path) in words and "is full; free some space" in words


@pytest.mark.parametrize("file", ["log", "log.error", "log.warnings"])
def test_the_error_of_a_script_reaches_the_terminal_without_control_characters(tmp_path: Path, file: str) -> None:
    said, text = list[str](), "first\nsecond \x1b]0;title\x07\x9b2J"
    group = FakeGroup(tmp_path, ["learner-0"], "token", said.append)
    record = json.dumps({"type": "CodecError", "message": text, "file": "train.py", "line": 1})
    (tmp_path / "logs").mkdir(exist_ok=True)
    (tmp_path / "logs" / f"learner-0.{file}").write_text(f"{record if file == 'log.error' else text}\n")
    group._on_exit(group.children["learner-0"], mock.Mock(Exit, code=int(file != "log.warnings")))
    printed = "\n".join([*said, str(group.error)])
    assert "second ?]0;title??2J" in printed and ("first\n" in printed or file == "log")


def test_a_report_that_cannot_be_written_does_not_hide_the_summary(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "events.jsonl").write_text('{"type":"CoordinatorStarted","unix_s":1.0,"pid":1}\n')
    (tmp_path / "summary.json").mkdir()  # in its way
    assert _write_report(tmp_path)["coordinator_restarts"] == 0
    assert "cannot write the report" in capsys.readouterr().err and not list(tmp_path.glob("*.tmp"))


def test_each_fault_has_its_own_time_and_one_without_effect_is_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = faults.parse("kill learner-0 at 3600s; kill learner-1 at 0s; stop all at 1000 tokens for 0s", 2)
    said: list[str] = []

    async def scenario() -> None:
        plan = Plan(
            spec=RunSpec(run="r", learners=2, schedule=Schedule.of(Sync())), run_dir=tmp_path, token="t", faults=asked
        )
        group = Supervisor(plan, print, said.append)
        group.children["synchronizer"].id, group.children["learner-0"].id = "1", "2"
        sent: list[tuple[str, int]] = []
        monkeypatch.setattr(group.launcher, "signal", lambda *what: sent.append(what))
        group.inject()
        async with asyncio.timeout(60):
            while not said:
                await asyncio.sleep(0.01)
            assert (
                said == ["injected fault: SIGKILL to learner-1 had no effect, because the process was not running"]
                and not sent
            )
            group._on_message(
                Channel.__new__(Channel), m.encode(msgspec.structs.replace(STATUS, merged_tokens=1000)), None
            )
            while len(sent) < 4:
                await asyncio.sleep(0.01)
        assert sent == [("1", signal.SIGSTOP), ("2", signal.SIGSTOP), ("1", signal.SIGCONT), ("2", signal.SIGCONT)]
        assert group.error is None
        group.finished.set()
        async with asyncio.timeout(60):
            while "the run has finished before the SIGKILL to learner-0" not in said[-1]:
                await asyncio.sleep(0.01)
        assert len(sent) == 4

    asyncio.run(scenario())


def test_a_stopped_synchronizer_is_named_and_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.training.launch.supervisor.FROZEN_S", 0.1)
    said: list[str] = []
    plan = Plan(spec=RunSpec(run="r", learners=1, schedule=Schedule.of(Sync())), run_dir=tmp_path, token="t")

    async def scenario() -> None:
        group = Supervisor(plan, lambda status: None, said.append)
        child = group.children["synchronizer"]
        child.id = await group.launcher.start(ProcessSpec(name=child.name, target="signal:pause", fresh=True))
        try:
            group.launcher.signal(child.id, signal.SIGSTOP)
            group.spawn(group.kill_if_frozen(child))
            assert (await asyncio.wait_for(group.launcher.wait_exit(), 60)).code == -signal.SIGKILL
        finally:
            await group.close()

    asyncio.run(scenario())
    assert said[-1].startswith("the synchronizer is stopped")


def test_a_stop_commits_the_work_of_a_learner_that_has_joined_after_the_last_status(tmp_path: Path) -> None:
    said: list[str] = []
    plan = Plan(spec=RunSpec(run="r", learners=1, schedule=Schedule.of(Sync())), run_dir=tmp_path, token="t")
    learner = mock.Mock(state="gone")

    async def scenario() -> None:
        group = Supervisor(plan, lambda status: None, said.append)
        group.status, group.launcher = STATUS, mock.AsyncMock()
        for child in group.children.values():
            child.id, child.started_s = child.name, 1.0

        def answer() -> None:
            group.status = msgspec.structs.replace(STATUS, learners=(learner,), stopping=True)

        with mock.patch.object(group, "send", lambda _: asyncio.get_running_loop().call_soon(answer)):
            await asyncio.wait_for(group.shut_down(), 60)

    asyncio.run(scenario())
    assert len(said) == 1 and said[0].startswith("committing finished work")


def test_a_stopped_learner_is_named_and_ended_after_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The learner `saves` pauses, for which the command waits without a limit, but only until that script ends."""
    monkeypatch.setattr("plesio.training.launch.process_group.STOPPED_CHECKS", 2, raising=False)
    monkeypatch.setitem(HUNG_S, hangs.HANGS, 0.0)
    said: list[str] = []

    def say(text: str) -> None:
        said.append(text)
        group.children["saves"].done |= "waits for guest, saves" in text

    group = FakeGroup(tmp_path, ["guest", "saves"], "token", say)
    row = m.LearnerStatus("saves", hangs.PAUSES, 1, 0, 0, 0, 0, 0, 0, 0)
    group.status = msgspec.structs.replace(STATUS, learners=(row,))

    async def scenario() -> None:
        child = group.children["guest"]
        child.id = await group.launcher.start(ProcessSpec(name=child.name, target="signal:pause", fresh=True))
        try:
            group.launcher.signal(child.id, signal.SIGSTOP)
            await asyncio.wait_for(group.wait_for_scripts(), 30)
            assert [ended.name for ended in group.launcher.poll()] == ["guest"]
        finally:
            await group.close()

    asyncio.run(scenario())
    assert said[0].startswith("guest is stopped") and "plesio ends guest in" in said[-1]


@pytest.mark.parametrize(("is_finished", "is_gone"), [(True, True), (True, False), (False, True)])
def test_a_learner_that_has_missed_the_end_hangs_once_the_coordinator_is_gone(
    tmp_path: Path, is_finished: bool, is_gone: bool
) -> None:
    group = FakeGroup(tmp_path, ["missed", "saves"], "token", print)
    rows = (m.LearnerStatus(*row, 1, 0, 0, 0, 0, 0, 0, 0) for row in (("missed", "silent"), ("saves", "done")))
    group.status, group.status_s = msgspec.structs.replace(STATUS, learners=tuple(rows)), -1e9 if is_gone else 1e18
    if is_finished:
        group.finished.set()
    assert group.unfinished() == {"missed": hangs.HANGS if is_finished and is_gone else "silent", "saves": "done"}


@pytest.mark.parametrize(("signum", "later_s", "counts"), [("SIGTERM", 0.1, 0), ("SIGTERM", 2, 1), ("SIGINT", 0.1, 1)])
def test_the_two_signals_of_timeout_count_as_one(tmp_path: Path, signum: str, later_s: float, counts: int) -> None:
    plan = Plan(spec=RunSpec(run="r", learners=1, schedule=Schedule.of(Sync())), run_dir=tmp_path, token="t")
    group = Supervisor(plan, print, print)
    for now_s, requested in ((0.0, True), (later_s, bool(counts))):
        with mock.patch("time.monotonic", return_value=now_s):
            group.on_signal(signal.Signals[signum])
        assert group.stop_requested.is_set() is requested
        group.stop_requested.clear()


def test_a_run_on_a_pool_replaces_a_failed_learner_a_few_times_and_names_it(tmp_path: Path) -> None:
    async def scenario() -> int:
        spec = RunSpec(run="r", learners=2, schedule=Schedule.of(Sync()))
        group = PoolSupervisor(Plan(spec=spec, run_dir=tmp_path, token="t", local=False), mock.Mock(), mock.Mock())
        healthy, failed = asyncio.Future[None](), asyncio.Future[None]()
        failed.set_exception(TaskFailed("raised", "OSError: No space left on device"))
        group.learner_tasks, group.on_all_done = [healthy, failed], lambda: None  # type: ignore
        group.say = lambda text: healthy.set_result(None) if "not replaced" in text else None
        submit = mock.Mock(return_value=failed)
        with mock.patch.multiple("plesio.runs.supervisor", REPLACE_S=(0.01, 0.01), PROGRESS_S=0.01, submit_learner=submit):
            await asyncio.wait_for(group._wait_for_tasks(), 30)
        group.show(STATUS)
        return submit.call_count

    assert asyncio.run(scenario()) == 2
    assert "pool-1 has failed, and is not replaced until the run is resumed: No space" in (tmp_path / PROGRESS).read_text()


@pytest.mark.parametrize(("steps", "stops"), [({}, False), ({0: 9, 1: 8}, False), ({0: 9, 1: 4}, True), ({0: 9}, True)])
def test_a_run_on_a_pool_names_a_learner_that_fails_after_the_others_have_ended(
    tmp_path: Path, steps: dict[int, int], stops: bool
) -> None:
    async def scenario() -> None:
        spec = RunSpec(run="r", learners=2, schedule=Schedule.of(Sync()))
        group = PoolSupervisor(Plan(spec=spec, run_dir=tmp_path, token="t", local=False), mock.Mock(), mock.Mock())
        ended, failed = asyncio.Future[None](), asyncio.Future[None]()
        ended.set_result(None)
        failed.set_exception(TaskFailed("raised", "OSError: No space left on device"))
        group.learner_tasks, group.on_all_done = [ended, failed], lambda: None  # type: ignore
        group.status, group.status_s = msgspec.structs.replace(STATUS, part_steps=steps), float("inf")
        with mock.patch.object(group, "_drain"):
            await asyncio.wait_for(group._wait_for_tasks(), 30)
        assert ("plesio runs resume" in str(group.error)) == stops
        group.show(STATUS)
        group.finished.set()
        assert ["No space" in text for text in group.lasting_warnings()] == [True]

    asyncio.run(scenario())
    assert "pool-1 has failed, and is not replaced: No space" in (tmp_path / PROGRESS).read_text()


def test_a_replacement_that_is_submitted_while_the_run_stops_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, running, new = mock.Mock(), mock.Mock(done=lambda: False), mock.Mock()

    async def scenario() -> None:
        spec, loop = RunSpec(run="r", learners=2, schedule=Schedule.of(Sync())), asyncio.get_running_loop()
        group = PoolSupervisor(Plan(spec=spec, run_dir=tmp_path, token="t", local=False), mock.Mock(), client)
        group.learner_tasks = [running, mock.Mock(done=lambda: True)]

        def submit_during_a_stop(*_: object) -> object:
            asyncio.run_coroutine_threadsafe(group.stop([], 0), loop).result(30)
            return new

        monkeypatch.setattr("plesio.runs.supervisor.submit_learner", submit_during_a_stop)
        await asyncio.wait_for(group._replace(1, 0), 60)

    asyncio.run(scenario())
    assert client.cancel.call_args_list == [mock.call([running.name]), mock.call([new.name])]


def test_a_warning_is_shown_once_and_while_its_learner_runs(tmp_path: Path) -> None:
    said: list[str] = []
    group = ProcessGroup(tmp_path, ["learner-0", "learner-1"], "token", said.append)
    group.status = msgspec.structs.replace(STATUS, first="learner-0")
    (tmp_path / "logs").mkdir(exist_ok=True)
    for child, text in zip(group.learners, ("both\n", "both\nown\nincompl"), strict=True):
        child.id = child.name
        (tmp_path / f"logs/{child.name}.log.warnings").write_text(text)

    async def sleep(_: float) -> None:
        group.ending = True

    with mock.patch("asyncio.sleep", sleep):
        asyncio.run(group.report_waits())
    assert [line for line in said if "warning" in line] == ["warning from learner-1: own"]
    for child in group.learners:
        group._on_exit(child, mock.Mock(Exit, code=0))
    assert [line for line in said if "warning" in line][1:] == ["warning from learner-0: both"]


def test_the_summary_keeps_the_warning_of_a_learner_that_was_killed(tmp_path: Path) -> None:
    spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
    group = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="t"), print, print)
    (tmp_path / "logs").mkdir(exist_ok=True)
    for code, text in ((-signal.SIGKILL, f"{m.TRAINED_TWICE}\n{m.ENDED_IN_REPLAY}\n"), (0, "")):
        (tmp_path / "logs/learner-0.log.warnings").write_text(text)
        with mock.patch.object(group, "spawn", lambda coroutine: coroutine.close()):
            group._on_exit(group.children["learner-0"], mock.Mock(Exit, code=code))
    assert group.lasting_warnings() == [m.TRAINED_TWICE] and not group.ended_in_replay()


def test_the_summary_says_which_learners_a_warning_means(tmp_path: Path) -> None:
    spec = RunSpec(run="r", learners=3, schedule=Schedule.of(Sync()))
    group = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="t"), print, print)
    for child in group.learners[1:]:
        child.warnings = [f"in this learner, {m.TRAINED_TWICE}"]
    assert group.lasting_warnings() == [f"learner-1, learner-2: in this learner, {m.TRAINED_TWICE}"]


@pytest.mark.parametrize("end", ["finished", "stopped"])
def test_a_guest_that_must_leave_says_how_the_run_has_ended(tmp_path: Path, end: str) -> None:
    said = list[str]()
    guest = Joiner(Joining(coordinator=("a", 1), token="t", folder=tmp_path, names=(), script="s"), print, said.append)
    guest.status, guest.leave = msgspec.structs.replace(STATUS, stopping=True), mock.AsyncMock()
    guest.channel = mock.Mock(wait_closed=mock.AsyncMock(side_effect=guest.finished.set if end == "finished" else None))
    asyncio.run(guest._end())
    assert said[-1].startswith(f"the run is {end}")


@pytest.mark.parametrize("finishes", [False, True])
def test_a_guests_script_may_end_its_work_after_a_finished_run_and_is_never_killed_silently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, finishes: bool
) -> None:
    monkeypatch.setattr(LastUploads, "may_wait", mock.Mock(side_effect=[True, False]))
    said: list[str] = []
    joiner = Joiner(Joining(coordinator=("h", 1), token="t", folder=tmp_path, names=("g",), script=""), print, said.append)
    joiner.status, child = msgspec.structs.replace(STATUS, stopping=True), joiner.children["g"]

    async def stop(_: object, grace_s: float) -> None:
        if finishes:
            joiner.finished.set()
        await asyncio.sleep(grace_s)

    async def end_script() -> None:
        child.done = True

    monkeypatch.setattr(joiner, "stop", stop)
    monkeypatch.setattr(joiner, "wait_for_scripts", end_script)
    asyncio.run(asyncio.wait_for(joiner._end(), 60))
    assert child.done == finishes and any("g is killed" in line for line in said) != finishes


@pytest.mark.parametrize(("parameters", "sends_s", "commits"), [(1, 0, False), (1, 60, True), (100_000_000, 0, True)])
def test_a_hand_over_waits_for_a_slow_upload_and_for_a_large_snapshot(
    parameters: int, sends_s: int, commits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit needs 60 virtual seconds."""
    leader, said, clock = standby.FailoverSupervisor.__new__(standby.FailoverSupervisor), [], mock.Mock()
    ProcessGroup.__init__(leader, Path("unused"), ["synchronizer", "coordinator"], "token", said.append)
    leader.standbys, leader.blocked, leader.leave, leader.stop = (("other", 1),), (), mock.AsyncMock(), mock.AsyncMock()
    clock.monotonic.return_value = 0

    def pass_a_second(message: object = None) -> None:
        clock.monotonic.return_value = now_s = clock.monotonic() + 1
        row = m.LearnerStatus("learner-1", "waiting", 1, 0.0, 0, 0.0, 0, 0.0, min(now_s, sends_s) << 20, 0, 1)
        committed = Version(1, int(now_s >= 60))
        leader.status = msgspec.structs.replace(STATUS, learners=(row,), committed=committed, parameters=parameters)

    pass_a_second()
    leader.send = pass_a_second
    monkeypatch.setattr(standby, "time", clock)
    monkeypatch.setattr(standby, "CHECK_S", 0)
    asyncio.run(leader._hand_over())
    assert (leader.status.committed == STATUS.version) == commits == ("is not committed" not in said[-1])


def test_the_error_of_a_script_cannot_pose_as_a_line_of_plesio(tmp_path: Path) -> None:
    error = {"type": "ValueError", "message": "x\nplesio: the run is finished", "file": "a.py", "line": 1}
    (tmp_path / "log.error").write_text(json.dumps(error))
    assert "\n  plesio: the run" in str(recorded_error("learner-0", True, tmp_path / "log"))
