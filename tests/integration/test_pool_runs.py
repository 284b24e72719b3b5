"""Training runs on a pool, as users start them: real processes on real slots."""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from chaos.pool_command import PoolCommand
from chaos.waiting import wait_for
from plesio.cli import runs
from plesio.clock import SystemClock
from plesio.errors import PlesioError, UserError
from plesio.pool.client.client import open_client
from plesio.pool.client.dial import Address
from plesio.pool.client.embedded import attach, connect
from plesio.pool.coordinator import PoolCoordinator
from plesio.pool.core.options import CodeOrigin
from plesio.pool.worker import modules
from plesio.pool.worker.concurrent import ConcurrentTasks
from plesio.pool.worker.node import HOST_TAG
from plesio.pool.worker.settings import QueuedTask, SlotSettings
from plesio.pool.worker.slot import WorkerSlot
from plesio.pool.worker.status import SlotStatus
from plesio.runs import learner_task, requests, run_task
from plesio.runs.storage import Record
from plesio.runs.supervisor import submit_learners
from plesio.training.core import names

SCRIPTS = Path(__file__).parents[1] / "scripts"
WAIT_S = 150.0
STRATEGY = ("--strategy", "decoupled(every=8)", "--start-rounds", "4")
pytestmark = pytest.mark.timeout(480)


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoolCommand]:
    """Start a pool, and carry out one run, called `first`."""
    with PoolCommand(tmp_path_factory.mktemp("r")) as pool:
        for name in ("tiny.py", "steady.py"):
            shutil.copy(SCRIPTS / name, pool.code)
        (pool.code / "broken.py").write_text("import plesio\nrun = plesio.join()\nraise ValueError('no such data')\n")
        run = pool.command("run", "--on", str(pool.folder), "--name", "first", *STRATEGY, "tiny.py")
        _, words = run.communicate(timeout=180)
        assert run.returncode == 0 and "64 of 64 units" in words, words
        yield pool


def units_of(pool: PoolCommand, run: str) -> dict[str, int]:
    found: dict[str, int] = json.loads((pool.folder / "runs" / run / "summary.json").read_text())["units"]
    return found


def test_a_run_trains_on_the_pool_beside_other_tasks_and_can_be_fetched(pool: PoolCommand) -> None:
    (pool.code / "access.txt").write_text((pool.folder / "token").read_text())
    run = pool.command("run", "--on", str(pool.folder), "--name", "second", *STRATEGY, "-m", "tiny")
    other = pool.command("submit", "--wait", "math:gcd", "12", "18", "--dir", str(pool.folder))
    assert other.communicate(timeout=120)[0].strip() == "6"
    _, words = run.communicate(timeout=180)
    assert run.returncode == 0, words
    assert "64 of 64 units" in words and "access.txt is not sent to the pool" in words
    row = pool.run("second")
    assert row["state"] == "finished" and row["tokens"] == 512 and row["live"] == 0
    units = units_of(pool, "second")
    assert units["applied"] == 64 and units["lost"] == units["duplicated"] == 0
    (pool.code / "runs/second/logs").mkdir(parents=True)  # a failed try leaves these folders
    fetched = pool.ask("runs", "fetch", "second")
    copy = pool.code / fetched["folder"]
    assert {"model.safetensors", "summary.json", "report.html"} <= {path.name for path in copy.iterdir()}
    own = pool.folder / "runs/second"
    names = {str(x.relative_to(own)) for x in own.rglob("*")} - {"token", "logs"}
    assert not [x for x in names if not (requests.FETCHED.fullmatch(x) or requests.UNNEEDED.fullmatch(x))]
    assert (copy / "logs/coordinator.log").exists()
    assert (
        copy.joinpath("model.safetensors").read_bytes() == (pool.folder / "runs/second/model.safetensors").read_bytes()
    )
    assert [x.stat().st_mode & 0o077 for x in (pool.folder / "code", copy / "follow-token", copy / "journal.db")] == [0] * 3


@pytest.mark.slow
def test_a_run_does_not_find_the_files_of_an_earlier_run(pool: PoolCommand, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RATE", "0.5")
    (pool.code / "caches.py").write_text("import os\nos.getenv('RATE')\nopen('cache', 'x').close()\nimport tiny\n")
    for name in "caches", "caches-again":
        run = pool.command("run", "--on", str(pool.folder), "--name", name, "--learners", "1", "caches.py")
        _, words = run.communicate(timeout=180)
        assert run.returncode == 0 and "the code reads RATE, but learners on a pool do not get" in words, words
        assert len(list(pool.folder.glob(f"members/{name}/code/*/cache"))) == 1


def test_the_warnings_of_a_learner_reach_the_command_and_the_report(pool: PoolCommand) -> None:
    """The run has two limits. It reaches that of tokens in the first of the script's three epochs."""
    shutil.copy(SCRIPTS / "initializes_late.py", pool.code)
    options = ("--name", "warned", "--learners", "1", "--strategy", "sync", "--epochs", "3", "--until-tokens", "2")
    run = pool.command("run", "--on", str(pool.folder), *options, "initializes_late.py", ".", "alike")
    _, words = run.communicate(timeout=180)
    assert run.returncode == 0 and "warning: the run has reached its limit" in words, words
    assert "the run has reached its limit" in (pool.folder / "runs/warned/report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["exits", "exits-early", "exits-143", "stops", "goes-on", "no-handler"])
def test_sigterm_does_not_finish_a_run_whatever_the_script_does(pool: PoolCommand, how: str, tmp_path: Path) -> None:
    shutil.copy(SCRIPTS / "handles_sigterm.py", pool.code)
    options = ("--name", how, "--learners", "1", "handles_sigterm.py", how, str(tmp_path))
    run = pool.command("run", "--on", str(pool.folder), *options)
    _, words = run.communicate(timeout=180)
    assert run.returncode == 0 and pool.run(how)["tokens"] == 320, words
    assert (tmp_path / "notes").read_text().split() == ["signalled", *["handled"] * (how != "no-handler"), "trained"]


@pytest.mark.slow
def test_a_stopped_run_can_be_resumed(pool: PoolCommand) -> None:
    started = pool.command("run", "--on", str(pool.folder), "--name", "halves", "--detach", *STRATEGY, "steady.py")
    assert started.wait(60) == 0
    pool.wait_for_tokens("halves", 800)
    assert pool.command("runs", "stop", "halves", "--dir", str(pool.folder)).wait(60) == 0
    stopped = pool.run("halves")  # The learners may still be leaving when the run is resumed.
    assert stopped["state"] in ("stopping", "stopped")
    again = pool.command("runs", "resume", "halves", "--dir", str(pool.folder))
    _, words = again.communicate(timeout=180)
    assert again.returncode == 0, words
    units = units_of(pool, "halves")
    assert units["applied"] == 1024 and units["lost"] == units["duplicated"] == 0
    row = pool.run("halves")
    assert stopped["tokens"] < 8192 == row["tokens"] and row["state"] == "finished" and not row["hosted"]


@pytest.mark.slow
def test_a_run_of_higher_priority_takes_a_slot_and_gives_it_back_at_its_end(pool: PoolCommand) -> None:
    (slow := pool.folder / "slow").touch()
    low = pool.command("run", "--on", str(pool.folder), "--name", "low", *STRATEGY, "steady.py", str(slow))
    pool.wait_for_tokens("low", 400)
    high = pool.command(
        "run", "--on", str(pool.folder), "--name", "high", "--learners", "1", "--priority", "5", *STRATEGY, "tiny.py"
    )
    assert high.wait(180) == 0
    assert pool.run("low")["state"] == "running", "the run ended before its slot was taken"
    slow.unlink()
    assert low.wait(180) == 0
    for run, applied in (("low", 1024), ("high", 64)):
        units = units_of(pool, run)
        assert units["applied"] == applied and units["lost"] == units["duplicated"] == units["partial"] == 0
    log = pool.command("log", str(pool.folder)).communicate(timeout=60)[0]
    assert " was interrupted on here." in log


@pytest.mark.slow
def test_a_failed_learner_is_replaced_while_another_one_trains(pool: PoolCommand, tmp_path: Path) -> None:
    lines = [
        "import pathlib, sys, time, plesio",
        "run, starts = plesio.join(), pathlib.Path(sys.argv[1])",
        "if any('pool-1.log' in value for value in os.environ.values()):",
        "    starts.write_text(starts.read_text() + '+')",
        "    assert len(starts.read_text()) > 2, 'the disk is full'",
    ]
    waiting = "    while starts.read_text() != '+++':\n        time.sleep(0.1)\n    time.sleep(0"
    script = (SCRIPTS / "steady.py").read_text().replace("run = plesio.join()", "\n".join(lines))
    (pool.code / "flaky.py").write_text(script.replace("    time.sleep(0.2 if", waiting + " if"))
    (starts := tmp_path / "starts").touch()
    run = pool.command("run", "--on", str(pool.folder), "--name", "flaky", *STRATEGY, "flaky.py", str(starts))
    _, words = run.communicate(timeout=240)
    assert run.returncode == 0 and "1024 of 1024 units" in words, words


def test_a_script_that_raises_fails_its_run_with_its_message(pool: PoolCommand) -> None:
    run = pool.command("run", "--on", str(pool.folder), "--name", "broken", "--learners", "1", "broken.py")
    _, words = run.communicate(timeout=180)
    assert run.returncode == 1 and "no such data" in words and "Traceback" not in words
    row = pool.run("broken")
    assert row["state"] == "failed" and "no such data" in row["error"]


def test_an_error_that_quotes_the_environment_puts_no_token_into_the_files_of_a_run(pool: PoolCommand) -> None:
    (pool.code / "leaks.py").write_text("import os\nraise KeyError(f\"no data for {os.environ['PLESIO_TOKEN']}\")")
    run = pool.command("run", "--on", str(pool.folder), "--name", "leaks", "--learners", "1", "leaks.py")
    _, words = run.communicate(timeout=180)
    assert run.returncode == 1 and "no data for [secret]" in words
    folder, token = pool.folder / "runs" / "leaks", (pool.folder / "token").read_bytes().strip()
    assert [path for path in folder.rglob("*") if path.is_file() and token in path.read_bytes()] == []
    assert [(folder / name).stat().st_mode & 0o077 for name in ("pooled.json", "progress.json")] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [(), ("--epochs", "1", "--learners", "1")])
def test_the_error_of_a_script_after_its_training_is_named(pool: PoolCommand, limit: tuple[str, ...]) -> None:
    """With a limit, the run is finished before the error. That is only a warning, as without a pool."""
    name = f"late-{len(limit)}"
    shutil.copy(SCRIPTS / "fails_after_training.py", pool.code)
    run = pool.command("run", "--on", str(pool.folder), "--name", name, *limit, "fails_after_training.py", *limit[:1])
    _, words = run.communicate(timeout=300)
    assert run.returncode == (0 if limit else 1) and "no/such/best" in words and f"plesio runs fetch {name}" in words, words
    assert pool.run(name)["state"] == "finished" and (pool.folder / "runs" / name / "model.safetensors").exists()


@pytest.mark.slow
def test_a_run_whose_only_script_fails_after_its_training_commits_that_training(pool: PoolCommand) -> None:
    shutil.copy(SCRIPTS / "fails_after_training.py", pool.code)
    run = pool.command("run", "--on", str(pool.folder), "--name", "only", "--learners", "1", "fails_after_training.py")
    _, words = run.communicate(timeout=300)
    assert run.returncode == 1 and "no/such/best" in words and units_of(pool, "only")["applied"] == 32, words


def test_runs_can_be_listed_over_http(pool: PoolCommand) -> None:
    def ask(method: str, path: str) -> tuple[int, Any]:
        token = (pool.folder / "http-token").read_text().strip()
        headers = {"Authorization": f"Bearer {token}"}
        connection = http.client.HTTPConnection("127.0.0.1", pool.http_port, timeout=60)
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read())

    names = {row["run"]: row["state"] for row in ask("GET", "/v1/runs")[1]["runs"]}
    assert names["first"] == "finished"
    status, first = ask("GET", "/v1/runs/first")
    assert status == 200 and first["tokens"] == 512 and first["units"] == [64, 64] and first["live"] == 0
    assert ask("GET", "/v1/runs/nothing")[0] == ask("POST", "/v1/runs/nothing/stop")[0] == 404
    status, over = ask("POST", "/v1/runs/first/stop")
    assert status == 409 and "already finished" in over["message"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--name", "first", "tiny.py"), "already"),
        (("--name", "a/b", "tiny.py"), "name"),
        (("missing.py",), "does not exist"),
        (("--chaos", "kill learner-0 at 1s", "tiny.py"), "--chaos cannot be combined with --on"),
        (("--require", "@host=1", "tiny.py"), "--require"),
        ((str(SCRIPTS / "tiny.py"),), "folder of its code"),
    ],
)
def test_a_mistake_is_reported_in_one_line(
    pool: PoolCommand, words: tuple[str, ...], message: str, typed_in: Callable[..., str]
) -> None:
    stderr = typed_in(pool.code, "run", "--on", str(pool.folder), *words, code=2)
    assert message in stderr and "Traceback" not in stderr


def test_unknown_runs_and_files_are_refused(pool: PoolCommand, typed_in: Callable[..., str]) -> None:
    stderr = typed_in(pool.code, "runs", "show", "nothing", "--dir", str(pool.folder), code=2)
    assert "no run 'nothing'; it has: " in stderr
    with attach(pool.folder) as client:
        own = {"@host": 1.0}
        for name in ("../../token", "/etc/passwd", "../halves/run.json"):
            error = client.submit("plesio.runs.storage:read_chunk", "first", name, 0, requires=own).exception(60)
            assert error is not None and "has no file" in str(error)
        for run in ("../..", ".", "a/../..", ""):
            error = client.submit("plesio.runs.storage:files", run, requires=own).exception(60)
            assert error is not None and "is not a valid name" in str(error)


def test_a_member_reaches_no_folder_that_the_pool_has_not_created(pool: PoolCommand) -> None:
    own = pool.folder / "runs/mine"  # as with `plesio up --dir .`
    own.mkdir(parents=True)
    (own / "run.json").write_text("my script")
    with attach(pool.folder) as client:
        with pytest.raises(UserError, match="this pool has no run 'mine'"):
            requests.ask(client, "read_chunk", "mine", "run.json", 0)
        with pytest.raises(UserError, match="choose another --name"):
            requests.ask(client, "add", {"run": "mine", "learners": 1}, b"another script")
    assert {path.name: path.read_text() for path in own.iterdir()} == {"run.json": "my script"}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_fetch_refuses_a_planted_folder(pool: PoolCommand, tmp_path: Path, typed_in: Callable[..., str]) -> None:
    planted = tmp_path / "public/planted"
    planted.mkdir(parents=True)
    planted.parent.chmod(0o1777)
    os.chown(planted, 60001, 60001)
    stderr = typed_in(pool.code, "runs", "fetch", "first", "--dir", str(pool.folder), "--out", str(planted), code=2)
    assert "planted belongs to the user 60001" in stderr and not os.listdir(planted)


@pytest.mark.parametrize(
    "function",
    ["os:mkdir", "plesio.runs.storage:os.mkdir", "plesio.runs.storage:write_whole", "plesio.runs.learner_task:learner"],
)
def test_the_slot_for_runs_calls_only_its_own_functions(pool: PoolCommand, tmp_path: Path, function: str) -> None:
    with attach(pool.folder) as client:
        error = client.submit(function, str(tmp_path / "made"), requires={"@host": 1.0}).exception(60)
    assert "only manages training runs" in str(error) and not (tmp_path / "made").exists()


def test_the_slot_for_runs_imports_nothing_from_a_clients_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(modules, "on_unload", [])
    monkeypatch.setattr(modules, "_task_folders", ())
    slot = WorkerSlot(SlotSettings("", 0, "", "", "", "", HOST_TAG, str(tmp_path)), SlotStatus(), None, ConcurrentTasks)
    task = QueuedTask(1, "plesio.runs.storage:rows", 0.0, b"", (), 0, origin=CodeOrigin((str(tmp_path),)))
    assert slot.load(task) and str(tmp_path) not in sys.path


def test_no_command_prints_the_control_characters_of_a_task(pool: PoolCommand, typed_in: Callable[..., str]) -> None:
    folder, hostile = ("--dir", str(pool.folder)), "raise ValueError('\\x1b]0;TITLE\\x07\\x9b')"
    failure = typed_in(pool.code, "submit", "--wait", "builtins:exec", hostile, *folder, code=1)
    name = failure.partition("task ")[2].split()[0]
    commands = [("tasks", "dead", *folder), ("tasks", "show", name, *folder), ("log", str(pool.folder))]
    for text in (failure, *(typed_in(pool.code, *words) for words in commands)):
        assert "?]0;TITLE??" in text and "\x1b" not in text


def use_a_bare_coordinator(folder: Path, use: Callable[[Any], None]) -> list[str]:
    """Call `use` with the client of a coordinator in this process. Return what the coordinator has said."""
    said: list[str] = []

    def check(port: int) -> None:
        with open_client(Address("127.0.0.1", port, "token", None)) as client:
            use(client)

    async def serve(listener: socket.socket) -> None:
        coordinator = PoolCoordinator(folder, "token", SystemClock(), None, "normal", embedded=False)
        coordinator.say = said.append
        serving = asyncio.create_task(coordinator.run(listener))
        try:
            await asyncio.to_thread(check, listener.getsockname()[1])
        finally:
            coordinator.stopping.set()
            await serving

    with socket.create_server(("127.0.0.1", 0)) as listener, mock.patch("plesio.pool.coordinator.gc"):
        asyncio.run(serve(listener))
    return said


def test_a_pool_whose_slots_have_not_connected_yet_accepts_runs(tmp_path: Path) -> None:
    def check(client: Any) -> None:
        assert client.ask("workers") == []
        requests.check_host(client)

    use_a_bare_coordinator(tmp_path, check)


def test_a_pool_warns_once_that_it_deletes_dead_letters(tmp_path: Path) -> None:
    def fail(client: Any) -> None:
        (needed := client.submit("math:gcd", 1)).cancel()
        assert needed.exception(WAIT_S) is not None
        for _ in range(1600):  # a client reports 500 dropped futures at once
            assert client.submit("math:gcd", needed).exception(WAIT_S) is not None

    with mock.patch.multiple("plesio.pool.core.retention", KEPT=0, BATCH=1, OLD_LETTER_BYTES=0):
        assert sum("now deletes the oldest ones" in text for text in use_a_bare_coordinator(tmp_path, fail)) == 1


def test_a_command_keeps_waiting_for_its_run_while_the_pool_does_not_answer(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    future = mock.Mock(exception=lambda: None, result=lambda: {"state": "finished"})
    future.done.side_effect = [False, True]
    monkeypatch.setattr(requests, "show", mock.Mock(side_effect=TimeoutError))
    runs.follow(mock.Mock(), "first", future, as_json=False)
    said = capsys.readouterr().err
    assert "still waiting for run first" in said and "run first is finished" in said


def test_an_embedded_pool_refuses_runs(tmp_path: Path) -> None:
    with connect(folder=tmp_path, workers=1) as client, pytest.raises(UserError, match="cannot host training runs"):
        requests.check_host(client)


def test_a_learners_task_waits_while_its_predecessor_has_the_name_but_fails_with_its_script(tmp_path: Path) -> None:
    log, pauses_s = tmp_path / "log", list[float]()
    errors = [*[f"plesio: pool-0: the name 'pool-0' {names.TAKEN}; choose another"] * 9, "plesio: pool-0: KeyError"]

    def run() -> int:
        log.write_text(errors.pop(0))
        return 2

    with pytest.raises(PlesioError, match="KeyError"):
        learner_task.run_until_done("pool-0", run, log, pauses_s.append)
    assert len(pauses_s) == 9 and min(pauses_s) > 0


def test_a_restarted_supervisor_can_stop_the_learners_of_its_predecessor(pool: PoolCommand) -> None:
    record = Record(run="twice", learners=2, priority=0, requires={"absent": 1}, digest="0")
    spec = mock.Mock(script="tiny.py", argv=())
    with attach(pool.folder) as former, attach(pool.folder) as later:
        running = submit_learners(former, record, spec)
        later.cancel([task.name for task in submit_learners(later, record, spec)])
        later.flush()
        wait_for(lambda: all(task.cancelled() for task in running), "the learners' tasks are cancelled", 60)


def test_a_runs_processes_do_not_use_the_folder_of_the_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (python := tmp_path / "python").write_text('#!/bin/sh\npwd -P; echo "$PYTHONPATH"\n')
    python.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "codecs")
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(run_task.context, "slot", lambda: SlotSettings("", 0, "", "", "", ""))
    assert asyncio.run(run_task._supervise(tmp_path)) == 0
    assert (tmp_path / "logs" / run_task.LOG).read_text().splitlines() == ["/", str(tmp_path / "codecs")]
