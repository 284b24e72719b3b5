"""The HTTP connections of `plesio serve`, of a pool and of the live page, with real sockets and an app that echoes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest
import uvicorn

from plesio.web.guard import Guard
from plesio.web.head_limits import LimitedProtocol
from plesio.web.serving.connection import FastHttpProtocol

WAIT_S = 60.0
HEAD = b"POST /echo HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer key\r\n"
LAST = HEAD + b"Connection: close\r\nContent-Length: 4\r\n\r\nlast"
HEALTH = b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n"
both = pytest.mark.parametrize("protocol", [FastHttpProtocol, LimitedProtocol])


async def echo(scope: Any, receive: Any, send: Any) -> None:
    body = b"<%s>" % (await receive())["body"]
    await (asyncio.Event().wait() if body == b"<wait>" else asyncio.sleep(0.001))
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})


@contextlib.asynccontextmanager
async def connected(protocol: Any) -> AsyncIterator[tuple[Any, socket.socket, Guard]]:
    """Yield the server's end of a connection, the client's socket, and the app."""
    app, (near, far) = Guard(echo, "key", lambda peer, reason: None), socket.socketpair()
    config = uvicorn.Config(app, ws="none", lifespan="off", log_config=None, proxy_headers=False)
    connection = protocol(config, uvicorn.Server(config).server_state, {})
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, far)
    near.setblocking(False)
    with near, contextlib.closing(transport):
        async with asyncio.timeout(WAIT_S):
            yield connection, near, app


async def read_all(client: socket.socket) -> bytes:
    answers = b""
    with contextlib.suppress(ConnectionError):
        while part := await asyncio.get_running_loop().sock_recv(client, 1 << 16):
            answers += part
    return answers


def answers_to(protocol: Any, *packets: bytes) -> bytes:
    """Return all that the server sends until it closes the connection. It receives each packet separately."""

    async def run() -> bytes:
        async with connected(protocol) as (connection, client, _):
            for packet in packets:
                if not connection.transport.is_closing():
                    connection.data_received(packet)
            return await read_all(client)

    return asyncio.run(run())


@both
@pytest.mark.parametrize("offer", [b"", b"Upgrade: h2c", b"upgrade:h2c", b"Upgrade: websocket"])
def test_a_body_arrives_unchanged_and_never_becomes_a_request(protocol: Any, offer: bytes) -> None:
    body, head = HEALTH + b"\r\nUpgrade: h2c\r\n", HEAD + (b"Connection: Upgrade\r\n%s\r\n" % offer if offer else b"")
    for framing, framed in (
        (b"Content-Length: %d" % len(body), body),
        (b"Transfer-Encoding: chunked", b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)),
    ):  # fmt: skip
        first = head + framing + b"\r\n\r\n"
        data = first + framed + first + framed + LAST
        for packets in ([data], [first, data[len(first) :]], [bytes([byte]) for byte in data]):
            assert re.findall(rb"<(.*?)>", answers_to(protocol, *packets), re.S) == [body, body, b"last"]


@both
@pytest.mark.parametrize("trailers", [b"Authorization: Bearer key\r\n", b"Authorization: Bearer key\r\nUpgrade: h2c\r\n"])
def test_a_trailer_is_no_header(protocol: Any, trailers: bytes) -> None:
    request = b"POST /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n" + trailers + b"\r\n"
    assert re.findall(rb"HTTP/1.1 (\d+)", answers_to(protocol, request + LAST)) == [b"401", b"200"]


@both
def test_a_request_with_two_lengths_ends_its_connection(protocol: Any) -> None:
    answers = answers_to(protocol, HEAD + b"Content-Length: 40\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + LAST)
    assert re.findall(rb"HTTP/1.1 (\d+)", answers) == [b"400"]


@both
@pytest.mark.parametrize("end", [b"", b"Connection: close\r\n\r\n"], ids=["unfinished", "finished"])
@pytest.mark.parametrize("headers", [b"a:\r\n" * 1000, b"a: " + b"x" * 70_000 + b"\r\n"], ids=["many", "long"])
def test_a_large_head_is_refused_with_the_limits(protocol: Any, headers: bytes, end: bytes) -> None:
    answers = answers_to(protocol, HEAD + headers + end)
    assert answers.startswith(b"HTTP/1.1 400") and b"100 headers, with 64 KiB" in answers


@both
def test_a_large_head_is_refused_after_a_complete_request(protocol: Any) -> None:
    async def run() -> None:
        async with connected(protocol) as (connection, client, _):
            connection.idle_s = connection.timeout_keep_alive = 10 * WAIT_S
            connection._timer.cancel()  # only the limit may end this connection
            connection.data_received(HEALTH + HEAD + b"a: " + b"x" * (80 << 10))
            assert b"401" not in await read_all(client)

    asyncio.run(run())


@both
@pytest.mark.parametrize("method", [b"POST", b"HEAD"])
@pytest.mark.parametrize("answered", [False, True])
def test_a_bad_chunk_of_a_stranger_gets_one_answer_and_logs_no_traceback(
    protocol: Any, method: bytes, answered: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("uvicorn.error"), "handlers", [caplog.handler])

    async def run() -> None:
        async with connected(protocol) as (connection, client, _):
            connection.data_received(method + b" / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            while answered and not connection.cycle.response_complete:
                await asyncio.sleep(0.001)
            connection.data_received(b"zz\r\n")
            answers = await read_all(client)
            assert answers.startswith(b"HTTP/1.1 401" if answered else b"HTTP/1.1 400") and answers.count(b"HTTP/1.1 ") == 1

    asyncio.run(run())
    assert "Traceback" not in caplog.text


@both
def test_a_head_within_the_limits_is_accepted(protocol: Any) -> None:
    assert answers_to(protocol, LAST.replace(HEAD, HEAD + b"a: %s\r\n" % (b"x" * 600) * 96)).endswith(b"<last>")


@both
def test_a_stranger_cannot_pile_up_requests_on_a_connection(protocol: Any) -> None:
    async def run() -> None:
        async with connected(protocol) as (_, client, _):
            reading = asyncio.create_task(read_all(client))
            with pytest.raises(ConnectionError):
                await asyncio.get_running_loop().sock_sendall(client, HEALTH * (1 << 19))
            await reading

    asyncio.run(run())


def test_large_pipelined_requests_end_the_connection_and_its_running_request() -> None:
    async def run() -> None:
        async with connected(FastHttpProtocol) as (connection, client, app):
            connection.data_received(HEAD + b"Content-Length: 4\r\n\r\nwait")
            while not app.requests:
                await asyncio.sleep(0.001)
            connection.data_received((HEAD + b"Content-Length: 40000\r\n\r\n" + b"x" * 40_000) * 2)
            assert await read_all(client) == b""
            while app.requests:
                await asyncio.sleep(0.001)

    asyncio.run(run())


@both
def test_bytes_after_a_last_request_with_an_offer_are_ignored(protocol: Any) -> None:
    request = HEAD + b"Connection: upgrade, close\r\nUpgrade: h2c\r\nContent-Length: 4\r\n\r\nlast"
    assert re.findall(rb"<(.*?)>", answers_to(protocol, request + LAST)) == [b"last"]
