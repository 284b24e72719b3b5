"""Counts the messages and child tasks that a running task has submitted, until the pool has stored them.

The slot reports a task's result only when all are stored. If the slot dies earlier, the task runs again and repeats them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol

from plesio.errors import PlesioError


class Sender(Protocol):
    """The methods of PoolConnection with which a task waits for the pool's answers."""

    def flush(self) -> None: ...
    def wait_until(self, condition: Callable[[], bool], timeout: float | None) -> bool: ...


class TaskSubmissions:
    """What one task has submitted. Each connection's TaskSubmitter changes its own count, under its own lock."""

    def __init__(self) -> None:
        self.unstored: dict[Sender, int] = {}
        self.problem = ""  # why the pool will never store one of the submissions
        self.refused: dict[int, str] = {}  # by id: why the pool refused a submission whose Future the task has not read
        self.returned = False  # whether the function has returned; later submissions of its threads do not count
        self.abandoned = False  # whether the task has ended, so that `wait` must return

    def wait(self) -> None:
        """Wait until the pool has stored all submissions. Raises PlesioError if the pool will never store one of them."""
        self.returned = True
        for sender in tuple(self.unstored):
            self._wait_for(sender)
        if problem := self.problem or next(iter(tuple(self.refused.values())), ""):
            raise PlesioError(f"the pool did not store a message or task that this task submitted: {problem}")

    def _wait_for(self, sender: Sender) -> None:
        if self.unstored[sender]:
            sender.flush()
            sender.wait_until(lambda: self.abandoned or not self.unstored[sender], None)


of_concurrent_task: ContextVar[TaskSubmissions] = ContextVar("submissions")
of_plain_task = TaskSubmissions()  # the threads that a plain task starts use it, too; the slot replaces it after a use
of_running_tasks: set[TaskSubmissions] = set()  # of the slot's concurrent tasks; only the main thread changes the set


def current() -> list[TaskSubmissions]:
    """Return the submissions of the calling task, or nothing if its function has returned.

    Python does not tell which task has started a thread. So what such a thread submits counts for all running tasks.
    """
    if (known := of_concurrent_task.get(None)) is not None:
        tasks = [known]
    elif threading.current_thread() is threading.main_thread():
        tasks = [of_plain_task]
    else:
        tasks = [of_plain_task, *of_running_tasks]
    return [task for task in tasks if not task.returned]
