"""Peers with a list of addresses find the leader, and leave it for its successor."""

from __future__ import annotations

import asyncio
import socket

import pytest

from plesio.errors import TokenRefused, UserError, WireError
from plesio.wire import addresses, blocking, channel
from plesio.wire.reconnect import connect_and_serve, keep_connected
from plesio.wire.server import Server, serve

TOKEN = "a token of the test"


def ignore(*_: object) -> None:
    pass


async def lead(listener: socket.socket, epoch: int, token: str = TOKEN) -> Server:
    return await serve(listener, token=token, on_channel=ignore, on_message=ignore, on_close=ignore, epoch=epoch)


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


@pytest.mark.parametrize("blocks", [False, True])
def test_a_stranger_at_one_address_ends_only_the_first_connection(blocks: bool) -> None:
    async def scenario() -> None:
        first, second = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
        host, port = f"127.0.0.1:{first.getsockname()[1]},127.0.0.1", second.getsockname()[1]
        addresses.stop_listening(second)
        servers, seen = [await lead(first.dup(), 1)], list[object]()

        def use(link: blocking.BlockingChannel | channel.Channel) -> None:
            seen.append(link.epoch)
            if link.epoch == 2:
                link.close()
                raise LookupError("the successor")
            if isinstance(link, blocking.BlockingChannel):
                link.ready(60)  # until the leader closes the connection
                link.close()
                raise WireError("lost")

        def failed(error: Exception) -> None:
            seen.append(type(error))
            assert len(seen) < 1000

        async def peer(token: str) -> None:
            if blocks:
                await asyncio.to_thread(connect_and_serve, lambda: blocking.connect(host, port, token, "slot"), use, failed)
            else:
                await keep_connected(host, port, token, "slot", use, ignore, on_failed=failed)

        async def until(event: object) -> None:
            while event not in seen and not task.done():
                await asyncio.sleep(0.01)

        with pytest.raises(TokenRefused):
            await peer("wrong")
        task = asyncio.create_task(peer(TOKEN))
        await until(1)
        await servers.pop().close()
        servers.append(await lead(first, 1, "the token of a stranger"))
        await until(TokenRefused)
        servers.append(await lead(second, 2))
        with pytest.raises(LookupError, match="the successor"):
            await task
        for server in servers:
            await server.close()

    asyncio.run(asyncio.wait_for(scenario(), 120))
