"""Tells the user when tasks wait because no worker has what they require."""

from __future__ import annotations

import sys

import msgspec

from plesio.pool.protocol import Query

ASK_S = 3.0  # seconds between two queries
QUERY = Query(-1, "unmet")  # the queries of `ask` have positive numbers
Requirements = tuple[tuple[str, float], ...]


class RequirementWatch:
    """The requirements of one client's tasks. Owned by its connection."""

    def __init__(self) -> None:
        self.required: set[Requirements] = set()
        self._unmet: set[str] = set()  # the messages in the last reply
        self._printed: set[str] = set()
        self._asked_s = 0.0

    def is_due(self, now_s: float) -> bool:
        """Return whether the caller must send QUERY now."""
        if not self.required or now_s - self._asked_s < ASK_S:
            return False
        self._asked_s = now_s
        return True

    def receive(self, body: bytes) -> None:
        """Handle the reply to QUERY. Print a message once, and only after two replies, because a worker may be starting."""
        rows = msgspec.json.decode(body, type=list[tuple[Requirements, str]])
        unmet = {text for requires, text in rows if requires in self.required}
        for text in (unmet & self._unmet) - self._printed:
            print(f"plesio: tasks wait, because {text}", file=sys.stderr, flush=True)
        self._unmet, self._printed = unmet, unmet & self._unmet
