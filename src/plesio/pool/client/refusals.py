"""Keeps the pool's refusals of tasks and messages until the program has learned of them."""

from __future__ import annotations

import math
import threading
import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from plesio.errors import PlesioError
from plesio.pool.client.notices import say
from plesio.pool.core.client_submissions import Group, is_message
from plesio.pool.core.stimuli import Publish
from plesio.pool.worker import submitted
from plesio.signal_safe import guarded

NOTICE_S = 3.0  # the client prints a refusal that the program has not read after this time
MAX_KEPT = 50_000


@dataclass
class UnreadRefusal:
    """One refused task or message. `what`: its description. `thread`, `tasks`: which of them have submitted it."""

    error: PlesioError
    what: str
    thread: int
    tasks: Sequence[submitted.TaskSubmissions]
    at_s: float
    raised: bool = False
    printed: bool = False


class UnreadRefusals:
    """The refusals of one connection whose futures the program has not read. Any thread may call the methods."""

    def __init__(self) -> None:
        self._lock = guarded(threading.RLock())
        self._by_id: OrderedDict[int, UnreadRefusal] = OrderedDict()
        self.due_s = math.inf  # when `print_due` may have something to print

    def add(self, id: int, refusal: UnreadRefusal) -> None:
        with self._lock:
            self._by_id[id] = refusal
            for task in refusal.tasks:
                task.refused[id] = str(refusal.error)
            if len(self._by_id) > MAX_KEPT:
                self._by_id.popitem(last=False)
            self.due_s = min(self.due_s, refusal.at_s + NOTICE_S)

    def forget(self, ids: Iterable[int]) -> None:
        """Forget the refusals of these tasks, because the program has read them or has cancelled the tasks."""
        with self._lock:
            for id in ids:
                self._forget_one(id)

    def _forget_one(self, id: int) -> None:
        if (refusal := self._by_id.pop(id, None)) is not None:
            for task in refusal.tasks:
                del task.refused[id]

    def raise_first(self, others: set[int]) -> None:
        """Raise the oldest unread refusal, with a count of the rest. A refusal caused in a task is raised only in that task.

        Refusals of other threads count too, except those of the threads in `others`. The caller's refusals are then
        forgotten. Another thread's are kept, so that it still gets the error before it acknowledges a message.
        """
        with self._lock:
            found = self._take(others)
        if found:
            first = next(iter(found.values()))
            first.error.add_note(f"The pool refused {first.what}{_more(len(found))}.")
            raise first.error

    def _take(self, others: set[int]) -> dict[int, UnreadRefusal]:
        thread, tasks = threading.get_ident(), submitted.current()
        found = {
            id: x for id, x in self._by_id.items()
            if (any(task in tasks for task in x.tasks) if x.tasks else
                x.thread == thread or not (x.raised or x.thread in others))
        }  # fmt: skip
        for refusal in found.values():
            refusal.raised = True
        self.forget([id for id, x in found.items() if x.tasks or x.thread == thread])
        return found

    def _take_due(self, now_s: float) -> list[UnreadRefusal]:
        unknown = [x for x in self._by_id.values() if not (x.raised or x.printed)]
        due = [x for x in unknown if x.at_s + NOTICE_S <= now_s]
        self.due_s = time.monotonic() + NOTICE_S if len(due) < len(unknown) else math.inf
        for refusal in due:
            refusal.printed = True
        return due

    def print_due(self, now_s: float) -> None:
        """Print one line about the refusals that are older than NOTICE_S, unless they were raised or printed before."""
        with self._lock:
            due = self._take_due(now_s)
        if due:
            text = f"the pool refused {due[0].what}{_more(len(due))}, and the program has not read the error"
            say(f"{text}: {due[0].error}")


def describe_group(group: Group) -> str:
    """Return `UnreadRefusal.what` for a task or message of this group."""
    if isinstance(group, Publish):
        return f"a message for topic {group.topic!r}"
    return f"a message for queue {group.recipe.queue!r}" if is_message(group) else f"a task of {group.recipe.fn}"


def independent_threads() -> set[int]:
    """Return the threads whose submissions do not concern the calling thread, if it has submitted something itself.

    The threads of a web service serve separate requests. But the main thread may flush for its helpers, a helper may flush
    for the main thread's event loop, and a thread that has ended cannot flush.
    """
    main, own = threading.main_thread(), threading.current_thread()
    return set() if own is main else {x.ident for x in threading.enumerate() if x.ident and x not in (main, own)}


def _more(count: int) -> str:
    return f" and {count - 1} more tasks or messages" if count > 1 else ""
