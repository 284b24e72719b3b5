"""Passes HTTP requests on to the pool. It limits how long requests wait, and keeps results that clients may fetch again.

If the HTTP process dies, the pool still has the results, and requeues the messages that HTTP clients had taken.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from fastapi import Request

from plesio.core.refusals import Refusals
from plesio.errors import AccessRefused, NotStored, PlesioError, QueueFull, TaskFailed, UserError
from plesio.pool.client import Client, Future
from plesio.pool.client.future import in_loop
from plesio.pool.core.options import MESSAGE, id_of
from plesio.pool.exceptions import reported
from plesio.web.problems import Refusal, unavailable
from plesio.web.unacknowledged import UnacknowledgedMessages

ANSWER_S = 10.0  # how long the pool may take to answer, for example because it restarts
THREADS = 16
KEPT, KEPT_LARGE = 1000, 32  # how many small results and how many large results of ended tasks are kept
KEPT_BYTES = 64 << 20  # the maximum size of all kept results together
UNCONFIRMED_BYTES = 64 << 20  # the maximum size of all requests whose task or message the pool has not stored yet
REPORT_S = 5.0  # seconds between two checks whether repeated refusals must be logged
ENDED = frozenset({"done", "dead", "cancelled"})  # the states of tasks that have ended


def gateway_of(request: Request) -> Gateway:
    """Return the gateway of the app that handles this request."""
    gateway: Gateway = request.app.state.gateway
    return gateway


@dataclass(frozen=True, slots=True)
class WatchedTask:
    """A task, and an event that is set when the task ends. Requests can wait for this event."""

    future: Future
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Gateway:
    """Owns the pool client that all HTTP requests share. Owned by the event loop; blocking calls run in threads."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.watched: dict[int, WatchedTask] = {}
        self.listeners = 0  # how many clients listen to events
        self._loop = asyncio.get_running_loop()
        self._threads = futures.ThreadPoolExecutor(THREADS, "plesio-http")
        self.unacknowledged = UnacknowledgedMessages(lambda work: self._loop.run_in_executor(self._threads, work))
        self._small: OrderedDict[int, None] = OrderedDict()  # ids of ended tasks with small results, the oldest first
        self._large: OrderedDict[int, None] = OrderedDict()  # ids of ended tasks with large results, the oldest first
        self._kept_bytes = 0
        self._unconfirmed_bytes = 0
        self._refusals = Refusals()
        self._probe: asyncio.Task[bool] | None = None
        self._reporting = self._loop.call_later(REPORT_S, self._report_repeated)

    def close(self) -> None:
        """Close the client. Submitted tasks still run."""
        self._reporting.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)
        self.client.close(keep_results=True)

    # -- queries and commands

    async def call[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a blocking function in a thread. Raises a Refusal, with status 503 if that takes too long."""
        return await self._result(self._loop.run_in_executor(self._threads, function, *args))

    async def _result[T](self, work: asyncio.Future[T]) -> T:
        try:
            return await asyncio.wait_for(work, ANSWER_S + 1.0)
        except TimeoutError:
            raise unavailable() from None
        except PlesioError as error:
            raise refusal_of(error) from error

    async def ask(self, what: str, argument: str = "") -> Any:
        """Return the pool's answer to a query. See Client.ask."""
        return await self.call(self.client.ask, what, argument, ANSWER_S)

    async def probe(self) -> None:
        """Raise a Refusal with status 503 unless the pool answers. Callers share one query, because they need no token."""
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._answers())
        if not await asyncio.shield(self._probe):
            raise unavailable("the pool does not answer; it may be restarting, or waiting for its database")

    async def _answers(self) -> bool:
        with suppress(Refusal):
            await self.ask("waiting")
            return True
        return False

    async def task(self, name: str) -> dict[str, Any]:
        """Return the pool's record of a task. Raises a Refusal with status 404 if the pool has none."""
        try:
            row: dict[str, Any] = await self.ask("task", name)
        except Refusal as refusal:
            if refusal.status == 422:
                raise Refusal(404, "unknown", f"no task {name} exists, or the pool no longer keeps it") from refusal
            raise
        return row

    # -- tasks and messages

    async def submit(self, size_bytes: int, submit: Callable[[Callable[[], None]], Future]) -> Future:
        """Call `submit`, and return its Future when the pool has stored the task. `size_bytes`: the HTTP request's size.

        `submit`: submits the task. Its argument is a callback for the moment when the pool has stored the task.
        Raises a Refusal with status 422 if the pool refuses the task, 429 if the queue is full, 503 if no answer comes.
        """
        if self._unconfirmed_bytes > UNCONFIRMED_BYTES:
            raise unavailable("the pool does not answer, and too many requests already wait for it; try again later")
        durable = asyncio.Event()

        def release() -> None:
            if not durable.is_set():
                self._unconfirmed_bytes -= size_bytes
                durable.set()

        def release_if_failed(work: futures.Future[Future]) -> None:  # also runs if the HTTP client has disconnected
            if work.cancelled() or work.exception() is not None:
                in_loop(self._loop, release)

        work = self._threads.submit(submit, lambda: in_loop(self._loop, release))
        self._unconfirmed_bytes += size_bytes
        work.add_done_callback(release_if_failed)
        future = await self._result(asyncio.wrap_future(work))
        try:
            await asyncio.wait_for(durable.wait(), ANSWER_S)
        except TimeoutError:
            raise unavailable(
                "the pool does not answer, but may still accept this request; repeat it only if it has a `key`, "
                "or if it may run twice"
            ) from None
        error = future.exception(0) if future.done() else None
        if isinstance(error, QueueFull) or (isinstance(error, TaskFailed) and reported(error).kind == "refused"):
            raise refusal_of(error)
        return future

    def watch(self, future: Future) -> WatchedTask:
        """Watch a task, so that requests can wait for its end, and so that its result is kept for some time."""
        watched = self.watched.get(future.id)
        if watched is None:
            watched = self.watched[future.id] = WatchedTask(future)
            future.add_done_callback(lambda future: in_loop(self._loop, self._on_end, future.id))
        return watched

    async def find(self, name: str, wait_s: float) -> tuple[str, Future | None]:
        """Wait up to `wait_s` seconds for a task's end. Return the task's state, and its Future if it has ended.

        Any client may have submitted the task. Raises a Refusal with status 404 if the task is unknown.
        """
        try:
            watched = self.watched.get(id_of(name))
        except UserError as error:  # the second part of the name is too large
            raise Refusal(404, "unknown", str(error)) from None
        if watched is None or not watched.future.done():
            row = await self.task(name)
            if row["fn"] == MESSAGE:
                raise Refusal(404, "unknown", f"{name} is a message of queue {row['queue']!r}, not a task")
            ended = row["state"] in ENDED
            if not ended and wait_s == 0:
                return row["state"], None
            if watched is None:
                watched = self.watch((await self.call(self.client.follow, [name]))[0])
            if not await self.wait(watched, ANSWER_S if ended else wait_s):
                if ended:
                    raise unavailable()
                return row["state"], None
        return state_of(watched.future), watched.future

    async def wait(self, watched: WatchedTask, wait_s: float) -> bool:
        """Wait up to `wait_s` seconds for the end of a task. Return whether it has ended."""
        if not watched.future.done() and wait_s > 0:
            with suppress(TimeoutError):
                await asyncio.wait_for(watched.ended.wait(), wait_s)
        return watched.future.done()

    def _on_end(self, id: int) -> None:
        """Wake the requests that wait for this task. If too many results are kept, drop the oldest."""
        watched = self.watched[id]
        watched.ended.set()
        if watched.future.exception(0) is not None:
            del self.watched[id]  # Later requests ask the pool again, because a user may retry the failed task.
            return
        ended, most = (self._large, KEPT_LARGE) if watched.future.large else (self._small, KEPT)
        ended[id] = None
        self._kept_bytes += watched.future.size_bytes
        while len(ended) > most or (self._kept_bytes > KEPT_BYTES and len(ended) > 1):
            oldest, _ = ended.popitem(last=False)
            self._kept_bytes -= self.watched.pop(oldest).future.size_bytes

    # -- refused requests

    def on_refused(self, peer: str, reason: str) -> None:
        """Log a refused request on stderr and in the pool's journal. Repeated refusals are logged once a minute."""
        fact = self._refusals.add(time.monotonic(), peer, reason)
        if fact is not None:
            self._report(fact.who, fact.reason)

    def _report_repeated(self) -> None:
        for fact in self._refusals.take_due(time.monotonic()):
            self._report(fact.who, f"{fact.reason} ({fact.count} times)")
        self._reporting = self._loop.call_later(REPORT_S, self._report_repeated)

    def _report(self, peer: str, reason: str) -> None:
        print(f"{time.strftime('%H:%M:%S')} {peer} was refused: {reason}", file=sys.stderr, flush=True)
        self._loop.run_in_executor(self._threads, self.client.report_refusal, peer, reason)


def state_of(future: Future) -> str:
    """Return the state of a task that has ended. Raises a Refusal with status 404 if the pool has deleted it."""
    error = future.exception(0)
    if error is None:
        return "done"
    if isinstance(error, TaskFailed):
        if reported(error).kind in ("forgotten", "lost"):
            raise Refusal(404, "unknown", f"the pool no longer keeps task {future.name}: {reported(error).message}")
        return "cancelled" if future.cancelled() else "dead"
    raise refusal_of(error)


def refusal_of(error: PlesioError) -> Refusal:
    """Convert an error of the pool client to the error answer for the HTTP client."""
    if isinstance(error, QueueFull):
        return Refusal(429, "full", str(error), retry_s=max(1.0, error.retry_s))
    if isinstance(error, TaskFailed):
        return Refusal(422, reported(error).kind, reported(error).message)
    if isinstance(error, UserError) and not isinstance(error, AccessRefused | NotStored):
        return Refusal(422, "invalid", str(error), where="body")
    return unavailable(str(error))
