"""The tasks of one call of `Client.map` or `Client.reduce`."""

from __future__ import annotations

import functools
import itertools
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from opcode import opname
from types import FrameType
from typing import Any

from plesio.errors import UserError
from plesio.pool.client import forks, notices
from plesio.pool.client.future import Future
from plesio.pool.client.submitter import TaskSubmitter

UNREAD = (
    "the program has not read the results of client.map, so only the first {:,} calls are submitted. Only shutdown() or "
    "the end of the client's `with` block submits the rest; read the results, or call submit in a loop"
)


def discards_result(caller: FrameType) -> bool:
    """Return whether the call under way in this frame is a statement of its own.

    A finalizer of the result would notice that, too. But it could not raise an error, or let Ctrl-C end the program.
    The answer can wrongly be true if C code lies between that call and ours.
    """
    rest = caller.f_code.co_code[caller.f_lasti + 2 :]
    instructions = zip((opname[code] for code in rest[::2]), rest[1::2], strict=True)
    name, argument = next((x for x in instructions if x[0] != "CACHE"), ("", 0))
    is_shown = (name, argument) == ("CALL_INTRINSIC_1", 1)  # by a prompt or a notebook
    is_timed = name == "RETURN_VALUE" and caller.f_code.co_filename == "<timed eval>"  # by IPython's %time
    return name == "POP_TOP" or is_shown or is_timed


class MappedTasks:
    """Submits the tasks of a map as its results are read. Taking a future from `futures` submits its task.

    `unread`: the client's maps that have unsubmitted items, and whose results were never read.
    """

    def __init__(
        self, submitter: TaskSubmitter, futures: Iterator[Future], window: int, unread: dict[MappedTasks, None]
    ) -> None:
        self._submitter = submitter
        self._futures = futures
        self._window = window
        self._pending: deque[Future] = deque()
        self._unread = unread
        self._forget_warning: Callable[[], object] = lambda: None

    def start(self, ordered: bool, until_s: float | None, at_once: bool) -> Iterator[Any]:
        """Submit the first tasks, or all if `at_once`. Return an iterator over all results."""
        results = self._results(ordered, until_s)
        if at_once:
            self.submit_rest()
        elif self._fill():
            self._unread[self] = None
            self._forget_warning = weakref.finalize(results, self._warn).detach
        return results

    def _warn(self) -> None:
        if self in self._unread and not forks.program_has_failed():
            notices.say(UNREAD.format(self._window))

    def _end_unread(self) -> None:
        self._unread.pop(self, None)
        self._forget_warning()

    def _fill(self) -> bool:
        """Submit tasks until the window is full. Return whether more items may follow."""
        if self._submitter.inherited is not None:
            raise self._submitter.inherited
        self._pending.extend(itertools.islice(self._futures, max(0, self._window - len(self._pending))))
        return len(self._pending) >= self._window

    def submit_rest(self) -> None:
        """Submit all remaining tasks."""
        self._end_unread()
        self._pending.extend(self._futures)

    def _results(self, ordered: bool, until_s: float | None) -> Iterator[Any]:
        """Yield the results. If the caller stops early, or after an error, cancel the remaining tasks."""
        self._end_unread()
        try:
            while self._pending:
                yield self._next(ordered, None if until_s is None else max(0.0, until_s - time.monotonic())).result()
                self._fill()
        except GeneratorExit:  # the garbage collector can raise this in a thread that holds any of the client's locks
            for future in self._pending:
                future.mark_handled()
            self._submitter.abandoned.add(tuple(self._pending))
            raise
        except BaseException:
            _cancel(self._submitter, self._pending)
            raise

    def _next(self, ordered: bool, timeout: float | None) -> Future:
        if ordered:
            self._pending[0].exception(timeout)
            return self._pending.popleft()
        while (future := next(filter(Future.done, self._pending), None)) is None:
            self._submitter.wait_any(self._pending, timeout)
        self._pending.remove(future)
        return future


def cancel_abandoned(submitter: TaskSubmitter) -> None:
    """Cancel the remaining tasks of the maps whose iterators the program has dropped. Any thread may call this."""
    for futures in submitter.abandoned.copy():
        _cancel(submitter, futures)
        submitter.abandoned.discard(futures)


def _cancel(submitter: TaskSubmitter, futures: Iterable[Future]) -> None:
    submitter.cancel([future.id for future in futures if future.is_of_journal(submitter.first_term)])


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
