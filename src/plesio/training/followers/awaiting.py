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
    """Return whether one of these tasks awaits this thread's job, directly or through other tasks and `gather`."""
    waiters: list[Any] = [task for task in tasks if task is not None]
    results, seen = _futures_of_job() if waiters else set(), set[int]()
    while waiters and results:
        if id(waiter := waiters.pop()) in results:
            return True
        if waiter is not None and id(waiter) not in seen:
            seen.add(id(waiter))
            waiters += getattr(waiter, "_children", None) or [getattr(waiter, "_fut_waiter", None)]
    return False


def _futures_of_job() -> set[int]:
    """Return the ids of the asyncio futures that get the result of this thread's job in a ThreadPoolExecutor or in AnyIO."""
    found: list[object] = []
    for frame, _ in _stack():
        module = frame.f_globals.get("__name__")
        if module == "anyio._backends._asyncio":
            future = frame.f_locals.get("future")  # since version 4.17, AnyIO awaits it through `asyncio.wait`
            found += [future, *_variables(callback for callback, _ in getattr(future, "_callbacks", None) or ())]
        elif module == "concurrent.futures.thread":
            found += _variables(getattr(getattr(frame.f_locals.get("self"), "future", None), "_done_callbacks", ()))
    return {id(x) for x in found if asyncio.isfuture(x)}


def _variables(callbacks: Iterable[Any]) -> list[object]:
    """Return the values in the closures of asyncio's own callbacks. The future that a callback completes is among them."""
    own = (x for x in callbacks if inspect.isfunction(x) and str(x.__module__).startswith("asyncio."))
    return [cell.cell_contents for callback in own for cell in callback.__closure__ or ()]
