"""A full queue blocks no event loop, and a task ends only when its messages are stored. With real processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.waiting import wait_for
from plesio.errors import QueueFull, TaskFailed, UserError
from plesio.pool.client import Client, last_waits, submitter
from plesio.pool.client.queues import MessageQueue

WAIT_S = 150.0


@plesio.task
def emit(name: str, priority: int = 0) -> None:
    queue = plesio.connect().queue(name)
    for n in range(6):
        queue.put(n, priority)


@plesio.task(run="thread")
def emit_in_thread(name: str, priority: int = 0) -> None:
    emit(name, priority)


async def emit_in_coroutine(name: str, priority: int = 0) -> None:
    with plesio.connect() as client:
        for n in range(6):
            client.queue(name).put(n, priority)


async def emit_in_executor(name: str, priority: int = 0) -> None:
    await asyncio.get_running_loop().run_in_executor(None, emit, name, priority)


async def emit_in_own_thread(name: str, priority: int = 0) -> None:
    with ThreadPoolExecutor(1) as threads:
        await asyncio.wrap_future(threads.submit(emit, name, priority))


async def put_one(name: str) -> None:
    async with plesio.connect() as client:
        client.queue(name).put("one")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pool")


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    client = plesio.connect(folder=folder, workers=1)
    yield client
    client._connection.block_has_failed = True  # after a failed test, `close` must not wait for a full queue
    client.close()


def run(main: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in another thread, so that the test fails if the event loop is blocked."""
    threads = ThreadPoolExecutor(1)
    try:
        return threads.submit(asyncio.run, main).result(WAIT_S)
    finally:
        threads.shutdown(wait=False)


async def until_full(client: Client) -> None:
    await asyncio.to_thread(wait_for, lambda: client._submitter.submissions.has_postponed, "the queue is full")


async def take(queue: MessageQueue, count: int) -> list[Any]:
    values = []
    for _ in range(count):
        async with await queue.get_async(WAIT_S) as value:
            values.append(value)
    return values


@pytest.mark.parametrize("how", ["put", "publish"])
def test_a_consumer_on_the_producers_event_loop_gets_all_messages_in_order(client: Client, how: str) -> None:
    topic = client.topic("full")
    queue = client.queue("full", capacity=2) if how == "put" else topic.subscribe("all", capacity=2)
    send = queue.put if how == "put" else topic.publish

    async def main() -> list[int]:
        futures = []
        for n in range(12):
            futures.append(send(n))
            if n >= 2:
                await until_full(client)
        values = await take(queue, 12)
        await asyncio.gather(*futures)
        return values

    assert run(main()) == list(range(12))


def test_a_coroutine_submits_to_a_full_queue_until_too_many_tasks_wait(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submitter, "MAX_UNCONFIRMED", 5)
    client.set_queue("tasks", capacity=1, paused=True)

    async def main() -> list[int]:
        futures = []
        for n in range(7):  # the queue takes one task
            futures.append(client.submit(abs, -n, queue="tasks"))
            client.ask("counts")
        with pytest.raises(QueueFull, match=r"6 tasks or messages .* await each Future"):
            client.submit(abs, -7, queue="tasks")
        client.set_queue("tasks", paused=False)
        return await asyncio.gather(*futures)

    assert run(main()) == list(range(7))


def test_put_many_refuses_to_block_an_event_loop_only_if_its_own_queue_is_full(client: Client) -> None:
    queue = client.queue("many", capacity=2)

    async def main() -> list[int]:
        queue.put_many([0, 1])
        with pytest.raises(UserError, match=r"still sends these messages.*asyncio\.gather"):
            queue.put_many([2, 3])
        client.queue("roomy").put_many([0])
        return await take(queue, 4)

    assert run(main()) == [0, 1, 2, 3]


def test_the_event_loop_goes_on_while_an_async_with_block_waits_for_its_messages(client: Client, folder: Path) -> None:
    async def produce() -> None:
        async with plesio.connect(folder=folder) as producer:
            queue = producer.queue("closing", capacity=1)
            for n in range(5):
                queue.put(n)
        assert not producer._connection.is_usable

    async def main() -> list[int]:
        return (await asyncio.gather(produce(), take(client.queue("closing"), 5)))[1]

    assert run(main()) == list(range(5))


def test_an_async_with_block_that_raises_does_not_wait_for_a_full_queue(
    client: Client, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(last_waits, "CLOSE_S", 0.2)

    async def main() -> None:
        async with plesio.connect(folder=folder) as producer:
            queue = producer.queue("failing", capacity=1)
            await queue.put(0)
            queue.put(1)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run(main())
    assert "1 tasks or messages may be lost" in capsys.readouterr().err


@pytest.mark.parametrize("function", [emit, emit_in_thread, emit_in_coroutine, emit_in_executor, emit_in_own_thread])
def test_a_task_is_done_only_when_its_messages_are_stored(client: Client, function: Callable[..., Any]) -> None:
    queue = client.queue(function.__name__, capacity=2)
    future = client.submit(function, queue.name)
    wait_for(lambda: len(queue) == 2, "the task has filled the queue")
    if function in (emit_in_coroutine, emit_in_executor):  # another task of the slot does not wait for these messages
        client.submit(put_one, "other").result(WAIT_S)
        assert client.queue("other").drain() == ["one"]
    with pytest.raises(TimeoutError):
        future.result(0.5)
    assert run(take(queue, 4)) == [0, 1, 2, 3]
    future.result(WAIT_S)
    assert queue.drain() == [4, 5]


@pytest.mark.parametrize("function", [emit, emit_in_coroutine, emit_in_executor, emit_in_own_thread])
def test_a_task_fails_if_the_pool_refuses_its_message(client: Client, function: Callable[..., Any]) -> None:
    with pytest.raises(TaskFailed, match=r"did not store a message .* priority"):
        client.submit(function, "refused", 10**9).result(WAIT_S)
    client.submit(function, "refused").result(WAIT_S)


def test_the_timeout_of_a_task_includes_the_wait_for_its_messages(client: Client) -> None:
    queue = client.queue("late", capacity=1)
    with pytest.raises(TaskFailed, match="longer than its timeout"):
        client.submit(emit_in_coroutine, "late", timeout_s=0.3).result(WAIT_S)
    queue.set(capacity=100)


def test_an_option_without_a_name_is_refused_by_the_decorator() -> None:
    with pytest.raises(UserError, match="options by name"):
        plesio.task("images")
