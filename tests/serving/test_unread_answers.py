"""Answers that their clients do not read take bounded memory. The app and its connections are real; the model is not."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import socket
import tracemalloc
from collections.abc import Iterator
from typing import Any

import pytest
import uvicorn

from plesio.serving.messages import RequestOutput
from plesio.web.serving import app as routes
from plesio.web.serving.connection import FastHttpProtocol
from tests.serving.test_connections import HEAD, WAIT_S, read_all

LARGE = 2 << 20  # far more than the buffers of a socket hold


class Letters:
    """Takes the place of the replicas. Its result is a text with as many letters as the record says."""

    @contextlib.contextmanager
    def request(self, kind: str, body: bytes, **options: Any) -> Iterator[asyncio.Queue[RequestOutput]]:
        outputs: asyncio.Queue[RequestOutput] = asyncio.Queue()
        outputs.put_nowait(RequestOutput(0, "v", b'"%s"' % (b"x" * int(body)), end="stop"))
        yield outputs


async def ask(app: Any, letters: int) -> tuple[int, socket.socket]:
    """Return the status, and the connection with the unread rest of the answer."""
    loop, (near, far) = asyncio.get_running_loop(), socket.socketpair()
    config = uvicorn.Config(app, ws="none", lifespan="off", log_config=None, proxy_headers=False)
    await loop.connect_accepted_socket(lambda: FastHttpProtocol(config, uvicorn.Server(config).server_state, {}), far)
    near.sendall(HEAD.replace(b"echo", b"predict") + b"Connection: close\r\nContent-Length: 9\r\n\r\n%9d" % letters)
    near.setblocking(False)
    return int((await loop.sock_recv(near, 12))[9:]), near


async def read_result(client: socket.socket) -> Any:
    with client:
        return json.loads((await read_all(client)).partition(b"\r\n\r\n")[2]).get("result")


@pytest.mark.parametrize(("max_queue", "small_status"), [(2, 429), (100, 200)], ids=["requests", "bytes"])
def test_unread_answers_count_toward_the_limits(max_queue: int, small_status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_UNREAD_BYTES", 2 * LARGE)
    service: Any = Letters()
    app = routes.ServingApp(service, "m", "key", "", max_queue)

    async def run() -> None:
        statuses, (read, left, *others) = zip(*[await ask(app, size) for size in (LARGE, LARGE, LARGE, 1)], strict=True)
        assert statuses == (200, 200, 429, small_status)
        left.close()
        assert [await read_result(x) for x in (read, *others)] == ["x" * LARGE, None, "x" if small_status == 200 else None]
        while app.requests:
            await asyncio.sleep(0.001)
        again = [await ask(app, LARGE) for _ in range(2)]
        assert [await read_result(client) for _, client in again] == ["x" * LARGE] * 2

    asyncio.run(asyncio.wait_for(run(), WAIT_S))


def test_a_refused_answer_is_freed_without_the_garbage_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_UNREAD_BYTES", 0)
    service: Any = Letters()
    app = routes.ServingApp(service, "m", "key", "", 100)

    async def kept_bytes(count: int) -> int:
        for _ in range(count):
            status, client = await ask(app, LARGE)
            assert (status, await read_result(client)) == (429, None)
        return tracemalloc.get_traced_memory()[0]

    asyncio.run(asyncio.wait_for(kept_bytes(1), WAIT_S))  # imports the modules that a request needs
    with contextlib.ExitStack() as stack:
        stack.callback(gc.enable)
        stack.callback(tracemalloc.stop)
        gc.disable()
        tracemalloc.start()
        assert asyncio.run(asyncio.wait_for(kept_bytes(8), WAIT_S)) < 4 * LARGE
