"""Locks and events that stay usable if a signal handler raises an exception, as the one for Ctrl-C does."""

from __future__ import annotations

import contextlib
import sys
import threading
import traceback
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Any

# Python ignores an exception in `__del__`, even a signal handler's `sys.exit()`. But it runs handlers only in Python code.
# So frequent objects use `__del__ = CALL_ON_DROP`, and keep a function of C in their attribute `_on_drop`.
CALL_ON_DROP: Any = property(attrgetter("_on_drop"))
NOTHING: Any = tuple  # a function of C that has no effect


class _Guard:
    # Python handles signals at the start of a Python function, and after a call of a C function, but not after `for`.
    __slots__ = ("__exit__", "_acquisitions", "_is_owned")

    def __init__(self, lock: Any) -> None:
        self._acquisitions, self.__exit__ = iter(lock.acquire, None), lock.__exit__
        self._is_owned = getattr(lock, "_is_owned", None)

    def __enter__(self) -> None:
        for _ in self._acquisitions:
            return


def guarded(lock: Any) -> AbstractContextManager[object]:
    """Return a Lock or RLock for use in `with`. In Python 3.14, a signal can leave a bare lock held before the block."""
    return lock if sys.version_info >= (3, 15) else _Guard(lock)


def is_held_here(lock: Any) -> bool:
    """Return whether the calling thread holds this RLock, which may be `guarded`."""
    return lock._is_owned()  # type: ignore[no-any-return]  # threading.Condition relies on this method, too


def is_called_within(module: str) -> bool:
    """Return whether a function of this module is on the calling thread's stack."""
    return any(frame.f_globals.get("__name__") == module for frame, _ in traceback.walk_stack(None))


class Wakeup:
    """An event for one waiting thread. Ctrl-C in a `threading.Event` can leave a lock held, and the next call hangs."""

    def __init__(self) -> None:
        self._is_set = False
        self._asleep = threading.Lock()  # `wait` acquires it, and `set` releases it
        self._asleep.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        with contextlib.suppress(RuntimeError):  # it was released already
            self._asleep.release()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float) -> bool:
        """Wait at most `timeout_s` seconds for `set`, and return `is_set()`. After `clear`, it can return too early."""
        if not self._is_set:
            self._asleep.acquire(timeout=timeout_s)
        return self._is_set
