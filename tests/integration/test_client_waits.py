"""A client refuses a wait that cannot end, and reports the mistakes that it cannot refuse. With a real pool."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.waiting import wait_printed
from plesio.errors import TaskFailed, UserError, WouldDeadlock
from plesio.pool.client import Client

WAIT_S = 120.0
MODULE = """
import multiprocessing, signal, time
import plesio

def terminates_children(count):
    codes = []
    for _ in range(count):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        child.start()
        child.terminate()
        child.join(20)
        codes.append(child.exitcode)
        child.kill()
        if codes[-1] is None:
            break
    return codes

def handles_alarms():
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)

def locks(name):
    with plesio.connect() as client, client.lock(name):
        return 1

def holds(name):
    with plesio.connect() as client, client.lock(name):
        return client.submit(locks, name).result()

def delegates(name, to):
    with plesio.connect() as client:
        return client.submit(globals()[to], name).result()

def holds_and_delegates(name):
    with plesio.connect() as client, client.lock(name):
        future = client.submit(delegates, name, "locks")
        client.event(name).wait()
    return future.result()
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("waits")
    (folder / "locking.py").write_text(MODULE)
    with contextlib.closing(plesio.connect(folder=folder / "pool", workers=1)):
        yield folder


@pytest.fixture
def client(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr("plesio.pool.client.notices._said", set())
    with contextlib.closing(plesio.connect(folder=folder / "pool")) as client:
        yield client


def test_a_program_may_not_wait_for_a_task_that_needs_its_lock(client: Client, folder: Path) -> None:
    lock = client.lock("program")
    lock.acquire()
    future = client.submit(f"{folder}/locking.py:locks", "program")
    with pytest.raises(WouldDeadlock, match="holds lock 'program'"):
        future.result()
    lock.release()
    assert future.result(WAIT_S) == 1


def test_a_task_may_not_wait_for_a_child_that_needs_its_lock(client: Client, folder: Path) -> None:
    with pytest.raises(TaskFailed, match="deadlock: this thread holds lock 'parent'"):
        client.submit(f"{folder}/locking.py:holds", "parent").result(WAIT_S)


def test_a_program_is_told_if_its_tasks_grandchild_waits_for_a_lock(
    client: Client, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("plesio.pool.client.requirements.ASK_S", 0.05)
    future = client.submit(f"{folder}/locking.py:holds_and_delegates", "deep")
    wait_printed("waits for lock 'deep', held by")
    client.event("deep").set()
    assert future.result(WAIT_S) == 1


@pytest.mark.parametrize(("call", "words"), [
    (lambda client: client.queue("empty").get(0.01), ("MessageQueue.get at", "await get_async")),
    (lambda client: client.event("unset").wait(0.01), ("Event.wait at", "await wait_async")),
    (lambda client: client.barrier("alone", 2).wait(0.01), ("Barrier.wait at", "await wait_async")),
    (lambda client: client.submit("math:gcd", delay_s=1e6).result(0.01), ("Future.result at", "`await future`")),
    (lambda client: list(client.map("math:gcd", [1], delay_s=1e6, timeout=0.01)), ("map at", "asyncio.gather")),
])  # fmt: skip
def test_a_call_that_blocks_an_event_loop_is_reported_once_but_not_in_a_notebook(
    client: Client, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str],
    call: Callable[[Client], Any], words: tuple[str, str],
) -> None:  # fmt: skip
    monkeypatch.setattr("plesio.pool.client.notices.BLOCKED_S", 0.0)

    def block() -> None:
        with contextlib.suppress(TimeoutError):
            call(client)

    async def kernel() -> None:
        exec("block()", {"block": block})

    async def handler() -> None:
        block()
        block()

    block()
    asyncio.run(kernel())
    assert "event loop" not in capsys.readouterr().err
    asyncio.run(handler())
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "event loop" in line]
    assert all(word in line for word in (*words, __file__))


def test_a_key_with_other_arguments_is_reported(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    assert [client.submit("math:gcd", 4, key="k").result(WAIT_S) for _ in range(2)] == [4, 4]
    client.flush(WAIT_S)
    assert "other arguments" not in capsys.readouterr().err
    assert client.submit("math:gcd", 6, key="k").result(WAIT_S) == 4
    wait_printed("calls math:gcd with other arguments")


def test_a_key_with_a_future_compares_the_other_arguments(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    for second in (client.submit("math:gcd", 3), client.submit("math:gcd", 3), 3):
        assert client.submit("math:lcm", 4, second, key="chain").result(WAIT_S) == 12
    client.flush(WAIT_S)
    assert "other arguments" not in capsys.readouterr().err
    assert client.submit("math:lcm", 5, client.submit("math:gcd", 3), key="chain").result(WAIT_S) == 12
    wait_printed("calls math:lcm with other arguments")


def test_a_misspelt_topic_is_reported(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    client.topic("sirens").subscribe("all")
    for name in ("sirens", "metrics"):
        client.topic(name).publish(1).result(WAIT_S)
    assert "drops its messages" not in capsys.readouterr().err
    client.topic("siren").publish(1).result(WAIT_S)
    wait_printed("drops its messages; did you mean 'sirens'")


def test_a_look_at_a_key_does_not_release_the_task_of_a_held_future(client: Client) -> None:
    held, dropped = (client.submit("os:urandom", 16, key=key) for key in ("held", "dropped"))
    assert client.follow_key("held").result(WAIT_S) == held.result(WAIT_S) != dropped.result(WAIT_S)
    assert client.follow_key("held").result(WAIT_S) == held.result()
    del dropped
    for _ in range(10):
        if client.follow_key("dropped") is not None:
            assert sum(client.map("operator:neg", [1] * 4000)) == -4000
    assert client.follow_key("dropped") is None
    assert client.submit("os:urandom", 16, key="held").result(WAIT_S) == held.result()


def test_a_client_that_closes_reports_only_its_unacked_messages(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    queue = client.queue("mails")
    queue.put_many(["a", "b", "c"])
    queue.get(WAIT_S).ack()
    assert [queue.get(WAIT_S).value for _ in range(2)] == ["b", "c"]
    client.close()
    assert "closes with unacked messages (2)" in capsys.readouterr().err


def test_a_task_can_terminate_its_forked_children_at_once(client: Client, folder: Path) -> None:
    assert client.submit(f"{folder}/locking.py:terminates_children", 20).result(WAIT_S) == [-signal.SIGTERM] * 20


def test_a_learner_can_terminate_its_forked_children_at_once(folder: Path) -> None:
    code = "import plesio, locking; plesio.join(); print(locking.terminates_children(20))"
    learner = {f"PLESIO_{name}": "learner-0" for name in ("NAME", "TOKEN", "INCARNATION")}
    env = os.environ | learner | {"PLESIO_COORDINATOR": "127.0.0.1:1"}
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, env=env, capture_output=True, text=True, timeout=WAIT_S)
    assert done.stdout == f"{[-signal.SIGTERM] * 20}\n", done.stderr


def test_a_tasks_alarm_handler_does_not_replace_a_later_timeout(client: Client, folder: Path) -> None:
    client.submit(f"{folder}/locking.py:handles_alarms").result(WAIT_S)
    with pytest.raises(TaskFailed, match=r"timeout of 0\.5 s"):
        client.submit("time:sleep", 60, timeout_s=0.5).result(WAIT_S)


@pytest.mark.parametrize("setting", [{"capacity": 0}, {"rate_per_s": -1}])
def test_a_queue_refuses_a_setting_that_the_pool_would_drop(client: Client, setting: dict[str, int]) -> None:
    with pytest.raises(UserError, match=f"needs a {next(iter(setting))} "):
        client.queue("limited").set(paused=True, **setting)


def test_a_close_after_a_signal_handler_does_not_wait_for_itself(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.pool.client.connection.CLOSE_S", 2 * WAIT_S)
    assert client.submit("builtins:len", bytes(2 << 20)).result(WAIT_S) == 2 << 20
    with (connection := client._connection)._sending:  # as if a handler had interrupted a call
        client.close()
    assert connection.closer is not None
    connection.closer.join(WAIT_S)
    assert not connection.closer.is_alive()


def test_a_dropped_copy_of_a_future_does_not_free_its_result(client: Client) -> None:
    (future := client.submit("builtins:bytes", 2 << 20)).result(WAIT_S)
    copy.copy(future)
    client.flush()
    assert client.submit("builtins:len", future).result(WAIT_S) == 2 << 20
