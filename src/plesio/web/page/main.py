"""The process of the live page. `plesio web` is this process; `--web` starts it beside a run or a pool."""

from __future__ import annotations

import asyncio
import os
import sys
import threading

import msgspec
import uvicorn

from plesio.processes.child import die_with_parent
from plesio.web.head_limits import LimitedProtocol
from plesio.web.listener import HttpListener
from plesio.web.main import MAX_CONNECTIONS, configure
from plesio.web.page.app import PageApp
from plesio.web.page.settings import PageSettings
from plesio.web.page.shared_views import SharedViews
from plesio.web.page.views import PageViews

TIDY_S = 5.0


def server_of(app: PageApp) -> tuple[uvicorn.Server, HttpListener]:
    listener = HttpListener(app.settings.listener)
    options = {"lifespan": "off", "limit_concurrency": MAX_CONNECTIONS, "timeout_graceful_shutdown": 1}
    return uvicorn.Server(configure(app, listener, app.settings.tls, http=LimitedProtocol, **options)), listener


async def serve(settings: PageSettings, beside_command: bool = False) -> None:
    """Serve the page until a signal.

    With `beside_command`, the end of stdin also stops the page. Open browsers first get their last view. The rest of
    stdin is the command's error, if it has failed.
    """
    app = PageApp(settings, SharedViews(PageViews(settings)))
    (server, listener), loop = server_of(app), asyncio.get_running_loop()

    async def end(error: str) -> None:
        await app.end(error)
        server.should_exit = True

    def wait_for_command() -> None:
        asyncio.run_coroutine_threadsafe(end(sys.stdin.buffer.read().decode(errors="replace")), loop)

    async def tidy() -> None:
        while True:
            await asyncio.sleep(TIDY_S)
            await app.views.close_idle_pools()

    if beside_command:
        threading.Thread(target=wait_for_command, daemon=True).start()
    tidying = asyncio.create_task(tidy())
    try:
        await server.serve([listener])
    finally:
        tidying.cancel()


def main() -> None:
    """Serve the live page until the process argv[1] ends. The settings come on stdin, to keep the page's key secret."""
    die_with_parent(int(sys.argv[1]))
    asyncio.run(serve(msgspec.json.decode(sys.stdin.buffer.readline(), type=PageSettings), beside_command=True))
    os._exit(0)  # a thread may still wait for a pool that has ended


if __name__ == "__main__":
    main()
