"""The routes of the pool itself: its workers, the number of its tasks, and its health."""

from __future__ import annotations

from fastapi import APIRouter, Request

from plesio.web.gateway import gateway_of
from plesio.web.models import Counts, Health, Worker, Workers
from plesio.web.problems import documented

router = APIRouter(tags=["pool"])


@router.get("/v1/workers", response_model=Workers, responses=documented())
async def workers(request: Request) -> Workers:
    """List the slots on all machines."""
    return Workers(workers=[Worker(**row) for row in await gateway_of(request).ask("workers")])


@router.get("/v1/counts", response_model=Counts, responses=documented())
async def counts(request: Request) -> Counts:
    """Count the tasks and messages that wait, run, or have ended."""
    return Counts(**await gateway_of(request).ask("counts"))


@router.get("/health", response_model=Health, responses={503: documented()[503]})
async def health(request: Request) -> Health:
    """Check that the pool answers. It does not while it waits for its database. The request needs no token."""
    await gateway_of(request).probe()
    return Health(status="ok")
