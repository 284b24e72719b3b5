"""Queues of messages and topics, with real processes."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import gc
import itertools
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.processes import children, descendants, log_file
from chaos.waiting import wait_for
from plesio.errors import LeaseLost, QueueFull, TaskCancelled, UserError, WireError
from plesio.pool.address import running_pool
from plesio.pool.client import Client, notices
from plesio.pool.client.consumer import MessageConsumer
from plesio.pool.core.queues import MAX_SUBSCRIPTIONS
from tests.pages import Terminal

WAIT_S = 150.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pool")


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    with plesio.connect(folder=folder, workers=1) as client:
        yield client


def test_messages_come_in_order_within_their_priority(client: Client) -> None:
    queue = client.queue("ordered")
    for i in range(20):
        queue.put(i, priority=i % 2)
    queue.put_many(["last"])
    assert len(queue) == 21 and queue.peek(3) == [1, 3, 5]
    messages = queue.get_many(100, WAIT_S)
    assert [m.value for m in messages] == [*range(1, 20, 2), *range(0, 20, 2), "last"]
    queue.ack_many(messages, wait=True)
    assert len(queue) == 0 and queue.get(timeout=0.05) is None


def test_with_timeout_0_waiting_messages_arrive_and_none_means_that_the_queue_is_empty(client: Client) -> None:
    queue = client.queue("now")
    assert queue.get(timeout=0) is None and asyncio.run(queue.get_async(0)) is None
    queue.put_many(list("ab"))
    for message in (queue.get(timeout=0), asyncio.run(queue.get_async(0))):
        assert message is not None and message.attempts == 0
        message.ack()
    assert queue.drain() == []


def test_a_suspended_pool_does_not_look_like_an_empty_queue(client: Client, folder: Path) -> None:
    queue = client.queue("still")
    host = running_pool(folder)
    assert host is not None

    def tell(number: signal.Signals) -> None:
        for pid in children(host.pid):
            os.kill(pid, number)

    for take in (queue.drain, lambda: [message.value for message in asyncio.run(queue.get_many_async(3, 0))]):
        queue.put_many(list("abc"))
        tell(signal.SIGSTOP)
        again = threading.Timer(0.5, tell, (signal.SIGCONT,))
        again.start()
        try:
            assert take() == ["a", "b", "c"]
        finally:
            again.join()


def test_nacked_messages_are_delivered_again_in_their_old_positions(client: Client) -> None:
    queue = client.queue("again")
    queue.put_many(list("abc"))
    first, second = queue.get(WAIT_S), queue.get(WAIT_S)
    assert first is not None and second is not None
    second.nack()
    first.nack()
    again = queue.get_many(3, WAIT_S)
    while len(again) < 3:
        again += queue.get_many(3, WAIT_S)
    assert [m.value for m in again] == ["a", "b", "c"] and [m.attempts for m in again] == [1, 1, 0]
    queue.ack_many(again)
    with pytest.raises(UserError, match="already"):
        again[0].ack()


def test_a_with_block_acks_or_nacks(client: Client) -> None:
    queue = client.queue("block")
    queue.put("x").result(WAIT_S)
    message = queue.get(WAIT_S)
    assert message is not None
    with pytest.raises(ZeroDivisionError), message as value:
        assert value == "x"
        raise ZeroDivisionError
    message = queue.get(WAIT_S)
    assert message is not None and message.attempts == 1
    with message:
        pass
    assert queue.get(timeout=0.05) is None


def test_a_message_that_fails_again_waits_longer_each_time(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, delays_s, settle = client.queue("poison"), [], MessageConsumer.settle

    def record(consumer: MessageConsumer, ids: Any, ok: bool, delay_s: float = 0.0) -> int:
        delays_s.append(delay_s)
        return settle(consumer, ids, ok, delay_s)

    monkeypatch.setattr(MessageConsumer, "settle", record)
    queue.put("x")
    for _ in range(4):
        with pytest.raises(ZeroDivisionError), queue.get(WAIT_S):
            raise ZeroDivisionError
    with queue.get(WAIT_S) as value:
        assert value == "x"
    assert delays_s == [0.0, 0.1, 0.2, 0.4, 0.0]


def test_wrong_options_are_refused_by_name(client: Client) -> None:
    with pytest.raises(UserError, match="at least 1, not 0"):
        client.queue("wrong").get_many(0, timeout=0)
    for option, value in (("timeout_s", "5"), ("requires", "gpu"), ("requires", {"gpu": "one"}), ("priority", 10**30)):
        with pytest.raises(UserError, match=f"{option} is"):
            client.submit(abs, -1, **{option: value})
    with pytest.raises(UserError, match="needs a list"):
        client.queue("keys").put_many({"id": 1})


def test_asyncio_waits_for_the_first_and_for_all_futures(client: Client) -> None:
    async def main() -> None:
        soon, late = client.submit(abs, -1, delay_s=0.2), client.submit(abs, -2, delay_s=3600)
        assert await asyncio.wait([soon, late], timeout=WAIT_S, return_when=asyncio.FIRST_COMPLETED) == ({soon}, {late})
        assert not late.has_waiters()
        late.cancel()
        assert await asyncio.wait([soon, late], timeout=WAIT_S) == ({soon, late}, set())

    asyncio.run(main(), debug=True)  # a debugging loop refuses calls from other threads


def test_a_producer_ends_only_when_a_full_queue_has_taken_all_its_messages(client: Client, folder: Path) -> None:
    def producer(end: str) -> Terminal:
        program = f"import plesio.pool.client.embedded as e; q = e.attach(e.Path('{folder}')).queue('ending', capacity=2)"
        command = shlex.join([sys.executable, "-c", f"{program}; [q.put(n) for n in range(3)]; {end}"])
        return Terminal(f"exec {command}", folder, dict(os.environ), folder / "producer.out")

    queue, patient = client.queue("ending"), producer("")
    patient.wait_for("waiting until a full queue takes 1 more", patient.output)
    for number in range(3):
        with queue.get(WAIT_S) as value:
            assert value == number
    patient.expect_end()
    failing = producer("1 / 0")
    failing.expect_end(1)
    assert "1 tasks or messages may be lost" in failing.text()


def test_a_full_queue_accepts_no_message_until_there_is_room(client: Client) -> None:
    queue = client.queue("small", capacity=3)
    queue.put_many([1, 2, 3])
    fourth = queue.put(4)
    with pytest.raises(TimeoutError):
        fourth.result(0.3)
    assert len(queue) == 3

    taken: list[plesio.Future] = []

    def is_refused() -> bool:
        """Return whether `put` raises QueueFull. It does only while the client waits to submit the fourth message again."""
        try:
            if client._connection.submitter.submissions.has_postponed:
                taken.append(queue.put(5, block=False))
        except QueueFull:
            return True
        return False

    wait_for(is_refused, "put raises QueueFull")
    for message in queue.get_many(2, WAIT_S):
        message.ack()
    for future in (fourth, *taken):
        future.result(WAIT_S)
    assert queue.drain() == [3, 4] + [5] * len(taken)


def test_a_paused_queue_keeps_its_messages(client: Client) -> None:
    queue = client.queue("paused")
    queue.pause()
    queue.put("x").result(WAIT_S)
    assert queue.get(timeout=0.1) is None
    queue.pause(False)
    message = queue.get(WAIT_S)
    assert message is not None and message.value == "x"
    message.ack()
    queue.remove()


def test_every_subscription_gets_each_message_and_a_slow_one_does_not_delay_the_others(client: Client) -> None:
    topic = client.topic("news")
    topic.publish("without a subscription").result(WAIT_S)
    fast, slow = topic.subscribe("fast"), topic.subscribe("slow")
    for i in range(100):
        topic.publish(i)
    topic.publish(100).result(WAIT_S)
    assert fast.drain() == list(range(101)) and len(slow) == 101
    topic.unsubscribe("slow")
    topic.publish("more").result(WAIT_S)
    assert fast.drain() == ["more"]


def test_a_removed_subscription_leaves_only_a_queue_with_its_own_settings(client: Client) -> None:
    topic = client.topic("sessions")
    plain, _ = topic.subscribe("plain"), topic.subscribe("narrow").set(capacity=2)
    topic.publish(1).result(WAIT_S)
    held = plain.get(WAIT_S)
    topic.unsubscribe("plain")
    topic.unsubscribe("narrow")
    held.ack(wait=True)
    names = str(client.ask("queues", timeout=WAIT_S))
    assert "sessions/narrow" in names and "sessions/plain" not in names
    plain = topic.subscribe("plain")
    topic.publish(2).result(WAIT_S)
    assert plain.drain() == [2]


def test_messages_that_a_client_took_are_requeued_when_it_closes(client: Client, folder: Path) -> None:
    queue = client.queue("left")
    queue.put_many(range(5))
    with plesio.connect(folder=folder) as other:
        held = other.queue("left").get_many(5, WAIT_S)
        assert len(held) == 5
        held[0].ack(wait=True)
    assert [m.value for m in queue.get_many(5, WAIT_S)] == [1, 2, 3, 4]


def test_an_ack_that_waits_raises_if_the_pool_has_requeued_its_message(client: Client) -> None:
    queue = client.queue("late")
    queue.put_many(["x"])
    [message] = queue.get_many(1, WAIT_S)
    client._connection.consumer.settle([message.id], False)  # the pool requeues the message, as after a disconnection
    with pytest.raises(LeaseLost, match="the ack came too late"):
        message.ack(wait=True)
    [again] = queue.get_many(1, WAIT_S)
    assert again.id == message.id
    again.ack(wait=True)


def test_an_event_loop_is_not_blocked_while_it_puts_and_gets(client: Client) -> None:
    queue = client.queue("loop")

    async def consume(count: int) -> list[int]:
        values = []
        async for message in queue:
            with message as value:
                values.append(value)
            if len(values) == count:
                break
        return values

    async def main() -> list[list[int]]:
        assert await queue.get_async(0.05) is None
        consumers = [asyncio.create_task(consume(10)) for _ in range(2)]
        await asyncio.sleep(0)
        await asyncio.gather(*(queue.put(i) for i in range(20)))
        return [await asyncio.wait_for(consumer, WAIT_S) for consumer in consumers]

    got = asyncio.run(main())
    assert sorted(got[0] + got[1]) == list(range(20)) and all(values == sorted(values) for values in got)


def test_a_message_that_arrives_for_a_cancelled_wait_is_requeued(client: Client) -> None:
    queue = client.queue("given up")

    async def main() -> None:
        waiting = asyncio.create_task(queue.get_async())
        await asyncio.sleep(0.05)
        queue.put("x").result(WAIT_S)  # the message arrives while this call blocks the event loop
        assert len(queue) == 0
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    for _ in range(5):
        asyncio.run(main())
        message = queue.get(WAIT_S)
        assert message is not None and message.attempts == 0  # the program has not seen it before
        message.ack()


def test_waits_of_an_event_loop_end_with_an_error_when_the_client_closes(folder: Path) -> None:
    other = plesio.connect(folder=folder)
    queue = other.queue("never")

    async def main() -> None:
        task, message = other.submit("time:sleep", 60), asyncio.create_task(queue.get_async())
        waiting = asyncio.ensure_future(_result(task))
        await asyncio.sleep(0.05)
        task.cancel()
        other.cancel([task.name])
        await asyncio.to_thread(other.close)
        with pytest.raises(WireError, match="closed"):
            await asyncio.wait_for(message, WAIT_S)
        with pytest.raises((WireError, TaskCancelled)):
            await asyncio.wait_for(waiting, WAIT_S)

    asyncio.run(main())


async def _result(future: plesio.Future) -> object:
    return await future


def test_an_exception_in_a_callback_is_printed_and_harms_no_other_task(
    client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    def wrong(_: object) -> None:
        raise ValueError("the callback's own fault")

    future = client.submit("time:sleep", 0.1)
    future.add_done_callback(wrong)
    assert future.result(WAIT_S) is None and client.submit("time:sleep", 0).result(WAIT_S) is None
    assert "the callback's own fault" in capsys.readouterr().err


def test_a_timeout_below_the_round_trip_gets_the_messages_in_order(client: Client) -> None:
    queue = client.queue("polled")
    queue.put_many(range(40))
    got: list[tuple[int, int]] = []

    def poll() -> bool:
        message = asyncio.run(queue.get_async(1e-9)) if len(got) % 2 else queue.get(1e-9)
        if message is not None:
            with message as value:
                got.append((value, message.attempts))
        return len(got) == 40

    wait_for(poll, "all messages have arrived")
    assert got == [(value, 0) for value in range(40)]


@pytest.fixture
def far(client: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Yield the client, whose requests now take 0.8 s to reach the pool."""

    def send_at(due_s: float, message: Any) -> None:
        time.sleep(max(0.0, due_s - time.monotonic()))
        send(message)

    send = client._connection.send
    with ThreadPoolExecutor(1) as link, monkeypatch.context() as patch:
        patch.setattr(client._connection, "send", lambda message: link.submit(send_at, time.monotonic() + 0.8, message))
        yield client


@pytest.mark.parametrize("in_coroutine", [False, True])
def test_a_loop_gets_its_message_from_a_pool_that_answers_after_the_timeout(far: Client, in_coroutine: bool) -> None:
    def poll() -> bool:
        assert far.queue("far-empty").get(0.5) is None
        if message := asyncio.run(queue.get_async(0.5)) if in_coroutine else queue.get(0.5):
            assert (message.value, message.attempts) == ("x", 0)
            message.ack()
        return message is not None

    (queue := far.queue(f"far-{in_coroutine}")).put_many(["x"])
    wait_for(poll, "the message has arrived")


def test_drain_does_not_take_a_slow_answer_for_an_empty_queue(far: Client) -> None:
    (queue := far.queue("far-drained")).put_many([1, 2])
    assert queue.drain(0.5) == [1, 2]


def test_a_coroutines_timeout_needs_no_thread_of_its_event_loop(client: Client) -> None:
    """These threads could be waiting for a lock that the pool has meanwhile granted to the coroutine."""

    async def main() -> None:
        await asyncio.get_running_loop().shutdown_default_executor()
        assert not await client.event("never").wait_async(0.01)
        assert await client.queue("never").get_async(0.01) is None

    asyncio.run(main())


def test_the_command_takes_no_message_if_its_output_is_closed(client: Client, folder: Path) -> None:
    (queue := client.queue("unprinted")).put_many([1])
    command = shlex.join([sys.executable, "-m", "plesio", "queue", "get", queue.name, "--dir", str(folder)])
    assert subprocess.run(["sh", "-c", f"{command} >&-"], timeout=WAIT_S).returncode == 2
    assert queue.drain() == [1]


def test_a_loop_sees_an_event_and_gets_a_lock_if_the_pool_answers_after_the_timeout(far: Client) -> None:
    def try_lock() -> bool:
        with contextlib.suppress(TimeoutError):
            far.lock("far").acquire(0.1).release()
            return True
        return False

    far.event("far").set()
    wait_for(lambda: asyncio.run(far.event("far").wait_async(0.5)), "the event is seen")
    wait_for(try_lock, "the lock is acquired")


def test_commands_outlast_a_crash_of_the_coordinator(client: Client, folder: Path) -> None:
    assert (host := running_pool(folder)) is not None
    old = client.submit("math:gcd", 4, 6, delay_s=3600)
    client.queue("renewed").put_many(["old"])
    [coordinator] = [pid for pid in descendants(host.pid) if log_file(pid).name == "coordinator.log"]
    os.kill(coordinator, signal.SIGSTOP)
    try:
        client.set_queue("halted", paused=True, capacity=5)
        new = client.submit("math:gcd", 4, 6, queue="halted")
        assert old.cancel() and new.cancel()
    finally:
        os.kill(coordinator, signal.SIGKILL)
    client.queue("renewed").remove(WAIT_S)
    client.queue("renewed").put("new")
    client.flush(WAIT_S)
    assert [(row["paused"], row["capacity"]) for row in client.ask("queues") if row["name"] == "halted"] == [(True, 5)]
    assert all(isinstance(future.exception(WAIT_S), TaskCancelled) for future in (old, new))
    assert client.queue("renewed").drain() == ["new"]


def test_a_subscription_outlasts_a_broken_connection(client: Client) -> None:
    client._connection._channel.sock.shutdown(socket.SHUT_RDWR)
    queue = client.topic("broken").subscribe("billing")
    client.topic("broken").publish("order").result(WAIT_S)
    assert queue.drain() == ["order"]


def test_a_task_that_waits_for_room_can_be_cancelled(client: Client) -> None:
    client.set_queue("narrow", capacity=1, paused=True)
    client.submit("math:gcd", 4, 6, queue="narrow")
    client.flush(WAIT_S)
    waiting = client.submit("math:gcd", 4, 6, queue="narrow")
    assert waiting.cancel()
    client.ask("counts", timeout=WAIT_S)
    client.set_queue("narrow", capacity=2)
    assert isinstance(waiting.exception(WAIT_S), TaskCancelled)
    client.remove_queue("narrow")


def test_commands_that_the_pool_would_ignore_raise_an_error(client: Client) -> None:
    topic, queue = client.topic("crowded"), client.queue("any")
    for number in range(MAX_SUBSCRIPTIONS):
        topic.subscribe(str(number))
    for mistake, text in (
        (lambda: topic.subscribe(8), "of type str"),
        (lambda: topic.unsubscribe(""), "need names"),
        (lambda: topic.subscribe("further"), "the limit"),
        (lambda: queue.set(paused=1), "of type bool"),
        (lambda: queue.set(rate_per_s="2"), "rate_per_s from 0"),
        (lambda: queue.remove("5"), "timeout"),
        (lambda: client.queue("").pause(), "1 to 400 characters"),
    ):
        with pytest.raises(UserError, match=text):
            mistake()


def test_a_repeated_removal_keeps_later_messages(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    connection, queue, sent = client._connection, client.queue("refilled"), []
    with monkeypatch.context() as patch:
        patch.setattr(connection, "send", lambda message, send=connection.send: sent.append(message) or send(message))
        queue.remove(WAIT_S)
    queue.put_many(["later"])
    for message in sent:  # as after a reconnection, if the pool's answer was lost
        connection.send(message)
    assert queue.drain() == ["later"]


def test_a_callback_can_remove_a_queue(client: Client) -> None:
    client.set_queue("brief", paused=True)
    client.submit("math:gcd", 4, 6, queue="brief").add_done_callback(lambda _: client.remove_queue("brief"))
    client.set_queue("brief", paused=False)
    wait_for(lambda: all(row["name"] != "brief" for row in client.ask("queues")), "the queue is removed", WAIT_S)


def test_an_enum_can_name_a_topic_and_its_subscription(client: Client) -> None:
    name: Any = enum.Enum("Names", {"ORDERS": "by-enum"}).ORDERS
    queue = client.topic(name).subscribe(name)
    client.topic(name).publish("order").result(WAIT_S)
    assert queue.drain() == ["order"]


def test_a_closed_client_refuses_commands(client: Client, folder: Path) -> None:
    with plesio.connect(folder=folder) as closed:
        queue = closed.queue("any")
    for command in (queue.pause, lambda: closed.retry(["1-1"]), lambda: closed.cancel(["1-1"])):
        with pytest.raises(WireError, match="is closed"):
            command()


@pytest.mark.parametrize("capacity", [7, 100])
def test_many_short_tasks_pass_a_small_queue(client: Client, capacity: int) -> None:
    async def compute() -> list[int]:
        futures = [client.submit("operator:neg", n, queue="funnel") for n in range(1000)]
        return await asyncio.wait_for(asyncio.gather(*futures), WAIT_S)

    client.set_queue("funnel", capacity=capacity)
    assert asyncio.run(compute()) == [-n for n in range(1000)]


def test_a_callback_can_submit_to_a_full_queue(client: Client) -> None:
    client.set_queue("jammed", capacity=1, paused=True)
    client.set_queue("gate", paused=True)
    futures = [client.submit("operator:neg", n, queue="jammed") for n in (1, 2)]
    first = client.submit("operator:neg", 0, queue="gate")
    first.add_done_callback(lambda _: futures.append(client.submit("operator:neg", 3, queue="jammed")))
    client.set_queue("gate", paused=False)
    wait_for(lambda: len(futures) == 3, "the callback has submitted its task", WAIT_S)
    client.set_queue("jammed", paused=False)
    assert client.gather(futures, WAIT_S) == [-1, -2, -3]


def test_dropping_a_map_cancels_its_tasks_without_a_lock(client: Client) -> None:
    held = client.submit("operator:neg", 1, delay_s=3600)
    results: Any = client.map("operator:neg", [1, held])
    assert next(results) == -1
    rest = client._submitter.unfinished(client)[-1]
    with client._connection._sending:  # the garbage collector can run while a thread holds this lock
        (dropping := threading.Thread(target=results.close)).start()
        dropping.join(WAIT_S)
        assert not dropping.is_alive()
    assert isinstance(rest.exception(WAIT_S), TaskCancelled) and held.cancel()


def test_ctrl_c_during_a_drain_loses_no_message(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    (queue := client.queue("interrupted")).put_many(range(1500))
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        take = queue.get_many
        patch.setattr(queue, "get_many", lambda *args: take(*args) or signal.default_int_handler(signal.SIGINT, None))
        queue.drain()
    assert queue.drain() == list(range(1500)) and queue.drain() == []


@pytest.mark.parametrize("what", ["message", "lock"])
def test_a_wait_is_cancelled_although_its_answer_has_just_arrived(client: Client, what: str, monkeypatch: Any) -> None:
    (queue := client.queue(f"cancelled {what}")).put(1).result(WAIT_S)

    async def scenario() -> None:
        task = asyncio.create_task(queue.get_async(WAIT_S) if what == "message" else client.lock(what).acquire_async(WAIT_S))

        def set_and_cancel(event: asyncio.Event, set: Any = asyncio.Event.set) -> None:
            set(event)
            task.cancel()

        monkeypatch.setattr(asyncio.Event, "set", set_and_cancel)
        await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(scenario())
    assert queue.drain() == [1]


STAGE = """
import concurrent.futures, os, sys, plesio
client = plesio.connect(folder=sys.argv[1])
for message in (messages := client.queue("stage").get_many(2)):
    with message as value:
        concurrent.futures.ThreadPoolExecutor().submit(client.queue(f"stage {value}").put, value).result()
messages[0].wait_settled()
client.ask('queues')
os.kill(os.getpid(), 9)
"""


def test_a_stage_that_dies_before_a_full_queue_loses_no_message(client: Client, folder: Path) -> None:
    client.queue("stage").put_many([1, 2])
    client.queue("stage 2", capacity=1).put_many(["older"])
    assert subprocess.run([sys.executable, "-c", STAGE, folder], timeout=WAIT_S, check=False).returncode == -9
    with client.queue("stage").get(WAIT_S) as value:
        assert value == 2 and client.queue("stage 1").drain() == [1]


def test_an_awaited_ack_needs_only_the_puts_of_its_own_thread(client: Client) -> None:
    source, full = client.queue("passes on"), client.queue("passed on", capacity=1)
    source.put_many(["a", "b"])
    full.put_many(["older"])
    own, other = source.get_many(2, WAIT_S)
    with own as value:
        full.put(value)
    (thread := threading.Thread(target=other.ack, args=(True,), daemon=True)).start()
    thread.join(WAIT_S)
    other.wait_settled(WAIT_S)
    with pytest.raises(TimeoutError, match="for which the ack waits"):
        own.wait_settled(0)
    with full.get(WAIT_S) as value:  # a message that is taken, but not acked, leaves room
        own.wait_settled(WAIT_S)
    assert [value, *full.drain()] == ["older", "a"]


def test_a_dropped_message_causes_a_warning(folder: Path, client: Client, capsys: Any, monkeypatch: Any) -> None:
    gc.collect()  # an earlier test's message must not cause the warning
    capsys.readouterr()
    monkeypatch.setattr("plesio.pool.client.notices._said", set())
    with plesio.connect(folder=folder) as own:
        (queue := own.queue("dropped")).put_many(["a", "b"])
        queue.get(WAIT_S).ack()
        assert queue.drain() == ["b"] and "has dropped" not in capsys.readouterr().err
        queue.put("c")
        assert queue.get(WAIT_S).value == "c"
        assert "has dropped message" in capsys.readouterr().err


def test_the_pool_tells_a_receiver_that_its_subscription_is_removed(client: Client) -> None:
    queue = client.topic("leaflets").subscribe("gone")
    number = str(client._connection.submitter.submissions.number)

    async def main() -> None:
        waiting = asyncio.create_task(queue.get_async())
        await asyncio.sleep(0)
        assert "leaflets/gone" not in str(client.ask("unmet", number))
        client.topic("leaflets").unsubscribe("gone")
        assert "subscription 'leaflets/gone' was removed" in str(client.ask("unmet", number))
        waiting.cancel()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("filled", "awaited", "is_misspelt"),
    [
        ("invoices", "invocies", True), ("chores", "chore", True), ("new_mail", "New-Mail", True),
        ("reply-1017", "reply-1018", False), ("images-todo", "images-done", False), ("jobs-gpu", "jobs-cpu", False),
        ("encode", "decode", False), ("pages/oncall", "pages", True), ("news/paper", "paper", True),
    ],
)  # fmt: skip
def test_the_pool_suggests_a_name_to_the_receiver_of_a_misspelt_queue(
    client: Client, filled: str, awaited: str, is_misspelt: bool
) -> None:
    topic, _, subscription = filled.partition("/")
    (client.topic(topic).subscribe(subscription) if subscription else client.queue(filled)).put(1).result(WAIT_S)
    number = str(client._connection.submitter.submissions.number)

    async def main() -> None:
        waiting = asyncio.create_task(client.queue(awaited).get_async())
        await asyncio.sleep(0)
        assert (f"did you mean {filled!r}" in str(client.ask("unmet", number))) == is_misspelt
        waiting.cancel()

    asyncio.run(main())
    client.queue(filled).remove()


def test_a_coroutine_cannot_block_for_ever_on_a_deferred_ack(client: Client, monkeypatch: Any) -> None:
    monkeypatch.setattr("plesio.pool.client.consumer.ALIVE_S", 0.01)
    source, full = client.queue("relays"), client.queue("relayed", capacity=1)
    source.put_many(["a"])
    full.put_many(["older"])

    async def main() -> None:
        async with (message := await source.get_async(WAIT_S)) as value:
            full.put(value)
        with pytest.raises(TimeoutError, match="for which the ack waits"):
            await asyncio.to_thread(message.wait_settled, 0)
        with pytest.raises(UserError, match="blocks the event loop"):
            message.wait_settled()
        full.set(capacity=2)
        await asyncio.to_thread(message.wait_settled, WAIT_S)

    asyncio.run(main())
    assert full.drain() == ["older", "a"]


def test_a_receiver_that_refills_its_own_queue_can_wait_for_its_ack(client: Client) -> None:
    (queue := client.queue("refilled", capacity=1)).put_many(["first"])
    with (message := queue.get(WAIT_S)):
        queue.put_many(["second"])
        queue.put("third")
    message.wait_settled(WAIT_S)
    for expected in ("second", "third"):
        with queue.get(WAIT_S) as value:
            assert value == expected


@pytest.mark.parametrize("kind", ["queue", "event"])
def test_a_loop_that_cancels_each_wait_too_early_is_told_so(far: Client, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def poll() -> bool:
        with contextlib.suppress(TimeoutError):
            asyncio.run(asyncio.wait_for(queue.get_async() if kind == "queue" else event.wait_async(), 0.1))
        return any(f"keeps cancelling its wait for {kind} 'hasty'" in text for text in said)

    said: list[str] = []
    monkeypatch.setattr(notices, "say", said.append)
    monkeypatch.setattr(notices, "_said", set())
    (queue := far.queue("hasty")).put_many(range(100))
    (event := far.event("hasty")).set()
    wait_for(poll, "the client has warned")


def test_a_loop_that_collects_all_messages_says_that_it_never_ends(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, said = client.queue("collected"), []
    monkeypatch.setattr("plesio.pool.client.queues.IDLE_S", 0.1)
    monkeypatch.setattr(notices, "say", said.append)
    queue.put("first")
    with ThreadPoolExecutor(1) as thread:
        taken = thread.submit(lambda: list(itertools.islice(queue, 2)))
        try:
            wait_for(lambda: any("'collected' waits for more" in text for text in said), "the client says why it waits")
        finally:
            queue.put("second")
        messages = taken.result(WAIT_S)
    assert [message.value for message in messages] == ["first", "second"]
    queue.ack_many(messages)
