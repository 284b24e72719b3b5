"""Builds the HTTP app of a pool: all routes, the error answers, and the Guard that checks each request first."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path

from fastapi import Depends, FastAPI

from plesio.pool.client import Client
from plesio.web import events, pool, problems, queues, runs, tasks
from plesio.web.gateway import Gateway
from plesio.web.guard import Guard

ABOUT = "A pool of plesio: tasks, queues, workers. Every path except /health needs `Authorization: Bearer TOKEN`."


def build(client: Client, token: str, folder: Path) -> Guard:
    """Return the app that serves this client's pool. It closes the client at shutdown. `folder`: the pool's folder."""

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        gateway = app.state.gateway = Gateway(client)
        yield
        gateway.close()

    app = FastAPI(
        title="plesio",
        version=version("plesio"),
        description=ABOUT,
        lifespan=lifespan,
        docs_url=None,
        redoc_url=None,
        redirect_slashes=False,
    )
    app.state.folder = folder
    problems.install(app)
    app.state.routes = []
    for router in (tasks.router, queues.router, runs.router, pool.router, events.router):
        app.include_router(router, dependencies=[Depends(problems.check_parameters)])
        app.state.routes += router.routes
    return Guard(app, token, lambda peer, reason: app.state.gateway.on_refused(peer, reason))
