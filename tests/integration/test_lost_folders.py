"""A pool whose folder is deleted while it runs must not go on with an empty journal."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import plesio
from chaos.postgres import Postgres
from chaos.waiting import free_port, wait_for
from plesio.errors import TaskFailed, UserError
from plesio.journal.urls import JournalWatch, store_of
from plesio.pool.address import RunningPool, announce, running_pool, start_ticks, withdraw
from plesio.training.launch.process_group import ProcessGroup

WAIT_S = 150.0


@contextlib.contextmanager
def host(folder: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "plesio", "up", "--dir", "pool", "--workers", "0", "--listen", "127.0.0.1:0", *words]
    with (folder / "out").open("w") as file:
        process = subprocess.Popen(command, cwd=folder, stderr=file)
    try:
        wait_for(lambda: "joined the pool" in (folder / "out").read_text(), "the pool runs", WAIT_S)
        yield process
    finally:
        process.kill()
        process.wait()


def lose_folder(folder: Path, kills: bool, *words: str) -> str:
    """Take a running host's folder away, and return its last line. `kills`: the host also finds its children dead."""
    with host(folder, *words) as process:
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        for pid in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split() if kills else ():
            os.kill(int(pid), signal.SIGKILL)
        (folder / "pool").rename(folder / "elsewhere")
        process.send_signal(signal.SIGCONT)
        assert process.wait(WAIT_S) == 2
    assert not (folder / "pool" / "journal.db").exists()
    return (folder / "out").read_text().splitlines()[-1]


@pytest.mark.parametrize("kills", [False, True])
def test_a_pool_that_loses_its_folder_ends(tmp_path: Path, kills: bool) -> None:
    (tmp_path / "pool").mkdir(0o700)
    store = store_of(tmp_path / "pool")
    asyncio.run(store.open())
    asyncio.run(store.close())
    assert "was deleted or moved while the pool used it; restore" in lose_folder(tmp_path, kills)


@pytest.mark.engines
def test_a_host_that_loses_its_folder_does_not_become_a_second_pool(postgres: Postgres, tmp_path: Path) -> None:
    assert "start this host again with --store" in lose_folder(tmp_path, True, "--store", f"{postgres.url}?journal=lost")


@pytest.mark.parametrize("name", ["store", "journal.db"])
def test_a_run_restarts_no_process_after_it_has_lost_its_journal(tmp_path: Path, name: str) -> None:
    async def restart() -> None:
        group = ProcessGroup(tmp_path, ["coordinator"], "token", print)
        (tmp_path / name).write_text("content")
        assert not group.journal_watch.is_lost()
        (tmp_path / name).unlink()
        await group._start_again(group.children["coordinator"], 0.0)

    with pytest.raises(UserError, match="the journal in .* was deleted or moved"):
        asyncio.run(restart())


def test_a_new_journal_does_not_replace_a_lost_one(tmp_path: Path) -> None:
    watch, path = JournalWatch(tmp_path), tmp_path / "journal.db"
    assert not watch.is_lost()
    path.write_text("old")
    assert not watch.is_lost()
    path.unlink()
    assert watch.is_lost()
    path.write_text("new")
    assert watch.is_lost()


def test_an_ending_host_leaves_the_address_of_another_pool(tmp_path: Path) -> None:
    pid = 1
    other = RunningPool(host="127.0.0.1", port=1, pid=pid, started=start_ticks(pid), embedded=True, token_file="token")
    announce(tmp_path, other)
    withdraw(tmp_path)
    assert running_pool(tmp_path) == other


def test_no_pool_runs_in_a_copy_of_a_running_pools_folder(tmp_path: Path) -> None:
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        assert client.submit("math:gcd", 4, 6).result(150) == 2
        (tmp_path / "copy").mkdir(mode=0o700)
        shutil.copy(tmp_path / "pool" / "address.json", tmp_path / "copy")
        (tmp_path / "link").symlink_to("pool")
        assert [running_pool(tmp_path / name) is not None for name in ("pool", "link", "copy")] == [True, True, False]


@pytest.mark.slow
def test_a_future_of_a_lost_journal_does_not_stand_for_another_task(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    words = "--listen", address, "--token-file", "token", "--workers", "1"
    with host(tmp_path, *words) as process:
        client = plesio.connect(address, token_file=tmp_path / "token")
        assert (old := client.submit("operator:add", 999, 1)).result(WAIT_S) == 1000
        assert next(results := client.map("operator:neg", range(5))) == 0
        with plesio.connect(address, token_file=tmp_path / "token") as other:
            assert (closed := other.submit("operator:add", 499, 1)).result(WAIT_S) == 500
        process.terminate()
        process.wait(WAIT_S)
    with host(tmp_path, *words) as process:
        client.ask("counts", timeout=WAIT_S)
        assert client.submit("operator:add", old, closed).result(WAIT_S) == 1500
        process.terminate()
        process.wait(WAIT_S)
    shutil.rmtree(tmp_path / "pool")
    with host(tmp_path, *words), client:
        client.ask("counts", timeout=WAIT_S)
        with mock.patch.object(client._connection, "command") as command:
            del results  # this must not cancel the new journal's tasks with the same names
            client.flush(WAIT_S)
        assert not command.called
        for future in (old, closed):
            with pytest.raises(TaskFailed, match="with its journal"):
                client.submit("operator:add", future, 1)
        assert client.submit("operator:add", client.put(old.result()), 1).result(WAIT_S) == 1001
