"""The thread of a slot that sends earlier results while a long task runs. Tested without a pool."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos.waiting import wait_for
from plesio.errors import WireError
from plesio.pool import protocol
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.failures import CANCELLED, TIMED_OUT
from plesio.pool.worker import context
from plesio.pool.worker.concurrent import ConcurrentTasks
from plesio.pool.worker.node import NodeSettings, WorkerNode
from plesio.pool.worker.settings import QueuedTask, SlotSettings
from plesio.pool.worker.slot import WorkerSlot
from plesio.pool.worker.slot_process import SlotProcess
from plesio.pool.worker.status import SlotStatus
from plesio.values import encode_call
from plesio.wire.blocking import BlockingChannel


class LocalSlot(WorkerSlot):
    """A slot that is connected to sockets of this process."""

    def __init__(self) -> None:
        super().__init__(SlotSettings("h", 1, "t", "s", "n", "i"), SlotStatus(), None, ConcurrentTasks)
        self.far: list[socket.socket] = []
        self.heard = asyncio.Event()
        self.connect()
        threading.Thread(target=self._flush_while_running, daemon=True).start()

    def connect(self) -> None:
        own, far = socket.socketpair()
        with self.sending:
            self.channel = BlockingChannel(own)
        self.far.append(far)

    def receive(self, timeout_s: float) -> None:
        assert self.channel is not None
        for _ in self.channel.wait(timeout_s):
            self.heard.set()


def item(id: int, fn: str) -> QueuedTask:
    return QueuedTask(id, fn, 0.0, encode_call((), {})[0], (), 1)


def test_results_are_sent_while_the_next_task_runs() -> None:
    slot = LocalSlot()
    slot.far[0].settimeout(60)
    slot.add_result(7, b"x")
    slot.functions.get = lambda fn: lambda: slot.far[0].recv(1000)  # type: ignore[method-assign,assignment]
    slot.run_item(item(8, "reads"))
    assert slot.result_ids == [8] and [m.ids for m in slot.recent if isinstance(m, s.Finished)] == [(7,)]


def test_running_coroutines_get_messages_of_the_next_connection_after_the_thread_lost_the_last_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slot = LocalSlot()

    async def waits() -> str:
        async with asyncio.timeout(60):
            while len(slot.far) < 2:
                await asyncio.sleep(0.01)
            BlockingChannel(slot.far[1]).send(b"go")
            await slot.heard.wait()
        return "heard"

    def blocks() -> None:
        """Block like a plain function. Meanwhile the peer disconnects, and the thread notices."""
        slot.far[0].close()
        slot.add_result(9, b"z")  # earlier results may already be sent
        slot.flush_soon.set()
        wait_for(lambda: slot.channel is not None and slot.channel.closed, "the thread sends", 60)

    functions: dict[str, Any] = {"waits": waits, "blocks": blocks}
    monkeypatch.setattr(slot.functions, "get", functions.__getitem__)
    slot._is_concurrent = {"waits": True, "blocks": False}
    slot.queue.append(item(2, "blocks"))
    slot.add_result(7, b"x")
    running = ConcurrentTasks(slot)
    slot.concurrent = running
    running.run(item(1, "waits"))
    finished = [m.ids for m in slot.recent if isinstance(m, s.Finished)]
    assert sorted(id for ids in finished for id in ids) == [1, 2, 7, 9] and len(slot.far) == 2


def test_an_error_while_sending_ends_the_connection_but_not_the_thread() -> None:
    slot = LocalSlot()
    slot.add_result(7, object())  # type: ignore[arg-type]  # cannot be encoded
    slot.flush_soon.set()
    wait_for(lambda: slot.channel is not None and slot.channel.closed, "the thread closes the channel", 60)
    slot.recent.clear()
    slot.connect()
    slot.add_result(8, b"y")
    slot.flush_soon.set()
    wait_for(lambda: slot.recent, "the thread goes on", 60)


def test_a_revoked_coroutine_is_given_back_and_does_not_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a pause, the pool revokes a slot's tasks and leases them to it again. A failure would end them for good."""
    slot = LocalSlot()

    async def is_revoked() -> None:
        slot._return_tasks((1,))
        await asyncio.sleep(60)

    monkeypatch.setattr(slot.functions, "get", lambda _: is_revoked)
    slot.concurrent = ConcurrentTasks(slot)
    slot.concurrent.run(item(1, "f"))
    sent = [protocol.decode("to", body) for body in BlockingChannel(slot.far[0]).wait(60)]
    assert sent == [s.ReturnTasks("s", "i", (1,))] and not slot.recent


def test_a_coroutine_that_is_cancelled_before_its_start_is_given_back(monkeypatch: pytest.MonkeyPatch) -> None:
    running = ConcurrentTasks(slot := LocalSlot())
    monkeypatch.setattr(slot.functions, "get", lambda _: pytest.fail)
    running._start(item(1, "f"))
    running.cancel({1})
    running.loop.run_until_complete(asyncio.wait([running.active[1]], timeout=60))
    assert not running.active
    assert [protocol.decode("to", x) for x in BlockingChannel(slot.far[0]).wait(60)] == [s.ReturnTasks("s", "i", (1,))]


def test_coroutines_use_the_connection_that_the_slot_has_made_between_them(monkeypatch: pytest.MonkeyPatch) -> None:
    running = ConcurrentTasks(slot := LocalSlot())

    async def breaks_the_first_connection() -> None:
        slot.far[0].close()

    monkeypatch.setattr(slot.functions, "get", lambda _: breaks_the_first_connection)
    with pytest.raises(WireError):
        running.run(item(1, "f"))
    slot.connect()
    running.run(item(2, "f"))
    assert len(slot.far) == 2 and BlockingChannel(slot.far[1]).wait(60)


def test_a_slot_connects_again_although_its_tasks_occupy_all_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.pool.worker.concurrent.ASYNCIO_THREADS", 1)
    slot = LocalSlot()

    async def waits() -> None:
        slot.far[0].close()
        await asyncio.to_thread(wait_for, lambda: len(slot.far) == 2, "the slot connects again", 30)

    monkeypatch.setattr(slot.functions, "get", lambda _: waits)
    ConcurrentTasks(slot).run(item(1, "f"))
    assert [type(x) for x in slot.recent] == [s.Finished]


def test_a_failure_during_an_outage_is_kept_for_the_next_connection() -> None:
    (slot := LocalSlot()).far[0].close()
    slot.add_result(7, b"x")
    with pytest.raises(WireError):
        slot.fail(item(8, "f"), "raised", "an error")
    assert [type(x) for x in slot.recent] == [s.Finished, s.Failed]


def test_a_task_is_stopped_again_in_its_next_execution(monkeypatch: pytest.MonkeyPatch) -> None:
    slot, process = LocalSlot(), SlotProcess("s", (), 0, Path("unused"), print)
    process.status, process.process.pid = slot.status, os.getpid()
    monkeypatch.setattr(process, "signal", lambda number: slot._on_stop(number, None))
    monkeypatch.setattr(process, "kill", lambda *_: pytest.fail("the node kills the second execution"))

    def is_preempted() -> None:
        process.enforce_limits(time.monotonic() + 60)
        process.stop_task(1, 5.0)

    monkeypatch.setattr(slot.functions, "get", lambda _: is_preempted)
    for _ in range(2):
        slot.run_item(item(1, "f"))
    assert [x.kind for x in slot.recent] == [CANCELLED, CANCELLED]


def test_a_slot_neither_starts_nor_returns_a_task_that_the_pool_has_just_taken_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalSlot, "receive", WorkerSlot.receive)
    monkeypatch.setattr(LocalSlot, "_leave", WorkerSlot.decline_tasks)  # keeps the connection open
    slot, heard = LocalSlot(), []
    pool = BlockingChannel(slot.far[0])

    def hears(kind: Any) -> bool:
        heard.extend(protocol.decode("to", body) for body in pool.wait(0.01))
        return any(isinstance(x, kind) for x in heard)

    monkeypatch.setattr(slot.functions, "get", lambda fn: lambda: time.sleep(0.06))
    slot.queue += [item(1, "os:getpid"), item(2, "os:getpid")]
    threading.Thread(target=slot._work, daemon=True).start()
    wait_for(lambda: hears(protocol.Query), "the slot asks before it starts the second task", 60)
    pool.send(protocol.encode(e.Revoke("s", (2,), requeued=True)))
    pool.send(protocol.encode(protocol.QueryReply(0, b"")))
    wait_for(lambda: not slot.queue, "the slot drops the task", 60)
    slot.leaving = True
    wait_for(lambda: hears(s.SlotLeaves), "the slot leaves", 60)
    assert [(type(x), x.ids) for x in heard if hasattr(x, "ids")] == [(s.Finished, (1,))]


def test_a_process_that_outlives_its_kill_gives_up_its_task_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    node = WorkerNode(NodeSettings(host="h", port=1, token="t", name="n", slots=1, folder=str(tmp_path)), None)
    (slot,) = node.slots
    monkeypatch.setattr(slot, "signal", lambda number: None)  # as if it waited for a frozen disk
    slot.process.pid = os.getpid()
    slot.status.begin(7, 1.0)
    for later_s in (0, 60, 120):
        node._check_slots(time.monotonic() + later_s)
    assert [(x.running, x.kind) for x in node.unsent] == [(7, TIMED_OUT)]
    node._slot_ended(slot, -9)
    assert len(node.unsent) == 1


def test_coroutines_go_on_if_a_plain_task_fails_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    slot = LocalSlot()

    async def waits() -> None:
        await asyncio.to_thread(wait_for, lambda: len(slot.far) == 2, "the slot connects again", 30)

    def fails() -> None:
        slot.far[0].close()
        raise ValueError

    monkeypatch.setattr(slot.functions, "get", {"waits": waits, "fails": fails}.__getitem__)
    slot._is_concurrent = {"fails": False}
    slot.queue.append(item(2, "fails"))
    ConcurrentTasks(slot).run(item(1, "waits"))
    assert [type(x) for x in slot.recent] == [s.Failed, s.Finished]


def test_coroutines_go_on_while_the_slot_downloads_an_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    slot, value, sizes = LocalSlot(), bytes(8 << 20), []

    async def measure(data: bytes = b"") -> None:
        sizes.append(len(data))

    def download(*_: object) -> list[bytes]:
        wait_for(lambda: sizes, "the second task runs", 30)
        return [value]

    slot.shares = Mock(put=lambda _: "segment", read=download)
    monkeypatch.setattr(slot.functions, "get", lambda _: measure)
    slot._is_concurrent = {"f": True}
    slot.queue.append(item(2, "f"))
    ConcurrentTasks(slot).run(QueuedTask(1, "f", 0.0, encode_call((value,), {}, slot.shares)[0], (), 1))
    assert sizes == [0, len(value)]


def test_a_plain_tasks_failure_does_not_count_for_the_threads_of_an_earlier_task(monkeypatch: pytest.MonkeyPatch) -> None:
    slot, executions = LocalSlot(), []
    monkeypatch.setattr(context, "_status", slot.status)

    def fails_the_second_time() -> None:
        executions.append(context.execution())
        assert len(executions) == 1

    monkeypatch.setattr(slot.functions, "get", lambda _: fails_the_second_time)
    for id in (1, 2):
        slot.run_item(item(id, "f"))
    assert [execution.has_failed for execution in executions] == [False, True]
