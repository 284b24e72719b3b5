# A task that catches its preemption must still run again. A task that catches its timeout must still lose its locks.
# prints: whole, whole, whole, whole, free
import asyncio
import contextlib
import time
from pathlib import Path

import plesio

LOCKS = []


def is_first(name):
    client = plesio.connect()
    was_set = client.event(name).is_set()
    client.event(name).set()
    return not was_set


def fetch(name, raises):
    with contextlib.suppress(BaseException):
        time.sleep(600 * is_first(name))
        return "whole"
    assert not raises
    return "partial"


async def fetch_async(name, raises):
    with contextlib.suppress(BaseException):
        await asyncio.sleep(600 * await asyncio.to_thread(is_first, name))
        return "whole"
    assert not raises
    return "partial"


async def hold():
    LOCKS.append(plesio.connect().lock("report"))
    with contextlib.suppress(BaseException):
        await LOCKS[0].acquire_async()
        Path("held").touch()
        await asyncio.sleep(600)
        await LOCKS[0].release_async()


def preempted(client, task, raises):
    future = client.submit(task, name := f"{task.__name__} {raises}", raises, yields_s=30)
    client.event(name).wait(60)
    client.submit(abs, 1, priority=100).result(60)
    return str(future.exception(60) or future.result())


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        results = [preempted(client, task, raises) for task in (fetch, fetch_async) for raises in (False, True)]
        for timeout_s in (1, 5, 30):  # on a busy machine, a short timeout can end before the task has the lock
            client.submit(hold, timeout_s=timeout_s).exception(90)
            if Path("held").exists():
                break
        assert Path("held").exists()
        client.lock("report").acquire(60).release()
        print(*results, "free", sep=", ")
