"""At its end, a program learns of the failures that it has not read, and of the tasks that stop with its pool."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

import plesio
from chaos.waiting import wait_for

PROGRAM = """
import concurrent.futures, contextlib, sys
import plesio
from plesio.errors import TaskFailed
from plesio.pool.client import notices

notices.STRANDED_S = 120.0  # the machine may be slow

def charge(*_):
    raise ValueError("payment failed\\nsecond line")

def step(name):
    print("step", name, file=sys.stderr)
    return plesio.connect(workers=1)

if __name__ == "__main__":
    last = plesio.connect(workers=1)
    with step("dropped") as client:
        client.submit(charge)
        client.map(charge, [1, 2])
    with step("handled") as client:
        client.submit(charge).exception()
        client.submit(charge).add_done_callback(id)
        client.submit(abs, client.submit(abs, [client.submit(charge), client.submit(charge)])).exception()
        client.submit(charge, delay_s=3600).cancel()
        with contextlib.suppress(TaskFailed):
            client.gather([client.submit(charge), client.submit(charge)])
        with contextlib.suppress(TaskFailed):
            list(client.map(charge, [1, 2, 3]))
        read_later = client.submit(charge)
    read_later.exception()
    client = step("keep_results")
    concurrent.futures.wait([client.submit(charge)], 120)
    client.close(keep_results=True)
    with step("kept") as client:
        never_read = client.submit(abs, "text")
    client = step("not the last client")
    client.submit(abs, 1, delay_s=3600)
    client.close()
    print("step exit", file=sys.stderr)
    last.submit(abs, 2, delay_s=3600)
    last.queue("mail").put("a message is no task")
    last.flush()
"""


def test_a_program_learns_of_unread_failures_and_unfinished_tasks(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    said: dict[str, list[str]] = {}
    for part in done.stderr.split("step ")[1:]:
        name, *lines = part.splitlines()
        said[name] = [line for line in lines if "have failed" in line or "pool stops" in line]
    [dropped], [kept, stranded] = said.pop("dropped"), said.pop("exit")
    assert "failed (3)" in dropped and dropped.endswith("shop.py:charge: ValueError: payment failed")
    assert "unfinished tasks (2)" in stranded and "plesio up" in stranded
    assert "failed (1)" in kept and "abs: TypeError" in kept
    assert said == {"handled": [], "keep_results": [], "kept": [], "not the last client": []}


SLOW_GOODBYE = """
import plesio
from plesio.pool.client import notices

notices.STRANDED_S = 120.0  # the machine may be slow

if __name__ == "__main__":
    last, other = plesio.connect(workers=1), plesio.connect(workers=1)
    kept, other._connection._channel.close = other._connection._channel, lambda: None  # the pool sees no end of this socket
    other.close()
    last.submit(abs, 1, delay_s=3600)
    last.close()
"""


def test_the_last_client_is_warned_before_the_pool_notices_that_another_has_closed(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SLOW_GOODBYE)
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and "has unfinished tasks (1)" in done.stderr, done.stderr


UNREAD_MAPS = """
import itertools
import plesio

def fan_out():
    client = plesio.connect()
    client.map(abs, range(25), window=2, queue="from a task")
    client.flush()

if __name__ == "__main__":
    client = plesio.connect(workers=1)
    for name in ("from a task", "from a loop", "assigned"):
        client.set_queue(name, paused=True)
    client.submit(fan_out).result(120)
    for _ in range(100):  # Python rewrites the instructions of a loop
        client.map(abs, iter(range(4)), window=3, queue="from a loop")
    never_read = client.map(abs, range(25), window=4, queue="assigned")
    assert next(client.map(abs, iter(int, 1), window=5)) == 0  # an endless input stays lazy
    (found := []).extend(itertools.chain.from_iterable(map(client.map, [abs], [[-1, -2]])))
    assert found == [1, 2]
    with plesio.connect() as other:
        submitted_at_the_end = other.map(abs, range(25), window=6)
    client.flush()
    print(sorted(row["waiting"] for row in client.ask("queues", timeout=120) if row["paused"]))
"""


def test_an_unread_map_submits_all_its_calls_or_warns(tmp_path: Path) -> None:
    (tmp_path / "maps.py").write_text(UNREAD_MAPS)
    done = subprocess.run([sys.executable, "maps.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.stdout == "[4, 25, 400]\n", done.stderr
    assert done.stderr.count("results of client.map") == 1 and "only the first 4 calls" in done.stderr


def test_a_running_service_learns_of_failures_whose_futures_it_has_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    monkeypatch.setattr("plesio.pool.client.unread_failures.REPORT_S", 0.1)
    monkeypatch.setattr("plesio.pool.client.notices.say", said.append)
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        wait_for((kept := client.submit("math:log", 0)).done, "the kept task has failed", 150)
        client.submit("math:sqrt", -1)
        wait_for(lambda: any("math:sqrt: ValueError" in line for line in said), "the client reports the failure", 150)
        assert kept.exception()
    assert ["failed (1)" in line for line in said if "have failed" in line] == [True]


def test_a_client_survives_a_closed_stderr(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.pool.client.unread_failures.REPORT_S", 0.1)
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", Mock(write=(write := Mock(side_effect=BrokenPipeError))))
        client.submit("math:sqrt", -1)
        wait_for(lambda: write.called, "the client reports the failure", 150)
        wait_for(client.submit("math:sqrt", 4).done, "the background thread receives a result", 150)
