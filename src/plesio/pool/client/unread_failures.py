"""Keeps the failures of tasks until the program has learned of them, and prints the others."""

from __future__ import annotations

import atexit
import re
import weakref
from typing import NamedTuple

from plesio.pool.client import forks, notices
from plesio.pool.core import failures
from plesio.pool.core.options import name_of

MAX_KEPT = 10_000
REPORT_S = 60.0  # the interval at which a running program learns of failed tasks whose futures it has dropped
MAX_ERROR = 300  # the most characters of an error that the line shows
FRAME = re.compile(r"\n  File .*(?:\n  .*)*\n")


class UnreadFailure(NamedTuple):
    """One failed task. `error`: one line."""

    fn: str
    error: str
    future: weakref.ref[object]


class UnreadFailures:
    """The failed tasks of one connection whose futures the program has not read. Any thread may call the methods."""

    def __init__(self) -> None:
        self._by_id: dict[int, UnreadFailure] = {}
        self._quiet_s = 0.0  # when `report_dropped` last reported, or found no failure
        forks.reset_in_child(self, UnreadFailures.clear)

    def add(self, id: int, future: object, fn: str, kind: str, message: str) -> None:
        """Record a failure. The code that submits plesio's own functions handles their failures."""
        if kind != failures.CANCELLED and not fn.startswith("plesio.") and len(self._by_id) < MAX_KEPT:
            line = FRAME.split(message)[-1].partition("\n")[0][:MAX_ERROR]
            self._by_id[id] = UnreadFailure(fn, line if kind == failures.RAISED else f"{kind}: {line}", weakref.ref(future))

    def forget(self, *ids: int) -> None:
        for id in ids:
            self._by_id.pop(id, None)

    def clear(self) -> None:
        self._by_id.clear()

    def close(self, quiet: bool) -> None:
        """Print the failures now, unless the program still has one of the futures. It may read that after the close."""
        if quiet or forks.program_has_failed():
            self.clear()
        if all(failure.future() is None for failure in self._by_id.copy().values()):
            atexit.unregister(self.report)
            self.report()

    def report_dropped(self, now_s: float) -> None:
        """Now and then, print the failures whose futures the program has dropped. A service may never close its client."""
        if not (self._by_id and self._quiet_s):
            self._quiet_s = now_s
        elif now_s - self._quiet_s >= REPORT_S:
            self._quiet_s = now_s
            self._print({id: failure for id, failure in self._by_id.copy().items() if failure.future() is None})

    def report(self) -> None:
        """Print one line about the failures, unless an exception ends the program."""
        self._print(self._by_id.copy())

    def _print(self, unread: dict[int, UnreadFailure]) -> None:
        self.forget(*unread)
        if unread and not forks.program_has_failed():
            id, first = next(iter(unread.items()))
            count = f"{len(unread)} or more" if len(unread) >= MAX_KEPT else len(unread)
            notices.say(
                f"tasks have failed ({count}), and the program has not read their results; the first is {name_of(id)}, "
                f"{first.fn}: {first.error}"
            )
