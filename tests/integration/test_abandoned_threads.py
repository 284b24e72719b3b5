"""Threads and coroutines that do not stop, or that crash their process, with real processes."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.waiting import wait_for
from plesio.pool.client import Client
from plesio.pool.worker import concurrent
from plesio.pool.worker.concurrent import ASYNCIO_THREADS, MAX_ABANDONED, THREADS

WAIT_S = 150.0


@plesio.task(run="thread")
def hang(started: str = "") -> None:
    if started:
        Path(started).touch()
    threading.Event().wait()


async def hang_in_to_thread() -> None:
    await asyncio.to_thread(hang)


async def hang_without_a_thread() -> None:
    await asyncio.Event().wait()


@plesio.task(run="thread")
def pid() -> int:
    return os.getpid()


async def pid_in_to_thread() -> int:
    return await asyncio.to_thread(os.getpid)


@plesio.task(run="thread")
def pid_when_told(folder: str) -> int:
    Path(folder, "started").touch()
    while not Path(folder, "go").exists():
        time.sleep(0.05)
    return os.getpid()


def set_finish_s(seconds: float) -> None:
    concurrent.FINISH_S = seconds


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    client = plesio.connect(folder=tmp_path / "pool", workers=1)
    yield client
    client.close()


def time_out(client: Client, function: object, count: int) -> list[str]:
    futures = [client.submit(function, timeout_s=0.05) for _ in range(count)]
    return [str(future.exception(WAIT_S)) for future in futures]


def test_abandoned_threads_do_not_keep_other_tasks_from_starting(client: Client, tmp_path: Path) -> None:
    first = client.submit(pid).result(WAIT_S)
    cancelled = [client.submit(hang, str(tmp_path / f"started{i}")) for i in range(THREADS)]
    wait_for(lambda: len(list(tmp_path.glob("started*"))) == THREADS, "all threads run", WAIT_S)
    for future in cancelled:
        future.cancel()
    (error,) = time_out(client, hang, 1)
    of_coroutines = time_out(client, hang_in_to_thread, ASYNCIO_THREADS)
    assert client.gather([client.submit(pid), client.submit(pid_in_to_thread)], WAIT_S) == [first, first]
    assert "thread runs on" in error and "A retry can overlap it" in error and "run='process'" in error
    assert error.partition("timeout of")[2] in [x.partition("timeout of")[2] for x in of_coroutines]
    (error,) = time_out(client, hang_without_a_thread, 1)
    assert "longer than its timeout" in error and "runs on" not in error


@pytest.mark.parametrize("finishes_in_time", [True, False])
def test_too_many_abandoned_threads_replace_the_process_and_fail_no_other_task(
    client: Client, tmp_path: Path, finishes_in_time: bool
) -> None:
    client.submit(set_finish_s, 10 * WAIT_S if finishes_in_time else 0.0).result(WAIT_S)
    first = client.submit(pid).result(WAIT_S)
    time_out(client, hang, 1)  # from now on, the pool knows that this function can run beside others
    healthy = client.submit(pid_when_told, str(tmp_path), retries=0)
    wait_for((tmp_path / "started").exists, "the healthy task runs", WAIT_S)
    time_out(client, hang, MAX_ABANDONED)
    logs = tmp_path / "pool" / "logs"
    said = f"replaces its process: more than {MAX_ABANDONED} threads"
    wait_for(lambda: any(said in log.read_text() for log in logs.glob("*.log")), "the slot says why", WAIT_S)
    later = client.submit(pid)
    if not finishes_in_time:
        later.result(WAIT_S)
    (tmp_path / "go").touch()
    assert later.result(WAIT_S) != first
    assert healthy.result(WAIT_S) == (first if finishes_in_time else later.result())


def fault(kind: str, folder: str) -> None:
    Path(folder, "faulty").touch()
    ctypes.string_at(0) if kind == "crash" else re.fullmatch(r"(\w+\s?)+", 60 * "a" + "!")


@plesio.task(run="thread")
def fault_in_a_thread(kind: str, folder: str) -> None:
    fault(kind, folder)


async def fault_in_a_nested_coroutine(kind: str, folder: str) -> None:
    async def inner() -> None:
        signal.signal(signal.SIGALRM, signal.SIG_IGN)  # like compiled code that does not check for signals
        fault(kind, folder)

    await asyncio.gather(inner())


@pytest.mark.parametrize("function", [fault_in_a_thread, fault_in_a_nested_coroutine])
@pytest.mark.parametrize("kind", ["crash", pytest.param("timeout", marks=pytest.mark.slow)])
def test_only_the_task_that_crashes_or_blocks_a_slot_fails(client: Client, tmp_path: Path, function: Any, kind: str) -> None:
    older = client.submit(pid_when_told, str(tmp_path), retries=0)
    wait_for(lambda: (tmp_path / "started").exists(), "the older task runs")
    error = client.submit(function, kind, str(tmp_path), timeout_s=60 if kind == "crash" else 9, retries=0).exception(WAIT_S)
    assert ("SIGSEGV" if kind == "crash" else "tasks of its slot were blocked") in str(error)
    (tmp_path / "go").touch()
    assert older.result(WAIT_S)
    assert " in fault\n" in "".join(log.read_text() for log in (tmp_path / "pool/logs").glob("*.log"))


@pytest.mark.slow
def test_a_cancelled_task_that_blocks_its_process_frees_the_others(client: Client, tmp_path: Path) -> None:
    stuck = client.submit(fault_in_a_thread, "regular expression", str(tmp_path))
    wait_for(lambda: (tmp_path / "faulty").exists(), "the task runs")
    later = client.submit(pid)
    client.cancel([stuck.name])
    assert later.result(WAIT_S)


async def fail_in_a_nested_thread() -> None:
    await asyncio.gather(asyncio.to_thread(int, "x"))


def test_a_traceback_lacks_the_frames_that_name_a_task(client: Client) -> None:
    text = client.submit(fail_in_a_nested_thread, retries=0).exception(WAIT_S).message  # type: ignore[union-attr]
    assert "fail_in_a_nested_thread" in text and "plesio task" not in text


async def catch_everything(started: str) -> None:
    concurrent.CLEAN_UP_S = concurrent.FINISH_S = 0.5
    while True:
        with contextlib.suppress(BaseException):
            Path(started).touch()  # on a slow disk, the timeout can interrupt this call
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_coroutine_that_ignores_its_end_is_stopped(client: Client, tmp_path: Path, is_cancelled: bool) -> None:
    first = client.submit(pid).result(WAIT_S)
    healthy = client.submit(pid_when_told, str(tmp_path), retries=0)
    wait_for((tmp_path / "started").exists, "the healthy task runs", WAIT_S)
    future = client.submit(catch_everything, str(tmp_path / "loops"), timeout_s=0 if is_cancelled else 0.1, retries=0)
    wait_for((tmp_path / "loops").exists, "the coroutine runs", WAIT_S)
    assert future.cancel() if is_cancelled else "bare `except:`" in str(future.exception(WAIT_S))
    wait_for(lambda: not Path(f"/proc/{first}").exists(), "the slot's process has ended", WAIT_S)
    (tmp_path / "go").touch()
    assert healthy.result(WAIT_S) != first


_local = threading.local()


def reuse(number: int) -> list[int]:
    out: list[int] = vars(_local).setdefault("out", [0])
    out[0] = number
    return out


@plesio.task(run="thread")
def reuse_in_thread(number: int) -> list[int]:
    return reuse(number)


async def reuse_after_submit(number: int) -> list[int]:
    plesio.connect().submit(pid)
    return reuse(number)


@pytest.mark.parametrize("function", [reuse_in_thread, reuse_after_submit])
def test_a_later_task_does_not_overwrite_a_result(client: Client, function: Any) -> None:
    assert list(client.map(function, range(200), timeout=WAIT_S)) == [[number] for number in range(200)]
