"""A command keeps working while nobody reads its output, and keeps its work if its terminal closes."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import plesio
from chaos.waiting import wait_for
from plesio.pool.address import running_pool
from plesio.processes.terminal import QueuedOutput

WAIT_S = 150.0


def full_pipe() -> tuple[int, int]:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n" * 4096)
    os.set_blocking(writer, True)
    return reader, writer


def children_of(pid: int) -> list[int]:
    return [int(x) for x in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_a_pool_restarts_its_coordinator_while_its_output_is_full(tmp_path: Path) -> None:
    reader, writer = full_pipe()
    command = [sys.executable, "-m", "plesio", "up", "--dir", "pool", "--workers", "1", "--listen", "127.0.0.1:0"]
    process = subprocess.Popen(command, cwd=tmp_path, stderr=writer)
    os.close(writer)
    with open(reader) as output, ThreadPoolExecutor() as threads:
        try:
            wait_for(lambda: running_pool(tmp_path / "pool") and children_of(process.pid), "the pool runs", WAIT_S)
            with plesio.connect(folder=tmp_path / "pool") as client:
                assert client.submit("math:gcd", 12, 18).result(WAIT_S) == 6
                for pid in children_of(process.pid):
                    os.kill(pid, signal.SIGKILL)
                assert client.submit("math:gcd", 35, 49).result(WAIT_S) == 7
            process.send_signal(signal.SIGTERM)
            wait_for(lambda: running_pool(tmp_path / "pool") is None, "the pool has ended", WAIT_S)
            text = threads.submit(output.read).result(WAIT_S)
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()
            process.wait()
    assert text.index("listens on") < text.index("the coordinator ended") < text.index("the pool has ended")


def test_a_running_task_keeps_its_result_if_the_terminal_of_its_pool_closes(tmp_path: Path) -> None:
    def log_in() -> None:
        os.login_tty(terminal)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)

    window, terminal = os.openpty()
    command = [sys.executable, "-m", "plesio", "up", "--dir", "pool", "--workers", "1", "--listen", "127.0.0.1:0"]
    process = subprocess.Popen(command, cwd=tmp_path, preexec_fn=log_in)  # noqa: PLW1509
    os.close(terminal)
    try:
        wait_for(lambda: running_pool(tmp_path / "pool"), "the pool runs", WAIT_S)
        with plesio.connect(folder=tmp_path / "pool") as client:
            script = f"cd {tmp_path}; echo >> calls; until [ -e gate ]; do sleep .01; done"
            name = client.submit("subprocess:call", ["sh", "-c", script]).name
            wait_for((tmp_path / "calls").exists, "the task runs", WAIT_S)
            client.close(keep_results=True)
        os.close(window)
        (tmp_path / "gate").touch()
        assert process.wait(WAIT_S) == 0
    finally:
        (tmp_path / "gate").touch()
        process.kill()
        process.wait()
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        assert client.follow([name])[0].result(WAIT_S) == 0
    assert (tmp_path / "calls").read_text() == "\n"


def test_output_beyond_the_limit_is_dropped_and_counted() -> None:
    reader, writer = full_pipe()
    output, lines = QueuedOutput(writer, limit_bytes=100), [b"line %04d\n" % i for i in range(100)]
    for line in lines:
        output.write(line)
    with open(reader, "rb") as file, ThreadPoolExecutor() as threads:
        reading = threads.submit(file.read)
        written = output.wait(WAIT_S)
        os.close(writer)
        found = reading.result(WAIT_S).splitlines(keepends=True)
    kept = [line for line in found if line.startswith(b"line")]
    dropped_bytes = sum(int(line.split()[1]) for line in found if b"were dropped" in line)
    assert written and kept == sorted(kept) and kept[:10] == lines[:10]
    assert len(kept) <= 20 and 10 * len(kept) + dropped_bytes == 1000
