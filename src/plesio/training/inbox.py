"""The queue of events for a learner's main thread."""

from __future__ import annotations

import queue
from collections import deque
from typing import Any

from plesio.training.core import effects as e

Event = tuple[Any, Any]  # a message or an error, and the decoded value of a version


class Inbox:
    """A queue from which an evaluation can take its answers first. Any thread may `put`; only the main thread takes."""

    def __init__(self, events: queue.SimpleQueue[Event]) -> None:
        self._events, self.put = events, events.put
        self._skipped: deque[Event] = deque()

    def empty(self) -> bool:
        return not self._skipped and self._events.empty()

    def get(self, timeout_s: float | None, only_answers: bool = False) -> Event:
        """Return the next event. Raises queue.Empty after `timeout_s` seconds.

        `only_answers`: keep an event for later, and raise queue.Empty, unless it is an error or answers an AskPart.
        """
        if self._skipped and not only_answers:
            return self._skipped.popleft()
        event = self._events.get(timeout=timeout_s)
        if only_answers and not isinstance(event[0], e.EvaluatePart | BaseException):
            self._skipped.append(event)
            raise queue.Empty
        return event

    @property
    def gets_no_answers(self) -> bool:
        """Whether an event that was kept for later ends the run, or this learner's generation."""
        return any(isinstance(message, e.EndRun | e.Rejoin | e.RefuseJoin) for message, _ in self._skipped)
