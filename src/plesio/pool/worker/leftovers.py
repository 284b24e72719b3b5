"""Undoes what a task leaves behind in its slot: held locks, unsettled messages and a changed working folder.

After a task has failed, the slot frees all locks and messages that the task has taken. After a task has succeeded, they
stay if the code still refers to their client, or to one of its locks, queues or messages: a later task may release them.
A thread or an asyncio task that outlives the task keeps its own locks and messages, because it may still use them.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, NamedTuple

from plesio.pool.worker import open_files


class Holding(NamedTuple):
    """One lock or message. `holder`: the thread or asyncio task that took it. `free`: frees the items with these numbers."""

    items: weakref.ref[TakenItems]
    holder: Any
    free: Callable[[list[int]], None]


Leftovers = dict[tuple[object, int], Holding | None]  # by (TakenItems.free, number), or FOLDER -> None
FOLDER = (None, 0)
of_plain_task: Leftovers = {}
of_concurrent_task: ContextVar[Leftovers] = ContextVar("leftovers")

_folder_lock = threading.RLock()  # guards the next two variables
_folder = ""  # the working folder before the running tasks changed it
_changers = 0  # how many running tasks have changed it


def _holder() -> Any:
    """Return the calling asyncio task if the slot's event loop runs it. Otherwise return the calling thread."""
    thread = threading.current_thread()
    if thread is threading.main_thread() and of_concurrent_task.get(None) is not None:
        return sys.modules["asyncio"].current_task()
    return thread


class TakenItems(set[int]):
    """The numbers of one client's held locks, or of its unsettled messages. It records which task has taken each."""

    def __init__(self, free: Callable[[list[int]], None]) -> None:
        super().__init__()
        self._free = free
        self._tasks: dict[int, Leftovers] = {}

    def add(self, number: int) -> None:
        self.discard(number)
        super().add(number)
        task = of_concurrent_task.get(of_plain_task if threading.current_thread() is threading.main_thread() else None)
        if task is not None:
            self._tasks[number] = task
            task[self._free, number] = Holding(weakref.ref(self), _holder(), self._free)

    def discard(self, number: Any) -> None:
        super().discard(number)
        self._tasks.pop(number, {}).pop((self._free, number), None)

    def update(self, numbers: Iterable[int]) -> None:  # type: ignore[override]
        for number in numbers:
            self.add(number)

    def difference_update(self, numbers: Iterable[int]) -> None:  # type: ignore[override]
        for number in numbers:
            self.discard(number)

    def clear(self) -> None:
        self.difference_update(tuple(self))


def undo(task: Leftovers, failed: bool) -> None:
    """Free what a task has left, and restore the working folder. The task's own thread or coroutine must call this."""
    taken = task.copy()
    task.clear()
    if task is not of_plain_task:
        open_files.mend_output()
        task[FOLDER] = None  # so that `watch_folder` does not count a coroutine that outlives the task
    if not taken:
        return
    if FOLDER in taken:
        _restore_folder()
    me = _holder()
    left = [(key[1], x) for key, x in taken.items() if x and (x.holder is me or _has_ended(x.holder))]
    if not failed and any(x.items() is not None for _, x in left):
        gc.collect()  # a lock and its acquisition refer to each other
    unwanted: dict[Callable[[list[int]], None], list[int]] = {}
    for number, holding in left:
        if (items := holding.items()) is None or failed:
            unwanted.setdefault(holding.free, []).append(number)
            if items is not None:
                items.discard(number)
    for free, numbers in unwanted.items():
        free(numbers)


def _has_ended(holder: Any) -> bool:
    return hasattr(holder, "done") and bool(holder.done())


def watch_folder(plain_task_runs: Callable[[], bool]) -> None:
    """Wrap `os.chdir` and `os.fchdir`, to notice a task's change of folder. Calling `os.getcwd` each time is too slow."""

    def watched(change: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(change)
        def call(*args: Any, **kwargs: Any) -> None:
            global _folder, _changers
            task = of_concurrent_task.get(of_plain_task if plain_task_runs() else None)
            if task is not None and FOLDER not in task:  # a change while a module is imported stays
                with _folder_lock, contextlib.suppress(OSError):  # the present folder may have been deleted
                    _folder = _folder if _changers else os.getcwd()
                    _changers, task[FOLDER] = _changers + 1, None
            change(*args, **kwargs)

        return call

    os.chdir, os.fchdir = watched(os.chdir), watched(os.fchdir)


def _restore_folder() -> None:
    global _changers
    with _folder_lock, contextlib.suppress(OSError):  # the old folder may have been deleted
        _changers -= 1
        if not _changers:
            os.chdir.__wrapped__(_folder)  # type: ignore[attr-defined]
