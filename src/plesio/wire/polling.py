"""Poll for a short time before a blocking wait: a wake-up costs about 0.1 ms, and an answer often arrives sooner.

The polling is short and lets other processes run between two polls. It happens only after recent activity, and only while
most polls find something, so an idle process stays idle. The kernel's SO_BUSY_POLL does the same, but not for local sockets.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import time
from collections.abc import Callable

SELECT_POLL_S = 0.0003
FAILURE_WEIGHT = 3  # a poll that finds nothing raises the failure score by this; any other poll lowers it by 1
MOST_FAILURES = 9  # the failure score does not rise above this, even if no poll finds anything
SKIPPED = 32  # how many polls are skipped after one that leaves the failure score above FAILURE_WEIGHT


def poll[T](check: Callable[[], T], for_s: float) -> T | None:
    """Call `check` until it returns a true value, and return that value. After `for_s` seconds, give up: return None."""
    until_s = time.perf_counter() + for_s
    while True:
        found = check()
        if found:
            return found
        if time.perf_counter() > until_s:
            return None
        os.sched_yield()


class AdaptivePoller:
    """Calls `poll`, but only now and then if it mostly returns None, because polling then costs time for nothing."""

    def __init__(self) -> None:
        self._failures = self._skip = 0

    def poll[T](self, check: Callable[[], T], for_s: float) -> T | None:
        """Do what the function `poll` does. But if it has mostly returned None, return None at once in most calls."""
        if self._skip:
            self._skip -= 1
            return None
        found = check()
        if found:
            return found
        late = poll(check, for_s)
        self._failures = max(0, self._failures - 1) if late else min(self._failures + FAILURE_WEIGHT, MOST_FAILURES)
        self._skip = SKIPPED if self._failures > FAILURE_WEIGHT else 0
        return late


class PollingSelector(selectors.DefaultSelector):
    """A selector that polls before it blocks, for an event loop that must answer quickly."""

    def __init__(self) -> None:
        super().__init__()
        self._busy = False  # did the last `select` return events?
        self._poller = AdaptivePoller()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        found = None
        if self._busy and (timeout is None or timeout > 0):
            poll_s = min(SELECT_POLL_S, timeout or SELECT_POLL_S)
            found = self._poller.poll(lambda: super(PollingSelector, self).select(0), poll_s)
        found = found or super().select(timeout)
        self._busy = bool(found)
        return found


def polling_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop that uses a PollingSelector."""
    return asyncio.SelectorEventLoop(PollingSelector())
