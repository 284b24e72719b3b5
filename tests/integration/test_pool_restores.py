"""A pool that is restored from a backup of its folder, while a client keeps running."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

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
def pool(folder: Path, address: str) -> Iterator[Client]:
    """Run `plesio up`, and yield a new client of it."""
    output = folder / "up.out"
    command = [sys.executable, "-m", "plesio", "up", "--dir", "pool", "--workers", "1", "--token-file", "token"]
    with output.open("w") as file:
        process = subprocess.Popen([*command, "--listen", address], cwd=folder, stderr=file)
    try:
        wait_for(lambda: "joined the pool" in output.read_text(), "the pool runs", WAIT_S)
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
