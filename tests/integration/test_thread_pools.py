"""The requests of a web service share one client and the threads of a pool. They must not disturb each other."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from fastapi.concurrency import contextmanager_in_threadpool, run_in_threadpool

import plesio
from chaos.waiting import wait_for
from plesio.errors import QueueFull, TaskFailed, UserError, WouldDeadlock
from plesio.pool.client import Client
from plesio.pool.client.locks import HeldLock, Lock

WAIT_S = 60.0
NEVER = 1e10  # the pool refuses this delay
Run = Callable[..., Any]  # runs a function in one particular thread, and returns its result


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    client = plesio.connect(folder=tmp_path_factory.mktemp("pool"), workers=1)
    yield client
    client._connection.block_has_failed = True  # after a failed test, `close` must not wait for a full queue
    client.close()


@pytest.fixture
def threads() -> Iterator[list[Run]]:
    def run(pool: ThreadPoolExecutor, fn: Run, *args: Any, **options: Any) -> Any:
        return pool.submit(fn, *args, **options).result(WAIT_S)

    pools = [ThreadPoolExecutor(1) for _ in range(3)]
    yield [functools.partial(run, pool) for pool in pools]
    for pool in pools:
        pool.shutdown(wait=False)


def holders(client: Client, name: str) -> list[int]:
    return [holder["token"] for row in client.ask("locks") if row["name"] == name for holder in row["holders"]]


def with_block(lock: Lock) -> Iterator[HeldLock]:
    with lock as held:
        yield held


def with_calls(lock: Lock) -> Iterator[HeldLock]:
    yield lock.acquire()
    lock.release()


@pytest.mark.parametrize("dependency", [with_block, with_calls])
def test_a_generator_releases_its_own_acquisition_in_any_thread(client: Client, threads: list[Run], dependency: Run) -> None:
    name = dependency.__name__
    lock = client.semaphore(name, 3)
    requests = [dependency(lock) for _ in range(3)]
    tokens = [run(next, request).token for run, request in zip(threads, requests, strict=True)]
    threads[0](next, requests[1], None)
    assert holders(client, name) == [tokens[0], tokens[2]]
    threads[0](next, requests[2], None)
    threads[1](next, requests[0], None)
    assert holders(client, name) == []


def test_the_next_job_of_a_thread_waits_for_the_lock_of_an_earlier_job(client: Client, threads: list[Run]) -> None:
    lock = client.lock("jobs")
    threads[0](lock.acquire)
    with pytest.raises(TimeoutError, match="the wait for lock"):
        threads[0](lock.acquire, 0.05)
    with pytest.raises(UserError, match=r"does not hold .* `held.release\(\)`"):
        threads[1](lock.release)
    threads[0](lock.release)
    assert holders(client, "jobs") == []


@pytest.mark.parametrize("wrap", [contextlib.contextmanager(with_block), lambda lock: lock], ids=["generator", "lock"])
def test_fastapi_dependencies_take_turns(client: Client, wrap: Run) -> None:
    lock = client.semaphore("fastapi", 1)

    async def request() -> None:
        async with contextmanager_in_threadpool(wrap(lock)):
            with pytest.raises(TimeoutError):
                await run_in_threadpool(lock.acquire, 0.05)

    async def main() -> None:
        await request()  # one thread runs all jobs
        await asyncio.wait_for(asyncio.gather(*(request() for _ in range(4))), WAIT_S)

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(main())
    assert holders(client, "fastapi") == []


def test_a_block_that_has_released_early_leaves_another_threads_lock_alone(client: Client, threads: list[Run]) -> None:
    lock = client.lock("early")
    with pytest.raises(UserError, match="does not hold"), lock as held:
        held.release()
        other = threads[0](lock.acquire)
    other.release()


def test_a_deadlock_inside_one_job_or_one_event_loop_is_still_refused(client: Client, threads: list[Run]) -> None:
    lock = client.lock("twice")

    def twice() -> None:
        with contextlib.contextmanager(with_block)(lock), pytest.raises(WouldDeadlock):
            contextvars.copy_context().run(lock.acquire, WAIT_S)

    async def acquire() -> None:
        lock.acquire(WAIT_S)

    async def two_tasks() -> None:
        await asyncio.create_task(acquire())
        with pytest.raises(WouldDeadlock):
            await asyncio.create_task(acquire())
        lock.release()

    threads[0](twice)
    threads[0](asyncio.run, two_tasks())


def test_a_full_queue_delays_only_its_own_tasks(client: Client, threads: list[Run]) -> None:
    bulk, other, _ = threads
    client.set_queue("bulk", capacity=1, paused=True)
    bulk(client.submit, abs, 1, queue="bulk")
    late = bulk(client.submit, abs, -2, queue="bulk")
    wait_for(lambda: client._submitter.submissions.has_postponed, "the queue is full")
    try:
        assert other(client.submit, abs, -3, block=False).result(WAIT_S) == 3
        assert other(client.submit, abs, -4).result(WAIT_S) == 4
        other(client.topic("bulk").publish, 5)
        other(client.flush, WAIT_S)
        with pytest.raises(TimeoutError, match="did not accept 1 tasks"):
            bulk(client.flush, 0.05)
        with pytest.raises(TimeoutError, match="did not accept 1 tasks"):
            client.flush(0.05)
        with pytest.raises(QueueFull):
            for _ in range(10_000):  # a task gets through while the client asks the pool for room again
                client.submit(abs, 6, queue="bulk", block=False)
                client.ask("counts")
    finally:
        client.set_queue("bulk", capacity=20_000, paused=False)
    assert late.result(WAIT_S) == 2
    client.flush(WAIT_S)


def test_flush_does_not_raise_the_refusal_of_another_request(client: Client, threads: list[Run]) -> None:
    bad, good, _ = threads
    bad(client.submit, abs, 1, delay_s=NEVER)
    good(client.submit, abs, 1)
    good(client.flush, WAIT_S)
    with pytest.raises(TaskFailed, match="delay_s"):
        bad(client.flush, WAIT_S)


def test_flush_raises_the_refusals_of_helper_threads_and_of_the_main_thread(client: Client, threads: list[Run]) -> None:
    def submit_and_flush() -> None:
        client.submit(abs, 1)
        with pytest.raises(TaskFailed, match="delay_s"):
            client.flush(WAIT_S)

    threads[0](client.submit, abs, 1, delay_s=NEVER)
    submit_and_flush()
    client.submit(abs, 1, delay_s=NEVER)
    threads[1](submit_and_flush)
    with ThreadPoolExecutor(1) as ended:
        ended.submit(client.submit, abs, 1, delay_s=NEVER)
    threads[1](submit_and_flush)
