"""Tells the user when tasks wait because no worker has what they require, or because a lock stays held."""

from __future__ import annotations

import sys

import msgspec

from plesio.pool.protocol import Query

ASK_S = 3.0  # seconds between two queries
LOCK_REPLIES = 4  # the client reports a wait for a lock when this many replies in a row have the same task and holders
QUERY_NUMBER = -1  # the queries of `ask` have positive numbers
Requirements = tuple[tuple[str, float], ...]


class RequirementWatch:
    """The requirements of one client's tasks. Owned by its connection."""

    def __init__(self) -> None:
        self.required: set[Requirements] = set()
        self._unmet: set[str] = set()  # the messages in the last reply
        self._printed: set[str] = set()
        self._lock_waits: dict[str, int] = {}  # by message: how many replies in a row have had it
        self._printed_locks: set[str] = set()
        self._asked_s = 0.0

    def due(self, now_s: float, client: int) -> list[Query]:
        """Return the query that the caller must send now, if one is due. `client`: the client's number."""
        if not self.required or now_s - self._asked_s < ASK_S:
            return []
        self._asked_s = now_s
        return [Query(QUERY_NUMBER, "unmet", str(client))]

    def receive(self, body: bytes) -> None:
        """Handle a reply. Print a message once, and only after two replies, because a worker may be starting."""
        rows = msgspec.json.decode(body, type=list[tuple[Requirements | str, str]])
        unmet = {text for requires, text in rows if requires in self.required}
        for text in (unmet & self._unmet) - self._printed:
            print(f"plesio: tasks wait, because {text}", file=sys.stderr, flush=True)
        self._unmet, self._printed = unmet, unmet & self._unmet
        locks = {text: lock for lock, text in rows if isinstance(lock, str) and lock not in self._printed_locks}
        self._lock_waits = {text: self._lock_waits.get(text, 0) + 1 for text in locks}
        for text, lock in locks.items():
            if self._lock_waits[text] >= LOCK_REPLIES:
                self._printed_locks.add(lock)
                print(f"plesio: {text}", file=sys.stderr, flush=True)
