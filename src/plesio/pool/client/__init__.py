"""The client of a pool: `plesio.connect()` and `@plesio.task`. It submits tasks and exchanges messages."""

from __future__ import annotations

from plesio.pool.client.client import Client
from plesio.pool.client.embedded import attach, connect
from plesio.pool.client.functions import task
from plesio.pool.client.future import Future
from plesio.pool.worker.context import progress

__all__ = ["Client", "Future", "attach", "connect", "progress", "task"]
