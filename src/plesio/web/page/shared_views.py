"""Writes each view once for all browsers that show it, and only while a browser asks for it."""

from __future__ import annotations

import asyncio
import gzip
import json
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from plesio.web.page.views import PageViews, ViewAddress
from plesio.web.problems import busy

REFRESH_S, SEARCH_S, SLOWEST_S = 1.0, 3.0, 15.0  # a search costs the pool's coordinator time, so it is repeated less often
CPU_SHARE = 0.01  # a view that would take more than this share of a core is written less often
MAX_VIEWS = 64
MAX_QUEUED = 16  # how many views a ViewQueue may have


@dataclass
class WrittenView:
    """A view as compressed JSON, and the time until which browsers get this copy."""

    body: asyncio.Future[tuple[bytes, float]]  # (the JSON, the CPU seconds that it took)
    until_s: float = float("inf")


@dataclass
class ViewQueue:
    """The unwritten views that one role has asked one thread for. Only the view that holds `turn` is given to the thread."""

    views: set[asyncio.Future[tuple[bytes, float]]] = field(default_factory=set)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class SharedViews:
    """Owned by the event loop. A pool that does not answer delays only the views of pools.

    An action passes all queued views. Each role has its own queues, so read-only visitors cannot fill those of operators.
    """

    def __init__(self, views: PageViews, now_s: Callable[[], float] = time.monotonic) -> None:
        self.views = views
        self._now_s = now_s
        self._written: dict[str, WrittenView] = {}
        self._queues: defaultdict[tuple[bool, str], ViewQueue] = defaultdict(ViewQueue)
        self._threads = {of_pool: ThreadPoolExecutor(1, "plesio-page") for of_pool in (False, True)}

    async def get(self, query: str, role: str) -> bytes:
        """Return the view with this address, as JSON that gzip has compressed. Raises Refusal if too many views wait."""
        at = ViewAddress(query)
        key = repr(sorted(at.values.items()))
        view = self._written.get(key)
        if view is None or self._now_s() >= view.until_s:
            view = self._start(at, self._queues[at.of_pool, role], is_first=view is None)
            self._written.pop(key, None)
            self._written[key] = view
            if len(self._written) > MAX_VIEWS:
                del self._written[next(iter(self._written))]
        return (await asyncio.shield(view.body))[0]

    def _start(self, at: ViewAddress, queue: ViewQueue, is_first: bool) -> WrittenView:
        if len(queue.views) >= MAX_QUEUED:
            raise busy(f"the live page is busy with {MAX_QUEUED} other views; try again in a moment")

        async def write() -> tuple[bytes, float]:
            async with queue.turn:
                return await self.call(at.of_pool, self._write, at)

        view = WrittenView(asyncio.ensure_future(write()))
        queue.views.add(view.body)

        def on_written(_: object) -> None:
            queue.views.discard(view.body)
            failed = view.body.cancelled() or view.body.exception() is not None
            cpu_s = 0.0 if failed or is_first else view.body.result()[1]  # the first one reads the files from their start
            least_s = SEARCH_S if at["text"] or at["state"] else REFRESH_S
            view.until_s = self._now_s() + min(SLOWEST_S, max(least_s, cpu_s / CPU_SHARE))

        view.body.add_done_callback(on_written)
        return view

    def _write(self, at: ViewAddress) -> tuple[bytes, float]:
        began_s = time.thread_time()
        body = gzip.compress(json.dumps(self.views.write(at)).encode(), 1)
        return body, time.thread_time() - began_s

    def call[T](self, of_pool: bool, function: Callable[..., T], *args: object) -> asyncio.Future[T]:
        """Call a function in the thread that owns the pools, or in the one that owns the runs."""
        return asyncio.get_running_loop().run_in_executor(self._threads[of_pool], function, *args)

    def forget(self) -> None:
        """Make the next requests get new views."""
        self._written.clear()

    async def close_idle_pools(self) -> None:
        for pool in list(self.views.pools.values()):
            await self.call(True, pool.close_if_idle)
