"""A worker behind a link with a long round trip."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from unittest.mock import patch

import plesio
from chaos.waiting import wait_for
from plesio.pool.worker.node import NodeSettings, WorkerNode


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            await asyncio.sleep(0.65)
            writer.write(data)


async def join_through_relay(socket: str, token: str, logs: Path) -> None:
    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_pool, to_pool = await asyncio.open_unix_connection(socket)
        await asyncio.gather(forward(reader, to_pool), forward(from_pool, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        node = WorkerNode(NodeSettings(host="127.0.0.1", port=port, token=token, name="n", slots=0, folder=str(logs)), None)
        await asyncio.to_thread(wait_for, lambda: node._connect() or node.channel, "the node has joined", 60)
        node.channel.close()


def test_a_node_joins_if_a_round_trip_takes_more_than_a_second(tmp_path: Path) -> None:
    with plesio.connect(folder=tmp_path, workers=1) as client:
        address = client._connection.address
        asyncio.run(join_through_relay(address.host, address.token, tmp_path))


def test_a_node_that_restarts_the_coordinator_never_waits_long_for_it(tmp_path: Path) -> None:
    settings = NodeSettings(host="127.0.0.1", port=1, token="t", name="n", slots=0, folder=str(tmp_path))
    node = WorkerNode(settings, None, other_ended=lambda pid, code: False)
    with patch("plesio.pool.worker.node.connect", side_effect=TimeoutError) as connect:
        for _ in range(6):
            node._connect()
    assert {call.args[-1] for call in connect.call_args_list} == {1.0}
