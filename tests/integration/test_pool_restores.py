"""A pool that is restored from a backup of its folder, while a client or a worker keeps running."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import plesio
from chaos.waiting import free_port, wait_for
from plesio.errors import LeaseLost, TaskFailed
from plesio.journal.journal import Journal
from plesio.journal.urls import store_of
from plesio.pool.client import Client
from plesio.pool.core.clients import TOKENS_PER_S
from plesio.pool.core.facts import NumbersStarted
from plesio.pool.core.state import POOL

WAIT_S = 150.0


@contextlib.contextmanager
def pool(folder: Path, address: str, workers: int = 1) -> Iterator[Client]:
    """Run `plesio up`, and yield a new client of it."""
    output = folder / "up.out"
    command = [sys.executable, "-m", "plesio", "up", "--dir", "pool", "--workers", str(workers), "--token-file", "token"]
    with output.open("w") as file:
        process = subprocess.Popen([*command, "--listen", address], cwd=folder, stderr=file)
    try:
        wait_for(lambda: ("joined the pool" if workers else address) in output.read_text(), "the pool runs", WAIT_S)
        with plesio.connect(address, token_file=str(folder / "token")) as client:
            yield client
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == 0
    finally:
        process.kill()
        process.wait()


def test_tokens_and_names_do_not_repeat_and_a_running_client_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        with pool(tmp_path, address):
            survivor = stack.enter_context(plesio.connect(address, token_file=str(tmp_path / "token")))
            counter = survivor.counter("n")
            assert counter.add() == 1
        shutil.copytree(tmp_path / "pool", tmp_path / "backup", ignore=shutil.ignore_patterns("*.sock", "socket"))
        with pool(tmp_path, address) as client:
            assert counter.add() == 2 and "earlier state" not in capsys.readouterr().err
            lost = client.submit("math:gcd", 12, 18)
            assert lost.result(WAIT_S) == 6
            stale = survivor.lock("x").acquire()
        shutil.rmtree(tmp_path / "pool")
        (tmp_path / "backup").rename(tmp_path / "pool")
        with pool(tmp_path, address) as client:
            new = client.submit("math:gcd", 35, 49)
            assert new.result(WAIT_S) == 7 and new.name != lost.name
            assert client.lock("x").acquire().token > stale.token
            with pytest.raises(LeaseLost, match="gone back to an earlier state"):
                counter.add()
            assert "gone back to an earlier state" in capsys.readouterr().err
            with pytest.raises(LeaseLost, match="was not changed"):
                counter.add(fence=stale)
            with pytest.raises(TaskFailed, match="no task .* restore from a backup"):
                survivor.follow([lost.name])[0].result(WAIT_S)
            assert counter.get() == 1 and survivor.submit("math:gcd", 6, 9).result(WAIT_S) == 3
            survivor.close()


def test_a_pool_warns_if_its_tokens_are_ahead_of_the_clock(tmp_path: Path) -> None:
    async def lead_an_hour_ahead() -> None:
        journal = Journal(store_of(tmp_path / "pool"), POOL)
        await journal.open("early", time.time())
        await journal.commit(time.time(), [NumbersStarted(1, int((time.time() + 3600) * TOKENS_PER_S))])
        await journal.close()

    address = f"127.0.0.1:{free_port()}"
    with pool(tmp_path, address):
        assert "lock tokens" not in (tmp_path / "up.out").read_text()
    asyncio.run(lead_an_hour_ahead())
    with pool(tmp_path, address):
        assert re.search(r"warning: the pool's lock tokens are 3\d{3} s ahead", (tmp_path / "up.out").read_text())


@contextlib.contextmanager
def worker(folder: Path, address: str) -> Iterator[None]:
    command = [sys.executable, "-m", "plesio", "worker", "--join", address, "--token-file", "token", "--slots", "1"]
    process = subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL, start_new_session=True)
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def test_a_running_worker_gives_a_new_journal_no_results_of_the_old_one(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        with pool(tmp_path, address, 0) as client:
            stack.enter_context(worker(tmp_path, address))
            old = client.submit("math:gcd", 12, 18)
            assert old.result(WAIT_S) == 6
        shutil.rmtree(tmp_path / "pool")
        with pool(tmp_path, f"127.0.0.1:{free_port()}", 0) as client:  # the worker does not know this address
            assert (name := client.submit("math:gcd", 35, 49).name) == old.name
            client.close()
        with pool(tmp_path, address, 0) as client:
            assert client.follow([name])[0].result(WAIT_S) == 7


def test_a_task_that_is_unfinished_in_the_backup_runs_again_on_a_running_worker(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text("import plesio\ndef order():\n    plesio.connect().queue('invoices').put(1)\n")
    address = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        with pool(tmp_path, address, 0) as client:
            name = client.submit(f"{tmp_path}/job.py:order").name
            client.close()
        shutil.copytree(tmp_path / "pool", tmp_path / "backup", ignore=shutil.ignore_patterns("*.sock", "socket"))
        stack.enter_context(worker(tmp_path, address))
        with pool(tmp_path, address, 0) as client:
            client.follow([name])[0].result(WAIT_S)
        shutil.rmtree(tmp_path / "pool")
        (tmp_path / "backup").rename(tmp_path / "pool")
        with pool(tmp_path, address, 0) as client:
            client.follow([name])[0].result(WAIT_S)
            assert len(client.queue("invoices").peek(10)) == 1


def test_a_wait_with_a_timeout_ends_while_the_pool_is_down(tmp_path: Path) -> None:
    address, ended = f"127.0.0.1:{free_port()}", []

    def poll(client: Client) -> None:
        future = client.submit("math:gcd", 1, 2)
        while len(ended) < 3:  # this thread reads the socket nearly all the time, so it notices the pool's end
            with contextlib.suppress(TimeoutError):
                future.result(0.5)
            ended.extend([True] * is_down.is_set())
        assert client.queue("q").get(0.1) is None and not client.event("e").wait(0.1)
        ended.append(True)

    with pool(tmp_path, address, 0):
        client, is_down = plesio.connect(address, token_file=str(tmp_path / "token")), threading.Event()
        threading.Thread(target=poll, args=(client,), daemon=True).start()
        wait_for(lambda: client.ask("counts")["waiting"], "the task is stored", WAIT_S)
    is_down.set()
    wait_for(lambda: len(ended) == 4, "the waits have ended", WAIT_S)
    client.close()


def test_a_client_connects_again_while_many_threads_wait_with_short_timeouts(tmp_path: Path) -> None:
    address, stop = f"127.0.0.1:{free_port()}", threading.Event()

    def poll(future: plesio.Future) -> None:
        while not stop.is_set():
            with contextlib.suppress(TimeoutError):
                future.result(0.001)
                return

    with contextlib.ExitStack() as stack:
        with pool(tmp_path, address, 0):
            client = plesio.connect(address, token_file=str(tmp_path / "token"))
            stack.callback(client.close)
            stack.callback(stop.set)
            future = client.submit("math:gcd", 12, 18)
            client.flush(WAIT_S)
            for _ in range(20):
                threading.Thread(target=poll, args=(future,), daemon=True).start()
        with pool(tmp_path, address):
            assert future.result(WAIT_S) == 6


def test_an_ack_for_a_deleted_journal_leaves_a_new_message_with_the_same_name(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        with pool(tmp_path, address) as client:
            queue = stack.enter_context(plesio.connect(address, token_file=str(tmp_path / "token"))).queue("q")
            client.queue("q").put("old").result(WAIT_S)
            old = queue.get(WAIT_S)
        shutil.rmtree(tmp_path / "pool")
        with pool(tmp_path, address) as client:
            client.queue("q").put("new").result(WAIT_S)
            new = queue.get(WAIT_S)
            assert old is not None and new is not None
            old.id = new.id  # the ids are equal if the clients have connected in the same order
            old.ack(wait=True)
            new.nack()
            new.wait_settled(WAIT_S)
            assert queue.drain() == ["new"]
            stack.close()


def test_a_drain_that_outlasts_its_journal_returns_the_messages_of_both(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        with pool(tmp_path, address) as client:
            queue = stack.enter_context(plesio.connect(address, token_file=str(tmp_path / "token"))).queue("q")
            client.queue("q").put("old").result(WAIT_S)
            [old] = queue.get_many(1, WAIT_S)
        shutil.rmtree(tmp_path / "pool")
        with pool(tmp_path, address) as client:
            client.queue("q").put("new").result(WAIT_S)
            [new] = queue.get_many(1, WAIT_S)
            old.id = new.id  # the ids are equal if the clients have connected in the same order
            with mock.patch.object(queue, "get_many", side_effect=[[old], [new], []]):  # what a long wait would get
                assert queue.drain() == ["old", "new"]
            stack.close()
