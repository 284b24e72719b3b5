"""Raises a timeout or a cancellation in a task, but not in the middle of the pool's client, or of a library's import.

All tasks of a slot share one connection. An exception at an arbitrary point could lose a message, or leave a lock held.
They also share the modules, and many libraries cannot be imported again after half an import.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import FrameType

from plesio.pool.worker.modules import is_installed

CLIENT = "plesio.pool.client."
# These modules and functions of the client hold no shared state. They can sleep, or read the user's iterables.
STATELESS = {"client", "periodic", "averaging", "map_results", "arguments", "dial", "put_many"}
SLOW = {"plesio.pool.transfers.remote:_transfer", "plesio.pool.client.dial:dial"}  # they use connections of their own
WAITS = "PoolConnection.wait_until"  # its callers are prepared for an exception
RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


def interrupt(error: BaseException, is_running: Callable[[], bool]) -> None:
    """In a signal handler, raise `error`. If that is not safe now, raise it when a function returns to a safe place.

    `is_running`: returns whether the task still runs. If no safe place comes in time, the node kills the process.
    """
    importing = _outermost_import(sys._getframe())

    def on_event(frame: FrameType, event: str, _: object) -> None:
        nonlocal importing
        if importing is not None and (frame is not importing or event != "return"):
            return
        importing = None
        can_raise = event == "return" and frame.f_code.co_name != "__del__" and not frame.f_code.co_flags & RESUMABLE
        if can_raise and not is_in_asyncio(frame) and _is_safe(frame.f_back):
            sys.setprofile(None)
            if is_running():
                raise error

    if importing is None and _is_safe(sys._getframe()):
        raise error
    sys.setprofile(on_event)


def _outermost_import(frame: FrameType | None) -> FrameType | None:
    """Return the frame of importlib whose end completes all imports of installed modules that are under way."""
    found, is_inside = None, False
    while frame is not None:
        if not _module(frame).startswith("importlib."):
            is_inside = frame.f_code.co_name == "<module>" and is_installed(frame.f_code.co_filename)
        elif is_inside:
            found = frame
        frame = frame.f_back
    return found


def is_in_asyncio(frame: FrameType | None) -> bool:
    """Return whether asyncio's own code runs in this frame. An exception there can lose the wake-up of a coroutine."""
    return frame is not None and _module(frame).startswith(("asyncio.", "_weakrefset"))


def _is_safe(frame: FrameType | None) -> bool:
    """Return whether an exception in this frame leaves the client intact."""
    if frame is not None and frame.f_code.co_qualname == WAITS:
        return True
    while frame is not None and f"{_module(frame)}:{frame.f_code.co_name}" not in SLOW:
        names = _module(frame).removeprefix(CLIENT), *frame.f_code.co_qualname.split(".")
        if _module(frame).startswith(CLIENT) and STATELESS.isdisjoint(names):
            return False
        frame = frame.f_back
    return True


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
