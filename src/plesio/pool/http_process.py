"""Start the process that serves a pool over HTTP.

It runs `plesio.web` in a new interpreter, so that the host never has to import a web framework.
"""

from __future__ import annotations

import os
import signal
import sys

import msgspec

MODULE = "plesio.web.main"


class WebSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of the HTTP process. `listener`: a socket's file descriptor. `token`: what HTTP clients must send."""

    folder: str
    listener: int
    token: str
    tls: str = ""


def become_web_server(settings: WebSettings) -> None:
    """Replace this process with the HTTP server, which reads its settings from stdin."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.setpgrp()  # so that Ctrl-C does not reach this process: the pool's host stops it later, after the slots
    reader, writer = os.pipe()
    os.write(writer, msgspec.json.encode(settings) + b"\n")  # does not block: the settings fit into the pipe
    os.close(writer)
    os.dup2(reader, 0)
    os.set_inheritable(settings.listener, True)
    os.execv(sys.executable, [sys.executable, "-P", "-m", MODULE])
