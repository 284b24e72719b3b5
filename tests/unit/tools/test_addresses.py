"""Peers with a list of addresses find the leader, and leave it for its successor."""

from __future__ import annotations

import asyncio
import socket

import pytest

from plesio.errors import TokenRefused, UserError, WireError
from plesio.wire import addresses, blocking, channel
from plesio.wire.server import Server, serve

TOKEN = "a token of the test"


def ignore(*_: object) -> None:
    pass


async def lead(listener: socket.socket, epoch: int) -> Server:
    return await serve(listener, token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore, epoch=epoch)


def test_a_list_is_split_into_addresses() -> None:
    assert addresses.split("::1]:1, b:2,[::2", 3) == [("::1", 1), ("b", 2), ("::2", 3)]
    with pytest.raises(UserError, match="write HOST:PORT,HOST:PORT"):
        addresses.split("a,b", 7710)


def test_peers_leave_a_leader_with_an_open_connection_only_for_a_higher_epoch() -> None:
    async def scenario() -> None:
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
        host, _, port = ",".join(f"127.0.0.1:{s.getsockname()[1]}" for s in listeners).rpartition(":")
        for listener in listeners:
            addresses.stop_listening(listener)
        with pytest.raises(WireError, match="none leads"):
            blocking.connect(host, int(port), TOKEN, "client")
        servers = [await lead(listeners[1], 2)]
        with pytest.raises(TokenRefused):
            await channel.connect(host, int(port), "wrong", "client", "control", ignore, ignore)
        first = await channel.connect(host, int(port), TOKEN, "client", "control", ignore, ignore)
        second = await asyncio.to_thread(blocking.connect, host, int(port), TOKEN, "client")
        servers.append(await lead(listeners[0], 1))
        probes: asyncio.Queue[object] = asyncio.Queue()
        servers[-1].on_channel = probes.put_nowait
        for _ in range(4):
            await probes.get()
        first.send(b"still open")
        second.send(b"still open")
        servers.append(await lead(listeners[2], 3))
        await first.wait_closed()
        assert await asyncio.to_thread(second.ready, 60)
        with pytest.raises(WireError):
            second.receive()
        second.close()
        for server in servers:
            await server.close()

    asyncio.run(asyncio.wait_for(scenario(), 120))
