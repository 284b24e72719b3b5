"""A peer that has to connect again uses small packets in both directions, in case its link drops large ones."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import pytest

from plesio.errors import WireError
from plesio.wire import blocking, channel, dialing


def with_loop(port: int) -> None:
    asyncio.run(channel.connect("127.0.0.1", port, "token", "node", "control", print, print))


def without_loop(port: int) -> None:
    blocking.connect("127.0.0.1", port, "token", "node", answer_s=0.1)


@pytest.mark.parametrize("connect", [with_loop, without_loop])
def test_the_server_sends_small_packets_only_to_a_repeated_connection(connect: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(channel, "AUTH_DEADLINE_S", 0.1)
    monkeypatch.setattr(dialing, "is_loopback", lambda _: False)
    monkeypatch.setattr(dialing, "_first_s", {})
    monkeypatch.setattr(dialing, "_small", {})
    small = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        port = listener.getsockname()[1]
        for repeated_s in (3600.0, 3600.0, 0.0):
            monkeypatch.setattr(dialing, "REPEATED_S", repeated_s)
            with pytest.raises(WireError, match="did not answer"):
                connect(port)
            with listener.accept()[0] as link:
                small.append(link.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= dialing.SMALL_BYTES)
    assert small == [False, False, True]
    with pytest.raises(ConnectionRefusedError):
        connect(port)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_repeated_connection_needs_no_thread(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect() -> None:
        await asyncio.get_running_loop().shutdown_default_executor()  # as at Python's exit
        (await dialing.destination(host, listener.getsockname()[1]))["sock"].close()

    monkeypatch.setattr(dialing, "is_repeated", lambda *_: True)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(connect())


def test_connections_that_keep_breaking_use_the_smallest_packets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "is_repeated", lambda *_: True)
    monkeypatch.setattr(dialing, "_small", {})
    tiny = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for now_s in (0, 1, 20, 21, 40, 41, 60, 600):
            monkeypatch.setattr(dialing, "time", SimpleNamespace(monotonic=lambda now_s=now_s: now_s))
            with dialing.dial(*listener.getsockname(), 60) as link:
                tiny += [now_s] * (link.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= dialing.TINY_BYTES)
    assert tiny == [40, 41, 60]
