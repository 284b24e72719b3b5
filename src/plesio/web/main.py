"""The process that serves a pool over HTTP. The pool's host starts it for `plesio up --http`, and restarts it if it ends."""

from __future__ import annotations

import contextlib
import signal
import socket
import ssl
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import uvicorn

from plesio.errors import PlesioError, WireError
from plesio.pool.client.client import Client
from plesio.pool.client.embedded import attach
from plesio.pool.http_process import WebSettings
from plesio.pool.worker import modules
from plesio.processes.launcher import STOP_SIGNAL
from plesio.web.app import build
from plesio.web.guard import Guard
from plesio.web.head_limits import LimitedProtocol
from plesio.web.idle_connections import IDLE_S
from plesio.web.listener import HttpListener
from plesio.wire.tls import load

SHUTDOWN_S = 2  # how long running requests may take to end when the process stops
MAX_CONNECTIONS = 1024
UNSENT_MS = 30_000  # a connection is closed if the client accepts no data for this many milliseconds


def configure(app: Guard, listener: HttpListener, tls: str, **options: Any) -> uvicorn.Config:
    """Return uvicorn's settings for this app. `tls`: CERT,KEY[,CA] or ''. `options`: further settings."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        # This option also applies to each connection that the listener accepts.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNSENT_MS)
    cert, key = (tls.split(",") + [""])[:2] if tls else (None, None)
    app.on_accepted = listener.trust
    config = uvicorn.Config(
        app, loop="asyncio", ws="none", access_log=False, log_level="error", server_header=False, proxy_headers=False,
        timeout_keep_alive=IDLE_S, ssl_certfile=cert, ssl_keyfile=key, **options,
    )  # fmt: skip
    config.load()
    if config.ssl is not None:
        config.ssl.minimum_version = ssl.TLSVersion.TLSv1_3
        files = load(f"{cert},{key}", serves=True)  # without the CA, because HTTP clients have no certificates
        # OpenSSL calls this in each handshake, so a new connection gets the renewed certificate.
        config.ssl.sni_callback = lambda connection, *_: setattr(connection, "context", files.current().server)
        sys.unraisablehook = _ignore_invalid_server_name
    return config


def _ignore_invalid_server_name(error: Any, report: Callable[[Any], object] = sys.unraisablehook) -> None:
    """Python refuses a client that sends a server name outside of ASCII, but it would also print a traceback."""
    if not (error.exc_type is UnicodeDecodeError and "servername" in str(error.err_msg)):
        report(error)


def _wait_for_pool(folder: str) -> Client:
    """Return a client as soon as a coordinator answers. Meanwhile, the host tells the user what the pool waits for."""
    while True:
        with contextlib.suppress(WireError):  # raised after several seconds of retries
            return attach(folder, patient=False)


class _ServerWithoutSigterm(uvicorn.Server):
    """A server that ignores SIGTERM, so that it answers while the host waits for its tasks; see STOP_SIGNAL."""

    def handle_exit(self, sig: int, frame: object) -> None:
        self.should_exit |= sig != signal.SIGTERM


def serve(settings: WebSettings) -> None:
    """Serve the pool over HTTP until STOP_SIGNAL. Raises UserError if no pool runs in the folder."""
    listener = HttpListener(settings.listener)
    app = build(_wait_for_pool(settings.folder), settings.token, Path(settings.folder))
    modules.become_gateway()
    limits = {"limit_concurrency": MAX_CONNECTIONS, "timeout_graceful_shutdown": SHUTDOWN_S}
    server = _ServerWithoutSigterm(configure(app, listener, settings.tls, http=LimitedProtocol, **limits))
    signal.signal(STOP_SIGNAL, server.handle_exit)
    server.run(sockets=[listener])


def main() -> None:
    """Read the settings from stdin, as one line of JSON, and serve. Arguments would show the token to other users."""
    try:
        serve(msgspec.json.decode(sys.stdin.buffer.readline(), type=WebSettings))
    except PlesioError as error:
        print(f"http: {error}", file=sys.stderr, flush=True)
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
