"""The tasks of one call of `Client.map` or `Client.reduce`."""

from __future__ import annotations

import functools
import itertools
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from plesio.errors import UserError
from plesio.pool.client.future import Future
from plesio.pool.client.submitter import TaskSubmitter


class MappedTasks:
    """Submits the tasks of a map as its results are read. Taking a future from `futures` submits its task."""

    def __init__(self, submitter: TaskSubmitter, futures: Iterator[Future], window: int) -> None:
        self._submitter = submitter
        self._futures = futures
        self._window = window
        self._pending: deque[Future] = deque()

    def fill(self) -> bool:
        """Submit tasks until the window is full. Return whether more items may follow."""
        if self._submitter.inherited is not None:
            raise self._submitter.inherited
        self._pending.extend(itertools.islice(self._futures, max(0, self._window - len(self._pending))))
        return len(self._pending) >= self._window

    def submit_rest(self) -> None:
        """Submit all remaining tasks."""
        self._pending.extend(self._futures)

    def results(self, ordered: bool, until_s: float | None, on_start: Callable[[], object]) -> Iterator[Any]:
        """Yield the results. If the caller stops early, or after an error, cancel the remaining tasks."""
        on_start()
        try:
            while self._pending:
                yield self._next(ordered, None if until_s is None else max(0.0, until_s - time.monotonic())).result()
                self.fill()
        finally:
            if self._pending:
                self._submitter.cancel([future.id for future in self._pending])

    def _next(self, ordered: bool, timeout: float | None) -> Future:
        if ordered:
            self._pending[0].exception(timeout)
            return self._pending.popleft()
        while (future := next(filter(Future.done, self._pending), None)) is None:
            self._submitter.wait_any(self._pending, timeout)
        self._pending.remove(future)
        return future


def combine_all(futures: Iterator[Future], combine: Callable[[Future, Future], Future], tree: bool) -> Future:
    """Return the Future of all results combined. `combine` submits a task for two results. See Client.reduce."""
    level = list(futures)
    if not level:
        raise UserError("reduce needs at least one item")
    if not tree:
        return functools.reduce(combine, level)
    while len(level) > 1:
        pairs = [level[i : i + 2] for i in range(0, len(level), 2)]
        level = [combine(*pair) if len(pair) == 2 else pair[0] for pair in pairs]
    return level[0]
