"""Wakes the client's background thread."""

import contextlib
import threading


class Wakeup:
    """An event for one waiting thread. Ctrl-C in `threading.Event.set` can leave a lock held, and the next call hangs."""

    def __init__(self) -> None:
        self._is_set = False
        self._asleep = threading.Lock()  # `wait` acquires it, and `set` releases it

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        with contextlib.suppress(RuntimeError):  # it was released already
            self._asleep.release()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float) -> None:
        """Wait until `set` is called, for at most `timeout_s` seconds. The call can also return too early."""
        if not self._is_set:
            self._asleep.acquire(timeout=timeout_s)
