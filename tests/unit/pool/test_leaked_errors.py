"""An error of a task's own code is an ordinary failure, whatever its class. Mistakes get the advice that fits them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import socket
from pathlib import Path
from typing import Any

import pytest

import plesio
from plesio.batch import work
from plesio.errors import UserError
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.worker import modules
from plesio.pool.worker.concurrent import ConcurrentTasks
from plesio.pool.worker.functions import Functions, NotImportable
from plesio.pool.worker.settings import QueuedTask, SlotSettings
from plesio.pool.worker.slot import WorkerSlot
from plesio.pool.worker.status import SlotStatus
from plesio.values import encode_call
from plesio.wire.blocking import BlockingChannel


async def leaks(*_: object) -> None:
    heartbeat = asyncio.create_task(asyncio.sleep(60))
    heartbeat.cancel()
    await heartbeat


def failure_of(function: Any, yields: bool = False) -> s.Failed:
    """Run `function(tasks)` as a concurrent task, and return the failure that its slot reports."""
    slot = WorkerSlot(SlotSettings("h", 1, "t", "s", "n", "i"), SlotStatus(), None, ConcurrentTasks)
    own, far = socket.socketpair()
    slot.channel, tasks = BlockingChannel(own), ConcurrentTasks(slot)
    slot.functions.get = lambda _: functools.partial(function, tasks)  # type: ignore[method-assign,assignment]
    with own, far, contextlib.closing(tasks.loop):
        tasks.run(QueuedTask(1, "f", 0.0, encode_call((), {})[0], (), 1, yields))
    asyncio.set_event_loop(None)
    [failed] = slot.recent
    assert isinstance(failed, s.Failed)
    return failed


def test_a_leaked_cancellation_is_a_failure_with_a_traceback() -> None:
    failed = failure_of(leaks)
    assert failed.kind == failures.RAISED and "await heartbeat" in failed.message


def test_a_task_that_yields_to_its_slot_is_cancelled() -> None:
    """Other tasks are given back; see test_slot.py."""

    async def waits(tasks: ConcurrentTasks) -> None:
        tasks.cancel({1})
        await asyncio.sleep(60)

    assert failure_of(waits, yields=True).kind == failures.CANCELLED


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize(
    "kind", [asyncio.CancelledError, concurrent.futures.CancelledError, TimeoutError, SystemExit, KeyboardInterrupt]
)
def test_any_exception_keeps_its_traceback(kind: type[BaseException], in_thread: bool) -> None:
    def raises(_: object) -> None:
        raise kind("mine")

    async def awaits(_: object) -> None:
        raises(None)

    failed = failure_of(raises if in_thread else awaits)
    assert failed.kind == failures.RAISED and 'raise kind("mine")' in failed.message


def test_a_leaked_cancellation_fails_only_its_record_in_a_map_or_a_server() -> None:
    batched = work.BatchedFunction(lambda batch: [x or asyncio.run(leaks()) for x in batch])
    good, bad = batched([1, 0], [1, 0].__getitem__)
    assert good == 1 and isinstance(bad, work.Raised)


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("def f(x) oops", "SyntaxError.*line 1.*correct this error"),
        ("import asyncio; raise asyncio.CancelledError", "CancelledError.*correct this error"),
        ("import a_missing_package", "install the function's package"),
        ("import plesio; app = plesio.connect()", "inside a function"),
    ],
)
def test_a_failed_import_gets_advice(code: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "broken_tasks.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(NotImportable, match=advice):
        Functions().get("broken_tasks:f")


@pytest.mark.parametrize(
    ("name", "advice"), [("max_retries", "mean 'retries'"), ("countdown", r"submit.+delay_s="), ("bind", "one of queue")]
)
def test_an_unknown_option_of_the_decorator_gets_the_right_name(name: str, advice: str) -> None:
    with pytest.raises(UserError, match=advice):
        plesio.task(**{name: 3})


def test_a_missing_script_is_no_error_of_its_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modules, "_search_first", lambda _: None)  # keeps the import path of this process
    with pytest.raises(NotImportable, match="start the worker in the folder"):
        Functions().get(f"{tmp_path}/absent.py:f")
