"""A server without a free file descriptor says so once, and recovers."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from plesio.clock import SystemClock
from plesio.pool.coordinator import PoolCoordinator
from plesio.web.listener import HttpListener
from plesio.wire import server as serving


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.005)


@pytest.mark.parametrize("kind", ["tcp", "unix", "http"])
def test_a_lack_of_file_descriptors_is_reported_once_and_passes(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    failures, accepted, said, real_accept = list[int](), list[int](), list[str](), socket.socket.accept
    pool = PoolCoordinator(tmp_path, "token", SystemClock(), None, "normal", False)
    pool.say = said.append
    monkeypatch.setattr(pool, "_receive", lambda _: None)
    monkeypatch.setattr(asyncio.constants, "ACCEPT_RETRY_DELAY", 0.01)
    monkeypatch.setattr("plesio.wire.listening_socket.SAY_AGAIN_S", 1e6)

    def accept(listener: socket.socket) -> Any:
        if len(failures) < 3:
            failures.append(1)
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        accepted.append(1)
        return real_accept(listener)

    async def main() -> None:
        loop, listener = asyncio.get_running_loop(), socket.create_server(("127.0.0.1", 0))
        family, address = listener.family, listener.getsockname()
        monkeypatch.setattr(socket.socket, "accept", accept)
        if kind == "http":
            server: Any = await loop.create_server(asyncio.Protocol, sock=HttpListener(listener.detach()))
        else:
            server = await serving.serve(
                listener, token="token", on_channel=print, on_message=print, on_close=print, on_refused=pool._on_refused
            )
        if kind == "unix":
            monkeypatch.chdir(tmp_path)  # the path of a socket must be short
            family, address = socket.AF_UNIX, "socket"
            await server.listen_also(socket.create_server(address, family=family))
        with socket.socket(family) as client:
            client.connect(address)
            await until(lambda: accepted)
        await (server.close() or asyncio.sleep(0))
        await pool.journal.store.close()
        assert listener.fileno() == -1

    asyncio.run(main())
    assert not [record for record in caplog.records if "accept()" in record.getMessage()]
    (line,) = capsys.readouterr().err.splitlines()
    assert "cannot accept connections" in line and "Too many open files" in line and "ulimit -n" in line
    assert len(said) == (kind != "http")
