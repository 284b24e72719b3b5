"""The commands for pools, with real processes, and what they leave after Ctrl-C."""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import plesio
from chaos.processes import in_session, log_file, send_signal
from chaos.waiting import kept_port, wait_for
from plesio.cli.cert import make as make_certificates
from plesio.errors import UserError, WireError
from plesio.pool.address import running_pool
from plesio.pool.client import Client
from plesio.pool.client.embedded import attach
from plesio.pool.worker.node import DRAIN_S, SECOND_SIGNAL_S
from plesio.processes.launcher import STOP_SIGNAL

PLESIO = [sys.executable, "-m", "plesio"]
WAIT_S = 150.0
DRAWS = """
import os, numpy.random, torch

def draw():
    return os.getpid(), torch.rand(4).tolist(), numpy.random.random()
"""
MODULE = """
import time
from pathlib import Path

def add(a, b=0):
    return a + b

def boom(text="no"):
    raise ValueError(text)

def held(gate, line):
    "Reports its start, waits for the gate, and leaves a line there."
    Path(gate + ".begun").touch()
    while not Path(gate).exists():
        time.sleep(0.01)
    with Path(gate).open("a") as file:
        file.write(line)
    return line

def once(path):
    if not Path(path).exists():
        Path(path).touch()
        raise RuntimeError("the first time")
    return "the second time"
"""


class Command:
    """A command that keeps running, in its own session."""

    def __init__(self, cwd: Path, *words: str) -> None:
        self.log = cwd / f"{words[0]}-{len(list(cwd.iterdir()))}.err"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*PLESIO, *words], cwd=cwd, stdout=subprocess.PIPE, stderr=log, text=True, start_new_session=True
            )

    def said(self) -> str:
        return self.log.read_text()

    def says(self, words: str) -> None:
        wait_for(lambda: words in self.said() or self.process.poll() is not None, words, WAIT_S)
        assert words in self.said(), self.said()

    def end(self, number: signal.Signals = signal.SIGINT) -> tuple[int, str]:
        """Send a signal to the whole session, as a terminal does. Returns (exit code, stdout)."""
        if self.process.poll() is None:
            os.killpg(self.process.pid, number)
        out, _ = self.process.communicate(timeout=WAIT_S)
        return self.process.returncode, out

    def members(self) -> list[int]:
        """Return the processes of its session."""
        return in_session(self.process.pid)


def run(cwd: Path, *words: str, code: int = 0) -> str:
    """Run a command and return its stdout, or its stderr if it should fail."""
    done = subprocess.run([*PLESIO, *words], cwd=cwd, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == code, done.stderr
    assert code == 1 or "Traceback" not in done.stderr
    return done.stderr if code else done.stdout


def begins(gate: Path) -> None:
    """Wait until another call of `held` runs at this gate."""
    begun = Path(f"{gate}.begun")
    wait_for(begun.exists, "it runs", WAIT_S)
    begun.unlink()


Typed = Callable[..., Any]


@pytest.fixture
def typed(here: Path, typed_in: Typed) -> Typed:
    """Runs a command in this process, which is faster than starting one."""
    return partial(typed_in, here)


def coordinator(folder: Path, up: Command, but: int = 0) -> int:
    """Wait for the pool's coordinator, other than process `but`, and return its process id."""

    def found() -> int:
        log = folder / "logs" / "coordinator.log"
        return next((pid for pid in up.members() if log_file(pid) == log and pid != but), 0)

    return int(wait_for(found, "a coordinator", WAIT_S))


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("here")
    (folder / "work.py").write_text(MODULE)
    return folder


@pytest.fixture(scope="module")
def up(here: Path) -> Iterator[Command]:
    """A pool in here/runs/pool with one slot, for the whole file."""
    command = Command(here, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    try:
        command.says("joined the pool")
        yield command
    finally:
        code, _ = command.end()
        assert code == 0 and "Traceback" not in command.said()


@pytest.fixture
def client(here: Path, up: Command) -> Iterator[Client]:
    with attach(here / "runs" / "pool") as client:
        yield client


def url(here: Path) -> str:
    found = running_pool(here / "runs" / "pool")
    assert found is not None
    return f"{found.host}:{found.port}"


@pytest.fixture
def worker(here: Path, up: Command, monkeypatch: pytest.MonkeyPatch) -> Iterator[Command]:
    """The only worker with a gpu. It imports a module at its start."""
    monkeypatch.setenv("PLESIO_STORE", "postgresql://user:secret@db/pool")
    words = ["--token-file", "runs/pool/token", "--slots", "1", "--tag", "gpu=1", "--import", "work"]
    command = Command(here, "worker", "--join", url(here), *words)
    try:
        command.says("joined the pool")
        yield command
    finally:
        command.end(signal.SIGKILL)


@pytest.mark.parametrize("seeds", [False, True])
def test_slots_draw_their_own_numbers_unless_an_imported_module_sets_a_seed(tmp_path: Path, seeds: bool) -> None:
    (tmp_path / "draws.py").write_text(DRAWS + "torch.manual_seed(0); numpy.random.seed(0)\n" * seeds)
    with ExitStack() as stack:
        stack.callback((pool := Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "0")).end)
        pool.says("listens on")
        words = ["--token-file", "runs/pool/token", "--slots", "1", "--import", "draws"]
        stack.callback(Command(tmp_path, "worker", "--join", url(tmp_path), *words).end)
        client = stack.enter_context(attach(tmp_path / "runs/pool"))
        pid, *first = client.submit("draws:draw").result(WAIT_S)
        os.kill(pid, signal.SIGKILL)
        _, *second = client.submit("draws:draw").result(WAIT_S)
    assert (first[0] == second[0], first[1] == second[1]) == (seeds, seeds)


@pytest.mark.gpu
def test_an_imported_module_may_look_for_a_gpu_but_not_use_it(tmp_path: Path) -> None:
    asks = "import torch\nassert torch.cuda.is_available()\ndef one(): return torch.ones(1, device='cuda').item()\n"
    (tmp_path / "asks.py").write_text(asks)
    (tmp_path / "uses.py").write_text(asks + "one()")
    with ExitStack() as stack:
        stack.callback((pool := Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "0")).end)
        pool.says("listens on")
        words = ["worker", "--join", url(tmp_path), "--token-file", "runs/pool/token", "--slots", "1", "--import"]
        assert "the import starts CUDA" in run(tmp_path, *words, "uses", code=2)
        stack.callback(Command(tmp_path, *words, "asks").end)
        assert stack.enter_context(attach(tmp_path / "runs/pool")).submit("asks:one").result(WAIT_S) == 1


@pytest.mark.network
@pytest.mark.parametrize(
    ("fn", "worker_folder"),
    [("job.py:f", "w"), ("job:f", "w"), ("job:f", "site-packages"),
     ("top.py:f", "w"), ("lazy.py:f", "w")],
)  # fmt: skip
def test_a_map_refuses_a_workers_outdated_copy_and_uses_a_current_one(
    tmp_path: Path, fn: str, worker_folder: str
) -> None:
    own, other = tmp_path / "client", tmp_path / worker_folder
    for folder in (own, other):
        folder.mkdir()
        (folder / "job.py").write_text(f"def f(record): return {folder.name!r}")
        (folder / "top.py").write_text("from job import f")
        (folder / "lazy.py").write_text("def f(record):\n    import job\n    return job.f(record)")
    (tmp_path / "in.jsonl").write_text("1\n")
    with ExitStack() as stack:
        stack.callback((pool := Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "0")).end)
        pool.says("listens on")
        where = [url(tmp_path), "--token-file", str(tmp_path / "runs/pool/token")]
        hidden = f"mount -t tmpfs none {own} && exec {shlex.join([*PLESIO, 'worker', '--join', *where, '--slots', '1'])}"

        def ask(name: str, code: int) -> str:
            with subprocess.Popen(["unshare", "--mount", "sh", "-c", hidden], cwd=other) as worker:
                try:
                    return run(own, "map", name, "../in.jsonl", "--out", "../out", "--restart", "--on", *where, code=code)
                finally:
                    worker.terminate()

        assert "differs" in ask(fn, 2) and not list(tmp_path.glob("out/part-*"))
        assert "cannot import" in ask("mistyped/job.py:f", 2)
        (other / "job.py").write_bytes((own / "job.py").read_bytes())
        ask(fn, 0)
    assert [part.read_text() for part in tmp_path.glob("out/part-*")] == ['"client"\n']


def test_an_address_with_a_scheme_is_refused(tmp_path: Path) -> None:
    assert "is not HOST:PORT" in run(tmp_path, "worker", "--join", "http://host:7700", "--token-file", "token", code=2)


def test_a_folder_has_one_pool_and_ctrl_c_loses_no_task(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(MODULE)
    first = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    first.says("joined the pool")
    assert "a pool already runs in runs/pool" in run(tmp_path, "up", code=2)
    folder = tmp_path / "runs" / "pool"
    with plesio.connect(folder=folder) as client:
        assert running_pool(folder).pid == first.process.pid  # type: ignore[union-attr]
        assert client.submit("work:add", 1, 2).result(WAIT_S) == 3
        assert "here.0" in [row["slot"] for row in client.ask("workers")]
        name = client.submit("work:add", 3, 4, requires={"gpu": 1}).name
        client.flush()
        code, _ = first.end()
        assert code == 0 and first.members() == [] and running_pool(folder) is None, first.said()
    second = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1", "--tag", "gpu=2", "--json")
    assert second.process.stdout is not None
    told = json.loads(second.process.stdout.readline())
    with plesio.connect(f"{told['host']}:{told['port']}", token_file=told["token_file"]) as client:
        assert client.follow([name])[0].result(WAIT_S) == 7
        code, _ = second.end(signal.SIGTERM)
    assert code == 0 and second.members() == [], second.said()


def test_a_pool_that_ends_does_not_requeue_the_running_task_of_another_machine(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(MODULE)
    folder, gate = tmp_path / "runs" / "pool", tmp_path / "gate"
    pool = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "0")
    pool.says("joined the pool")
    worker = Command(tmp_path, "worker", "--join", url(tmp_path), "--token-file", "runs/pool/token", "--slots", "1")
    try:
        with attach(folder) as client:
            client.submit("work:held", str(gate), "x")
            begins(gate)
        assert pool.end()[0] == 0
        log = run(tmp_path, "log", "runs/pool")
        assert "leased to" in log and "requeued" not in log
    finally:
        pool.end(signal.SIGKILL)
        worker.end(signal.SIGKILL)


def test_a_killed_pool_leaves_no_process_and_loses_no_task(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(MODULE)
    folder, gate = tmp_path / "runs" / "pool", tmp_path / "gate"
    first = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    first.says("joined the pool")
    with attach(folder) as client:
        name = client.submit("work:held", str(gate), "x").name
        begins(gate)
        first.process.kill()
        wait_for(lambda: not first.members(), "its processes end with it", WAIT_S)
    first.end()
    second = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    second.says("joined the pool")
    begins(gate)

    second.process.send_signal(signal.SIGINT)
    second.says("running tasks (1)")
    until_s = time.monotonic() + 2 * SECOND_SIGNAL_S
    wait_for(lambda: time.monotonic() > until_s, "not taken for the same signal twice")
    second.process.send_signal(signal.SIGINT)
    wait_for(lambda: second.process.poll() is not None, "told again, it does not wait", DRAIN_S / 2)
    assert second.process.returncode == 0 and second.members() == [] and not gate.exists(), second.said()
    gate.touch()
    third = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    third.says("joined the pool")
    with attach(folder) as client:
        assert client.follow([name])[0].result(WAIT_S) == "x"
    assert third.end()[0] == 0 and gate.read_text() == "x"


def test_submit_prints_the_result_or_the_failure_or_the_name(here: Path, up: Command, typed: Typed) -> None:
    assert run(here, "submit", "--wait", "work:add", "[1]", "--kwargs", '{"b": [2]}') == "[1,2]\n"
    told = typed("submit", "--json", "--wait", "--", "work.py:add", "1", "-3")
    assert told["state"] == "done" and told["result"] == -2
    said = run(here, "submit", "--wait", "work:boom", "my words", code=1)
    assert re.match(r"plesio: task \d+-\d+ failed \(raised\): ", said) and said.endswith("ValueError: my words\n")
    said = run(here, "submit", "work:add", "1", "--to", url(here), "--token-file", "runs/pool/token")
    assert re.fullmatch(r"\d+-1\n", said)
    assert typed("tasks", "show", said.strip(), "--json")["fn"] == "work:add"


def test_a_task_runs_on_the_worker_with_its_tag_and_finishes_before_the_worker_leaves(
    client: Client, worker: Command, typed: Typed, tmp_path: Path
) -> None:
    assert typed("submit", "--wait", "work:add", "20", "1", "--require", "gpu=1") == "21\n"
    assert client.submit("os:getenv", "PLESIO_STORE", requires={"gpu": 1}).result(WAIT_S) is None
    rows = {row["tags"].get("gpu"): row for row in typed("tasks", "workers", "--json")["workers"]}
    assert rows[1.0]["node"] != "here" and rows[None]["node"] == "here"
    gate = tmp_path / "gate"
    task, later = (client.submit("work:held", str(gate), "x", requires={"gpu": 1}) for _ in range(2))
    client.flush()
    begins(gate)
    assert client.ask("task", task.name)["worker"] == rows[1.0]["slot"]
    worker.process.terminate()
    worker.says("running tasks (1)")
    gate.touch()
    assert task.result(WAIT_S) == "x"
    code, _ = worker.end()
    assert code == 0 and worker.members() == [], worker.said()
    assert gate.read_text() == "x" and client.ask("task", task.name)["attempts"] == 0
    wait_for(lambda: client.ask("task", later.name)["state"] == "ready", "the other one went back", WAIT_S)
    assert client.ask("task", later.name)["attempts"] == 0, "nobody takes it for lost"
    later.cancel()


def test_tasks_are_listed_shown_cancelled_and_retried(client: Client, typed: Typed, tmp_path: Path) -> None:
    failed = client.submit("work:once", str(tmp_path / "mark"))
    assert failed.exception(WAIT_S) is not None
    running, waiting = (client.submit("work:held", str(tmp_path / "gate"), "x") for _ in range(2))
    client.flush()
    begins(tmp_path / "gate")

    lines = typed("tasks", "ls").splitlines()
    assert lines[0].startswith("id\tstate\tfn\t") and any(line.startswith(f"{waiting.name}\tready\t") for line in lines)
    found = typed("tasks", "dead", "--json")["tasks"]
    assert [row["id"] for row in found if row["fn"] == "work:once"] == [failed.name]
    shown = typed("tasks", "show", failed.name)
    assert "RuntimeError: the first time" in shown and re.search(r"kind +raised", shown)

    rows = typed("tasks", "cancel", running.name, waiting.name, "--json")["tasks"]
    assert [row["state"] for row in rows] == ["cancelled", "cancelled"]
    assert "is cancelled; only dead letters" in typed("tasks", "retry", waiting.name, code=2)
    assert typed("tasks", "retry", failed.name, "--json")["tasks"][0]["state"] in ("ready", "leased", "done")
    assert client.follow([failed.name])[0].result(WAIT_S) == "the second time"
    assert typed("tasks", "show", failed.name, "--json")["result"] == "the second time"
    assert "no longer keeps it" in typed("tasks", "show", "999-1", code=2)
    counted = typed("tasks", "counts", "--json")
    assert counted["waiting"] == counted["running"] == 0 and counted["done"] >= 1


def test_a_delayed_task_says_so(client: Client, typed: Typed) -> None:
    future = client.submit("work:add", 1, 2, delay_s=3600)
    client.flush()
    assert "delayed for up to 3" in typed("tasks", "show", future.name)
    future.cancel()


def test_a_dead_letter_that_cannot_be_retried_is_refused(client: Client, typed: Typed, tmp_path: Path) -> None:
    failed = client.submit("work:once", str(tmp_path / "mark"))
    later = client.submit("builtins:len", failed)
    assert later.exception(WAIT_S) is not None
    assert f"cannot run again: {later.name}. " in typed("tasks", "retry", later.name, code=2)
    typed("tasks", "retry", later.name, failed.name)
    assert client.follow([later.name])[0].result(WAIT_S) == len("the second time")


def test_all_dead_letters_are_retried_even_if_the_list_omits_them(typed_in: Typed, tmp_path: Path) -> None:
    typed, path = partial(typed_in, tmp_path), str(tmp_path / "missing")
    with plesio.connect(folder=tmp_path / "runs" / "pool", workers=1) as client:
        failed = [client.submit("os.path:getsize", path) for _ in range(205)]
        dependent, own = client.submit("math:sqrt", failed[0]), client.submit("plesio.pool.noop:identity")
        assert all(future.exception(WAIT_S) for future in (*failed, dependent, own))
        Path(path).write_text("four")
        client.set_queue("default", paused=True)
        assert "name the tasks, or select them with --all" in typed("tasks", "retry", code=2)
        assert typed("tasks", "retry", "--all", "--json") == {"retried": 206, "left": 0}
        client.set_queue("default", paused=False)
        assert client.gather(client.follow([future.name for future in failed]), WAIT_S) == [4] * 205
        assert client.follow([dependent.name])[0].result(WAIT_S) == 2
        assert client.submit("math:sqrt", -1, key="k").exception(WAIT_S)
        assert client.submit("math:sqrt", 4, key="k").result(WAIT_S) == 2
        assert "dead letters left: 1" in typed("tasks", "retry", "--all", code=1)


def test_an_acknowledged_message_is_shown(client: Client, typed: Typed) -> None:
    queue = client.queue("shown")
    (future := queue.put("text")).result(WAIT_S)
    name = future.name
    assert queue.drain() == ["text"]
    wait_for(lambda: client.ask("task", name)["state"] == "done", "the pool has the ack", WAIT_S)
    assert typed("tasks", "show", name, "--json")["state"] == "done"
    queue.remove()


def test_a_program_in_a_subfolder_is_also_told_of_an_embedded_pool_above_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "app").mkdir()
    monkeypatch.chdir(tmp_path / "app")
    with plesio.connect(folder=tmp_path / "runs/pool", workers=1), plesio.connect(workers=1):
        assert "not the pool that runs in" in capfd.readouterr().err


def test_the_pool_warns_of_a_task_that_no_worker_can_import(tmp_path: Path) -> None:
    pool = Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    try:
        pool.says("joined the pool")
        with attach(tmp_path / "runs/pool") as client:
            assert client.submit("absent:remind").exception(WAIT_S) is not None
        pool.says("a task of absent:remind has failed, because no worker can import")
    finally:
        pool.end()


def test_a_message_with_broken_json_gets_a_warning(here: Path, up: Command) -> None:
    for value, is_broken in (("{'id': 1}", True), ('{"id": 1}', False)):
        words = [sys.executable, "-m", "plesio", "queue", "put", "broken", value]
        said = subprocess.run(words, cwd=here, capture_output=True, text=True, timeout=WAIT_S, check=True).stderr
        assert ("check their syntax" in said) == is_broken
    with plesio.connect(folder=here / "runs/pool") as client:
        client.queue("broken").remove()


def test_a_program_in_a_subfolder_is_told_that_it_does_not_use_the_running_pool(
    here: Path, up: Command, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (here / "app").mkdir()
    for folder, warned in ((here, False), (here / "app", True)):
        monkeypatch.chdir(folder)
        plesio.connect(workers=1).close()
        assert (f"not the pool that runs in {here / 'runs' / 'pool'}" in capfd.readouterr().err) == warned


def test_queues_are_paused_limited_drained_and_removed(client: Client, typed: Typed) -> None:
    assert (
        typed("queue", "set", "slow", "--capacity", "5", "--rate-per-s", "100", "--json")["queues"][0]["capacity"] == 5
    )
    row = typed("queue", "pause", "slow", "--json")["queues"][0]
    assert row["paused"] and row["capacity"] == 5 and row["rate_per_s"] == 100
    futures = [client.submit("work:add", i, queue="slow") for i in range(5)]
    client.flush()
    assert "is paused with 5 tasks" in typed("queue", "drain", "slow", code=2)
    assert "holds 5 tasks" in typed("queue", "rm", "slow", code=2)
    typed("queue", "resume", "slow")
    assert typed("queue", "drain", "slow", "--json")["queues"][0]["waiting"] == 0
    assert client.gather(futures, WAIT_S) == [0, 1, 2, 3, 4]
    typed("queue", "rm", "slow")
    assert "slow" not in typed("queue", "ls")
    client.topic("news").subscribe("mail")
    client.flush()
    assert "unsubscribe('mail')" in typed("queue", "rm", "news/mail")
    client.topic("news").unsubscribe("mail")


def test_a_wrong_token_prints_one_line(here: Path, up: Command, typed: Typed, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("0" * 32)
    token.chmod(0o600)
    where = [url(here), "--token-file", str(token)]
    for said in (run(here, "worker", "--join", *where, code=2), typed("tasks", "ls", "--to", *where, code=2)):
        assert "the token does not match" in said.splitlines()[-1] and "0" * 32 not in said


def test_a_waiting_client_gets_its_result_after_the_coordinator_was_killed(
    here: Path, client: Client, up: Command, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    waiting = Command(here, "submit", "--wait", "work:held", str(gate), "x")
    begins(gate)
    killed = coordinator(here / "runs" / "pool", up)
    os.kill(killed, signal.SIGKILL)
    up.says("the coordinator ended (signal SIGKILL) and restarts")
    assert coordinator(here / "runs" / "pool", up, killed)
    gate.touch()
    out, _ = waiting.process.communicate(timeout=WAIT_S)
    assert (waiting.process.returncode, out) == (0, "x\n"), waiting.said()
    assert gate.read_text() == "x"


def test_a_coordinator_that_ends_by_itself_leaves_the_pools_socket_to_the_next_one(
    here: Path, client: Client, up: Command
) -> None:
    assert client.submit(abs, -1).result(WAIT_S) == 1  # so the coordinator has installed its handler
    os.kill(coordinator(here / "runs" / "pool", up), STOP_SIGNAL)
    up.says("the coordinator ended (exit code 0) and restarts")
    assert (here / "runs" / "pool" / "socket").exists()
    assert client.submit(abs, -1).result(WAIT_S) == 1


def test_a_waiting_client_restarts_a_killed_embedded_pool(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(MODULE)
    folder, gate = tmp_path / "pool", tmp_path / "gate"
    with plesio.connect(folder=folder, workers=1) as client:
        future = client.submit(f"{tmp_path / 'work.py'}:held", str(gate), "x")
        wait_for(lambda: client.ask("task", future.name)["state"] == "leased", "it runs", WAIT_S)
        first = running_pool(folder)
        assert first is not None and first.embedded
        os.kill(first.pid, signal.SIGKILL)
        wait_for(lambda: running_pool(folder) not in (None, first), "another one", WAIT_S)
        gate.touch()
        assert future.result(WAIT_S) == "x"


def test_the_folder_of_a_run_is_refused_and_stays_as_it_is(tmp_path: Path) -> None:
    for name in ("run.json", "run.lock"):
        (tmp_path / name).touch()
    with pytest.raises(UserError, match="is the folder of a training run.*plesio.follow"):
        plesio.connect(folder=tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["run.json", "run.lock"]


def test_a_folder_with_another_journal_is_refused(tmp_path: Path) -> None:
    folder = tmp_path / "runs" / "pool"
    folder.mkdir(parents=True)
    (folder / "journal.db").write_text("this is no journal")
    assert "is not a plesio journal" in run(tmp_path, "up", "--workers", "1", code=2).splitlines()[-1]
    with pytest.raises(WireError, match="is not a plesio journal"):
        plesio.connect(folder=folder, workers=1)


def test_a_worker_waits_for_its_pool_over_tls(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(MODULE)
    (tmp_path / "token").write_text("a-token-of-the-test-0123456789\n")
    (tmp_path / "token").chmod(0o600)
    make_certificates(tmp_path / "certs", ["localhost"], ["node"], 1)
    tls = ["--tls", "certs/{0}.pem,certs/{0}-key.pem,certs/ca.pem"]
    with kept_port() as port:
        where = f"127.0.0.1:{port}"
        worker = Command(
            tmp_path, "worker", "--join", where, "--token-file", "token", "--slots", "1", "--name", "far",
            tls[0], tls[1].format("node"),
        )  # fmt: skip
        worker.says("trying again")
        words = ["--listen", where, "--workers", "0", "--token-file", "token", tls[0], tls[1].format("localhost")]
        up = Command(tmp_path, "up", *words)
        worker.says("joined the pool")
        assert run(tmp_path, "submit", "--wait", "work:add", "1", "1") == "2\n", "the folder says how"
        said = run(tmp_path, "tasks", "ls", "--to", where, "--token-file", "token", code=2)
        assert "TLS" in said
        assert up.end()[0] == 0 and up.members() == []
        assert worker.end(signal.SIGTERM)[0] == 0 and worker.members() == []


def test_bench_prints_all_figures(typed: Typed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.cli.bench.STARTS", 1)
    found = typed("bench", "tasks", "--tasks", "300", "--workers", "1", "--json")
    for key in ("tasks_per_s", "submit_per_s", "p50_ms", "p99_ms", "first_result_s", "idle_rss_mb", "idle_pss_mb"):
        assert found[key] > 0, key
    assert "power cut" in found["journal"] and found["idle_pss_mb"] <= found["idle_rss_mb"]


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["tasks", "ls"], "start one with `plesio up"),
        (["submit", "work:add"], "start one with `plesio up"),
        (["tasks", "ls", "--to", "127.0.0.1:7710"], "--token-file"),
        (["tasks", "ls", "--token-file", "token"], "--to HOST:PORT"),
        (["tasks", "ls", "--state", "lost"], "is not one of"),
        (["up", "--listen", "nowhere"], "HOST:PORT"),
        (["up", "--tag", "gpu=many"], "e.g. gpu=1"),
        (["submit", "work:add", "--kwargs", "[1]"], "not a JSON object"),
        (["submit", "work:add", "--require", "=1"], "e.g. gpu=1"),
        (["queue", "set", "q"], "nothing to set"),
        (["worker", "--join", "here:1", "--token-file", "none"], "cannot read token file"),
        (["worker", "--join", "here", "--token-file", "token"], "HOST:PORT"),
        (["worker", "--join", "here:1", "--token-file", "token", "--import", "no.such"], "--import no.such"),
        (["worker", "--join", "here:1", "--token-file", "token", "--name", "a/b"], "letters"),
    ],
)
def test_a_users_mistake_prints_one_line_and_exits_with_2(
    words: list[str], hint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed_in: Typed
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "token").write_text("a-token-of-the-test-0123456789\n")
    (tmp_path / "token").chmod(0o600)
    said = typed_in(tmp_path, *words, code=2)
    assert hint in said and len(said.splitlines()) == 1, said
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_message_is_deleted_only_after_all_of_it_is_printed(tmp_path: Path, options: tuple[str, ...]) -> None:
    command = [*PLESIO, "queue", "get", "--dir", str(tmp_path), "work", "--timeout-s", "60", *options]
    with plesio.connect(folder=tmp_path, workers=1) as client, open("/dev/full", "w") as full:
        client.queue("work").put(np.arange(5000)).result(60)
        assert subprocess.run(command, stdout=full, stderr=subprocess.DEVNULL, timeout=120, check=False).returncode
        printed = json.loads(subprocess.run(command, capture_output=True, timeout=120, check=True).stdout)
    assert (printed["messages"][0] if options else printed) == list(range(5000))


def test_messages_are_put_and_taken_and_the_log_shows_tasks_and_times(
    tmp_path: Path, typed_in: Typed, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = str(tmp_path / "pool")
    with plesio.connect(folder=pool, workers=1) as client:

        def queue(command: str, *words: str, code: int = 0) -> Any:
            return typed_in(tmp_path, "queue", command, "--dir", pool, "work", *words, code=code)

        def log(*words: str, code: int = 0) -> str:
            return str(typed_in(tmp_path, "log", pool, *words, code=code))

        assert "does not exist" in queue("peek", code=2)
        queue("put", "1", "two")
        monkeypatch.setattr(sys, "stdin", io.StringIO("three\n[4]\n"))
        queue("put")
        assert queue("peek").split() == ["1", '"two"', '"three"', "[4]"]
        assert queue("get").split() == ["1"]
        assert queue("get", "--count", "0", "--json") == {"messages": ["two", "three", [4]]}
        queue("get", code=1)
        refusal = queue("put", "1", "2", str(2**80), "4", code=2)
        assert "message 3: " in refusal and "has the 2 messages before it" in refusal
        assert queue("get", "--count", "0", "--json") == {"messages": [1, 2]}
        queue("put", "[NaN, Infinity, null]")
        assert queue("get", "--json") == {"messages": [["NaN", "Infinity", None]]}
        future = client.submit("math:gcd", 12, 18)
        assert future.result(60) == 6
        told = log("--task", future.name)
        assert "submitted: math:gcd" in told and "leased to" in told and "done by" in told
        assert future.name in log() and "client" in log()
        assert future.name in log("--at", told[:16]), "the minute of its first line"
        log("--at", "teatime", code=2)
        log("--task", "9-9", code=2)


def test_ctrl_c_ends_a_pool_that_is_just_forking_its_coordinator(tmp_path: Path) -> None:
    """Python drops a KeyboardInterrupt that a hook of `os.fork` raises."""
    program = (
        "import os, signal; from plesio.cli.main import main; once = [signal.SIGINT]\n"
        "os.register_at_fork(after_in_parent=lambda: once and signal.raise_signal(once.pop())); main()"
    )
    words = [sys.executable, "-c", program, "up", "--workers", "1", "--listen", "127.0.0.1:0"]
    ended = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
    assert ended.returncode == 0 and "the pool has ended" in ended.stderr, ended.stderr


def test_a_running_task_keeps_its_result_if_all_processes_of_its_pool_get_sigterm(tmp_path: Path) -> None:
    """systemd and Slurm send the signal to all processes."""
    (tmp_path / "work.py").write_text(MODULE)
    gate, up = tmp_path / "gate", Command(tmp_path, "up", "--listen", "127.0.0.1:0", "--workers", "1")
    try:
        up.says("joined the pool")
        with attach(tmp_path / "runs" / "pool") as client:
            name = client.submit("work:held", str(gate), "x").name
            begins(gate)
            client.close(keep_results=True)
        for pid in (up.process.pid, *set(up.members()) - {up.process.pid}):
            send_signal(pid, signal.SIGTERM)
        up.says("running tasks (1)")
        gate.touch()
        assert up.process.wait(WAIT_S) == 0
    finally:
        up.end(signal.SIGKILL)
    with plesio.connect(folder=tmp_path / "runs" / "pool", workers=1) as client:
        assert client.follow([name])[0].result(WAIT_S) == gate.read_text() == "x"


@contextmanager
def pool_for_workers(folder: Path) -> Iterator[Callable[[], Command]]:
    """Start a pool without slots. Yield a function that starts a worker named 'far', and waits until it has joined."""

    def start(*words: str) -> Command:
        stack.callback((command := Command(folder, *words)).end)
        return command

    def join() -> Command:
        worker = start("worker", "--join", f"127.0.0.1:{port}", "--token-file", "token", "--slots", "1", "--name", "far")
        worker.says("joined the pool")
        return worker

    (folder / "work.py").write_text(MODULE)
    with kept_port() as port, ExitStack() as stack:
        start("up", "--listen", f"127.0.0.1:{port}", "--workers", "0", "--token-file", "token")
        wait_for(lambda: (folder / "token").exists() and (folder / "token").read_text(), "the token", WAIT_S)
        yield join


def test_a_worker_ends_when_another_one_joins_under_its_name(tmp_path: Path) -> None:
    with pool_for_workers(tmp_path) as join:
        workers = [join(), join()]
        wait_for(lambda: any(x.process.poll() is not None for x in workers), "one has ended", WAIT_S)
        assert run(tmp_path, "submit", "--wait", "work:add", "1", "1") == "2\n"
        [ended] = [x for x in workers if x.process.poll() is not None]
        assert ended.process.returncode == 2 and "has joined under the name 'far'" in ended.said()


def test_the_slots_of_a_stopped_worker_are_not_shown_as_connected(tmp_path: Path) -> None:
    with pool_for_workers(tmp_path) as join:
        worker = join()
        assert run(tmp_path, "submit", "--wait", "work:add", "1", "1") == "2\n"
        with plesio.connect(folder=tmp_path / "runs" / "pool") as client:

            def shown() -> list[bool]:
                return [row["connected"] for row in client.ask("workers") if row["node"] == "far"]

            worker.process.send_signal(signal.SIGSTOP)
            try:
                wait_for(lambda: shown() == [False], "the slot has joined again, but gets no tasks", WAIT_S)
            finally:
                worker.process.send_signal(signal.SIGCONT)
            wait_for(lambda: shown() == [True], "the slot is usable again", WAIT_S)
