"""Runs the HTTP server and the replicas of `plesio serve` until a signal ends them."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import signal
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import uvicorn

from plesio.web.listener import HttpListener
from plesio.web.main import configure
from plesio.web.serving.app import ServingApp
from plesio.web.serving.connection import FastHttpProtocol
from plesio.web.serving.status import keep_written
from plesio.wire.tls import Tls

SHUTDOWN_S = 30  # how long running requests may take to end after the first signal
FAREWELL_S = 1  # how long clients then have to read that their requests have failed


class ServerWithoutSignals(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


async def serve(
    app: ServingApp, listener: socket.socket, tls: Tls | None, for_replicas: bool, on_ready: Callable[[], None],
    folder: Path,
) -> None:  # fmt: skip
    """Serve until SIGINT or SIGTERM. `for_replicas`: whether the replicas use `tls`, too. Errors: see `ModelService.run`."""
    with contextlib.suppress(ValueError):  # each request needs a file descriptor
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    listener = HttpListener(listener.detach())
    options = {"http": FastHttpProtocol, "lifespan": "off"}
    http, stop = ServerWithoutSignals(configure(app, listener, tls.text if tls else "", **options)), asyncio.Event()

    def on_signal() -> None:
        if app.requests and not http.should_exit:
            app.service.say(f"waiting up to {SHUTDOWN_S} s for running requests ({app.requests}); Ctrl-C again aborts them")
        asyncio.get_running_loop().call_later(0 if http.should_exit else SHUTDOWN_S, end_requests)
        http.should_exit = True

    def end_requests() -> None:
        app.service.end_requests()
        asyncio.get_running_loop().call_later(FAREWELL_S, disconnect)

    def disconnect() -> None:
        for connection in list(http.server_state.connections):
            connection.transport.abort()

    async def announce() -> None:
        await app.service.was_ready.wait()
        on_ready()

    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, on_signal)
    replicas = asyncio.create_task(app.service.run(stop, tls if for_replicas else None))
    others = asyncio.create_task(http.serve([listener])), asyncio.create_task(announce())
    status = asyncio.create_task(keep_written(app, folder))
    await asyncio.wait((replicas, others[0]), return_when=asyncio.FIRST_COMPLETED)
    stop.set()
    http.force_exit = http.should_exit = True
    others[1].cancel()
    status.cancel()
    await others[0]
    await replicas
