# run: for x in "plain rm" "locked again" "coroutine rm" "waiter again"; do python FILE $x first; python FILE $x; done
# prints: plain: the old task has ended; rows: 3; its `finally` has run
# prints: locked: the old task has ended; rows: 3; its `finally` has run
# prints: coroutine: the old task has ended; rows: 3; its `finally` has not run
# prints: waiter: the old task has ended; rows: 3; its `finally` has run
"""A user presses Ctrl-C while a long task runs. The next program deletes the pool's folder, or starts the pool again."""

import asyncio
import contextlib
import functools
import os
import shutil
import sys
import time
from pathlib import Path

import plesio


@functools.cache
def rows(name):
    return open(f"{name}.rows", "a")  # noqa: SIM115


def add_row(name):
    rows(name).write("row\n")


@contextlib.contextmanager
def watched(name):
    try:
        if not pid_of(name):  # only the first execution counts
            Path(f"{name}.pid").write_text(str(os.getpid()))
        yield
    finally:
        if pid_of(name) == str(os.getpid()):
            Path(f"{name}.cleaned").touch()


def plain(name):
    with watched(name):
        time.sleep(600)


def locked(name):
    with plesio.connect().lock("render"):
        plain(name)


async def coroutine(name):
    with watched(name):
        await asyncio.sleep(600)


def waiter(name):
    with watched(name):
        plesio.connect().queue("empty").get()


def wait_for(condition):
    until_s = time.monotonic() + 100
    while not (value := condition()) and time.monotonic() < until_s:
        time.sleep(0.05)
    return value


def pid_of(name):
    return Path(f"{name}.pid").read_text() if Path(f"{name}.pid").exists() else ""


if __name__ == "__main__":
    name, how = sys.argv[1:3]
    if "first" in sys.argv:
        client = plesio.connect(workers=1, folder=name)
        for _ in range(3):
            client.submit(add_row, name).result(120)
        client.submit(globals()[name], name)
        wait_for(lambda: pid_of(name))
        raise SystemExit(130)  # a KeyboardInterrupt would also end the shell of this test
    process = Path("/proc", pid_of(name))
    if how == "rm":
        shutil.rmtree(name, ignore_errors=True)
    else:
        wait_for(lambda: not Path(name, "address.json").exists())
        with plesio.connect(workers=1, folder=name) as client:
            client.queue("default").remove()
    if wait_for(lambda: not process.exists()):
        count = len(Path(f"{name}.rows").read_text().split())
        state = "run" if Path(f"{name}.cleaned").exists() else "not run"
        print(f"{name}: the old task has ended; rows: {count}; its `finally` has {state}")
