"""The threads of a slot, for functions with `run="thread"` and for `asyncio.to_thread`.

Python cannot stop a thread. A call is *abandoned* if it runs on although nothing waits for it any more, for example after
its task's timeout. It may never return, so it must not keep later calls from starting.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import sys
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, InvalidStateError, ThreadPoolExecutor
from typing import Any

from plesio.pool.worker import context, culprits, leftovers


class ThreadCall(Future[Any]):
    """The future of one call. asyncio cancels it when the awaiting coroutine is cancelled or has timed out."""

    def __init__(self, on_abandoned: Callable[[ThreadCall], None]) -> None:
        super().__init__()
        self.task_id = context.concurrent_task.get((0, 0))[0]
        self._on_abandoned = on_abandoned
        self.released: threading.Event | None = None  # see `TaskThreads.call_task`

    def cancel(self) -> bool:
        if not (cancelled := super().cancel()):
            self._on_abandoned(self)
        return cancelled


class TaskThreads(ThreadPoolExecutor):
    """Runs up to `limit` calls at a time, not counting abandoned ones. asyncio requires this base class.

    Each call gets its caller's context variables, so that plesio knows to which task the call belongs.
    """

    def __init__(self, limit: int, name: str) -> None:
        super().__init__(sys.maxsize, name)  # the base class starts a thread only if none is idle
        self._limit = limit
        self._calls_lock = threading.RLock()  # protects the next three attributes
        self._queued: deque[tuple[ThreadCall, Callable[[], Any]]] = deque()
        self._awaited: set[ThreadCall] = set()
        self._abandoned: set[ThreadCall] = set()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return self._enqueue(ThreadCall(self._abandon), fn, args, kwargs)

    async def call_task(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a task's function. Its thread stays reserved until the task ends, because the result may be thread-local."""
        call, task = ThreadCall(self._abandon), asyncio.current_task()
        assert task is not None
        call.released = released = threading.Event()
        task.add_done_callback(lambda _: released.set())
        value, error = await asyncio.wrap_future(self._enqueue(call, _call_in_thread, (function, args, kwargs), {}))
        if error is not None:
            raise error
        return value

    def _enqueue(self, call: ThreadCall, fn: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Future[Any]:
        function = functools.partial(contextvars.copy_context().run, culprits.marked(_call), fn, args, kwargs)
        with self._calls_lock:
            self._queued.append((call, function))
            self._start_queued()
        return call

    def abandoned(self) -> list[int]:
        """Return the id of the task of each abandoned call that still runs."""
        with self._calls_lock:
            return [call.task_id for call in self._abandoned]

    def _abandon(self, call: ThreadCall) -> None:
        with self._calls_lock:
            if call in self._awaited:
                self._awaited.remove(call)
                self._abandoned.add(call)
                self._start_queued()

    def _start_queued(self) -> None:
        while self._queued and len(self._awaited) < self._limit:
            call, function = self._queued.popleft()
            if call.set_running_or_notify_cancel():
                self._awaited.add(call)
                super().submit(self._run, call, function)

    def _run(self, call: ThreadCall, function: Callable[[], Any]) -> None:
        try:
            call.set_result(function())
        except BaseException as error:  # a task's code can raise anything
            call.set_exception(error)
        with self._calls_lock:
            self._awaited.discard(call)
            self._abandoned.discard(call)
            self._start_queued()
        if call.released is not None:
            call.released.wait()


def _call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return function(*args, **kwargs)


def _call_in_thread(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Return (result, None), or (None, an error that asyncio would replace by a copy without the traceback)."""
    failed = True
    try:
        value, failed = function(*args, **kwargs), False
        return value, None
    except (CancelledError, InvalidStateError, TimeoutError) as error:
        return None, error
    except StopIteration as error:  # asyncio cannot pass this exception on, so the task would never end
        raise RuntimeError("the task raised StopIteration") from error
    finally:  # only now, because the thread runs on after its task was cancelled or has timed out
        leftovers.undo(leftovers.of_concurrent_task.get(), failed)
