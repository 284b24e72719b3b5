"""Replicas share the slots of a pool with ordinary tasks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

import plesio
from chaos.waiting import free_port, wait_for
from plesio.serving import service
from plesio.serving.messages import ReplicaHello, ReplicaSettings
from plesio.serving.placement import NO_SLOT, STARTS, PoolReplicas
from plesio.serving.router import LOAD_S
from tests import background
from tests.pages import WAIT_S
from tests.serving.servers import Served, serve


@contextlib.contextmanager
def served_on_one_slot(folder: Path, options: str = "") -> Iterator[tuple[Served, plesio.Client]]:
    """Serve a model that answers with the id of its process."""
    address = f"127.0.0.1:{free_port()}"
    (folder / "model.py").write_text("import os\ndef pid(record): return os.getpid()\n")
    with (
        background.plesio(folder, f"up --workers 1 --listen {address} --token-file token", "listens on"),
        serve(folder, f"model.py:pid --on {address} --token-file token {options}") as served,
        contextlib.closing(plesio.connect(address, token_file=str(folder / "token"))) as client,
    ):
        assert "differs from the file" not in served.terminal.text()
        yield served, client


@pytest.mark.slow
def test_a_dead_replica_is_replaced_although_endless_tasks_wait_for_its_slot(tmp_path: Path) -> None:
    with served_on_one_slot(tmp_path) as (served, client):
        backlog = [client.submit("time:sleep", 3600, priority=priority) for priority in (0, 1, 1000)]
        client.flush()
        os.kill(served.ask("/predict", 1)[1]["result"], signal.SIGKILL)
        served.wait_until_ready(restarts=1)
        assert served.ask("/predict", 1)[0] == 200 and not any(task.running() for task in backlog)
        client.cancel([task.name for task in backlog])


@pytest.mark.slow
def test_a_replica_of_a_low_priority_leaves_its_slot_and_the_command_says_why(tmp_path: Path) -> None:
    with served_on_one_slot(tmp_path, "--priority 0") as (served, client):
        client.submit("os:getpid", priority=1).result(WAIT_S)
        wait_for(lambda: "higher priority" in served.terminal.text(), "the command names the cause", WAIT_S)


@pytest.mark.slow
@pytest.mark.parametrize(("file", "shown"), [("model.py", "model.py"), ("helper.py", "helper")])
def test_the_command_warns_if_a_worker_has_another_file_of_the_model(tmp_path: Path, file: str, shown: str) -> None:
    address, here = f"127.0.0.1:{free_port()}", tmp_path / "here"
    here.mkdir()
    for folder in (tmp_path, here):
        (folder / "model.py").write_text("from helper import name\n")
        (folder / file).write_text(f"def name(record): return {folder.name!r}\n")
    with (
        background.plesio(tmp_path, f"up --workers 1 --listen {address} --token-file token", "listens on"),
        serve(here, f"model.py:name --on {address} --token-file ../token") as served,
    ):
        assert f"replica-0's {shown} differs from the file on this machine" in served.terminal.text()


@pytest.mark.slow
def test_a_worker_that_lacks_the_models_folder_does_not_look_for_it_on_hugging_face(tmp_path: Path) -> None:
    address, here = f"127.0.0.1:{free_port()}", tmp_path / "here"
    (here / "models/tuned").mkdir(parents=True)
    (here / "models/tuned/config.json").write_text("{}")
    words = f"serve models/tuned --listen 127.0.0.1:0 --on {address} --token-file ../token".split()
    with background.plesio(tmp_path, f"up --workers 1 --listen {address} --token-file token", "listens on"):
        done = subprocess.run([sys.executable, "-m", "plesio", *words], cwd=here, capture_output=True, timeout=WAIT_S)
    assert done.returncode == 2 and b"models/tuned does not exist on" in done.stderr


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"worker": "", "message": ""}, "waits for a free slot"), ({"worker": "w.0", "message": ""}, "imports torch on w.0"),
        ({"worker": "", "message": "no worker has gpu=1"}, "waits for a worker: no worker has gpu=1"),
        (None, "waits for an answer of the pool"),
    ],
)  # fmt: skip
def test_the_command_says_what_a_replacement_waits_for(monkeypatch: pytest.MonkeyPatch, row: Any, words: str) -> None:
    monkeypatch.setattr(service, "SAY_S", 0.01)

    async def run() -> None:
        stop, tasks = asyncio.Event(), [asyncio.Future[str]() for _ in range(2)]
        for task in tasks:
            task.name = "1-1"  # type: ignore[attr-defined]
        tasks[0].set_result("signal SIGKILL")
        client: Any = SimpleNamespace(
            submit=lambda *_, **__: tasks.pop(0), ask=lambda what, *_: row if what == "task" else None, close=lambda: None
        )

        def say(text: str) -> None:
            if not tasks and text.startswith(f"replica-0 still {words}"):
                stop.set()

        placement = PoolReplicas(client, ("127.0.0.1", 1), "token", {}, 0)
        await asyncio.wait_for(service.ModelService(ReplicaSettings(model="m"), 1, placement, say).run(stop, None), WAIT_S)

    asyncio.run(run())


@pytest.mark.engines
@pytest.mark.parametrize("on_a_worker", [False, True])
def test_a_replica_finds_the_router_in_a_pool_with_standbys(tmp_path: Path, postgres: Any, on_a_worker: bool) -> None:
    address, absent = f"127.0.0.1:{free_port()}", f"[::1]:{free_port()}"
    (tmp_path / "model.py").write_text("def double(record): return 2 * record\n")
    up = f"up --workers {int(not on_a_worker)} --listen {address} --token-file token"
    store = f"{postgres.url}?journal=serve{int(on_a_worker)}"
    with contextlib.ExitStack() as stack:
        stack.enter_context(background.plesio(tmp_path, up, "leads the pool", PLESIO_STORE=store))
        if on_a_worker:
            worker = f"worker --join {address},{absent} --token-file token --slots 1"
            stack.enter_context(background.plesio(tmp_path, worker, "joined the pool"))
        served = stack.enter_context(serve(tmp_path, f"model.py:double --on {address} --token-file token"))
        assert served.ask("/predict", 21)[1]["result"] == 42


def test_a_restarted_replica_that_hangs_in_its_load_is_replaced_and_gets_more_time() -> None:
    served = service.ModelService(ReplicaSettings(model="m"), 1, Mock(), print)
    served.was_ready.set()
    replica = served.replicas["replica-0"]
    for replica.restarts, limit_s in enumerate((LOAD_S, 2 * LOAD_S), 1):
        replica.state = "starting"
        served._check_loading()
        served._welcome(Mock(unsent_bytes=0), ReplicaHello(replica.name))
        for _ in range(int(limit_s / service.TICK_S) + 1):
            assert replica.state == "loading"
            served._check_loading()
        assert replica.state == "restarting"


@pytest.mark.parametrize("run", ["runs/first", "trainer:7700"])
def test_a_waiting_replica_says_that_its_worker_needs_the_runs_folder(run: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "SAY_S", 0.0)
    say = Mock(side_effect=EOFError)
    served = service.ModelService(ReplicaSettings(model="m", follow=run), 1, Mock(is_local=False), say)
    (replica := served.replicas["replica-0"]).state = "loading"
    with pytest.raises(EOFError):
        asyncio.run(served._explain_start(replica))
    assert ("looks for that folder on its worker" in say.call_args.args[0]) == (run == "runs/first")


@pytest.mark.parametrize("reason", [STARTS, NO_SLOT])
def test_a_replica_that_never_connects_is_replaced_unless_it_lacks_a_slot(
    reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "SAY_S", 0.0)
    placement = Mock(waits_for=AsyncMock(side_effect=[(reason, reason == STARTS), EOFError]))
    served = service.ModelService(ReplicaSettings(model="m"), 1, placement, print)
    served.was_ready.set()
    (replica := served.replicas["replica-0"]).restarts = 1
    with pytest.raises(EOFError):
        asyncio.run(served._explain_start(replica))
    for _ in range(int(LOAD_S / service.TICK_S) + 1):
        served._check_loading()
    assert replica.lost.is_set() == (reason == STARTS)
