"""Finds out whether a coroutine awaits the job of the current thread. A thread's inherited context would not prove that.

asyncio has no public way to tell. If asyncio's private attributes change, these functions find nothing.
"""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Iterable
from types import FrameType
from typing import Any


def _stack() -> Iterable[tuple[FrameType, int]]:
    return traceback.walk_stack(inspect.currentframe())


def owning_task() -> asyncio.Task[Any] | None:
    """Return the task that runs the caller; None in an asynchronous generator, which another task may continue."""
    if asyncio._get_running_loop() is None:
        return None
    in_generator = any(frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR for frame, _ in _stack())
    return None if in_generator else asyncio.current_task()


def any_awaits_caller(tasks: Iterable[asyncio.Task[Any] | None]) -> bool:
    """Return whether one of these tasks cannot continue before this thread's job has ended."""
    owners = {task for task in tasks if task is not None}
    pending, blocked = _futures_of_job() if owners else [], set[Any]()
    while pending:
        if asyncio.isfuture(future := pending.pop()) and future not in blocked:
            blocked.add(future)
            pending += (x for callback, _ in getattr(future, "_callbacks", None) or () for x in _completed_by(callback))
    return not owners.isdisjoint(blocked)


def _futures_of_job() -> list[object]:
    """Return values among which are the asyncio futures for this thread's job in a ThreadPoolExecutor or in AnyIO."""
    found: list[object] = []
    for frame, _ in _stack():
        module = frame.f_globals.get("__name__")
        if module == "anyio._backends._asyncio":
            found.append(frame.f_locals.get("future"))
        elif module == "concurrent.futures.thread":
            callbacks = getattr(getattr(frame.f_locals.get("self"), "future", None), "_done_callbacks", ())
            found += (x for callback in callbacks for x in _completed_by(callback))
    return found


def _completed_by(callback: Any) -> list[object]:
    """Return values among which are the futures that stay pending until asyncio calls this callback."""
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        return [owner] if "wakeup" in getattr(callback, "__name__", "") else []
    if isinstance(owner, asyncio.TaskGroup):
        return [getattr(owner, "_on_completed_fut", None)]
    if not (inspect.isfunction(callback) and str(callback.__module__).startswith("asyncio.")):
        return []
    cells = dict(zip(callback.__code__.co_freevars, (x.cell_contents for x in callback.__closure__ or ()), strict=True))
    if cells.get("timeout_handle") is not None or callback.__qualname__.startswith("shield."):
        return []  # a program uses `shield` so that a timeout can end its wait
    if cells.get("return_when") == asyncio.FIRST_COMPLETED and cells.get("counter") != 1:
        return []  # another future can end this `asyncio.wait`
    return [value for name, value in cells.items() if name in ("destination", "outer", "waiter")]
