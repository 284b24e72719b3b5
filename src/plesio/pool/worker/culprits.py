"""Finds the one among a slot's concurrent tasks that has crashed the slot's process, or that blocks its event loop.

In both cases, the process can no longer run Python code. But `faulthandler` can still write the stack of one thread. So
each concurrent task runs below a function whose name contains the task's id, and the node reads that name from the stack.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import faulthandler
import os
import re
import signal
import weakref
from collections.abc import Callable
from pathlib import Path
from types import CoroutineType, FunctionType
from typing import Any

from plesio.values.shared_memory import memory_file

FATAL = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL)  # `faulthandler` handles these
PROBE = getattr(signal, "SIGRTMIN", 34) + 3  # clients import this module, too, and macOS lacks that name
MAX_BYTES = 1 << 17  # more than `faulthandler` writes for one stack
NAME = "plesio task"  # the name of a marked function begins like this
_MARK = re.compile(rf" in {NAME} (\d+) until (\d+\.\d+)$", re.MULTILINE)
_mark = contextvars.ContextVar("mark", default="")


def set_task(id: int, deadline_s: float) -> None:
    """Set the task that `marked` names, in the current context. `deadline_s`: when its timeout ends; 0.0: never."""
    _mark.set(f"{NAME} {id} until {deadline_s:.3f}")


def marked(function: Any) -> Callable[..., Any]:
    """Return a copy of a function whose frame shows the current task. Without a task, return the function itself.

    The function must have no closure.
    """
    return FunctionType(function.__code__.replace(co_name=_mark.get()), function.__globals__) if _mark.get() else function


async def _await(coroutine: Any) -> Any:
    return await coroutine


def marked_coroutine(coroutine: Any) -> Any:
    """Return a coroutine that awaits this one, and whose frame shows the current task."""
    outer = marked(_await)(coroutine)
    outer.__name__, outer.__qualname__ = getattr(coroutine, "__name__", "?"), getattr(coroutine, "__qualname__", "?")
    return outer


def marked_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """The event loop's task factory. It also marks the coroutines that a task starts, as with `asyncio.gather`."""
    if not (_mark.get() and isinstance(coroutine, CoroutineType)):
        return asyncio.Task(coroutine, loop=loop, **options)
    task = asyncio.Task(marked_coroutine(coroutine), loop=loop, **options)
    task.add_done_callback(lambda _: coroutine.close())  # if it is cancelled before its start, Python would warn
    return task


class StackFile:
    """A file in memory, to which a slot's process writes the stack of one thread. Owned by the node."""

    def __init__(self) -> None:
        self._descriptor = memory_file("stack")
        weakref.finalize(self, os.close, self._descriptor)
        self._ticks: dict[int, int] = {}  # the CPU time of each thread at the last `probe`

    def enable(self) -> None:
        """Let this process write a thread's stack to the file when it gets a fatal signal or PROBE.

        Call this in the slot's process, before it imports a library that has its own handlers for signals.
        """
        faulthandler.enable(self._descriptor, all_threads=False)
        faulthandler.register(PROBE, self._descriptor, all_threads=False)

    def probe(self, pid: int) -> None:
        """Ask for the stack of the thread that has computed the most since the last call; if none has, of the main one."""
        before, self._ticks = self._ticks, _ticks_of_threads(pid)
        used = {thread: ticks - before.get(thread, ticks) for thread, ticks in self._ticks.items()}
        busiest = max(used, key=used.__getitem__) if max(used.values(), default=0) > 1 else pid
        with contextlib.suppress(ProcessLookupError):
            os.kill(busiest, PROBE)  # Linux gives the signal to the thread with this id

    def take(self) -> str:
        """Return and delete what the process has written."""
        text = os.pread(self._descriptor, MAX_BYTES, 0)
        os.ftruncate(self._descriptor, 0)
        os.lseek(self._descriptor, 0, os.SEEK_SET)
        return text.decode(errors="replace")


def task_in(stack: str) -> tuple[int, float] | None:
    """Return the id and the deadline of the task that the last stack in this text belongs to."""
    found = _MARK.search(stack.rpartition("Stack (most recent call first)")[2])
    return (int(found[1]), float(found[2])) if found else None


def _ticks_of_threads(pid: int) -> dict[int, int]:
    found = {}
    with contextlib.suppress(OSError):
        for folder in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError, IndexError):  # the thread has just ended
                fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
                found[int(folder.name)] = int(fields[11]) + int(fields[12])
    return found
