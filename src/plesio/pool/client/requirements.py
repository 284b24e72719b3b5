"""Tells the user when tasks wait because no worker fits them, a queue is paused or full, or a lock stays held."""

from __future__ import annotations

import msgspec

from plesio.pool.client.notices import say
from plesio.pool.core.options import Recipe
from plesio.pool.protocol import Query, paused_key

ASK_S = 3.0  # seconds between two queries
LOCK_REPLIES = 4  # the client reports a wait for a lock, a worker or room when this many replies in a row are the same
SILENT_QUERIES = 7  # a client that waits for messages tells the user after this many queries without a reply
QUERY_NUMBER = -1  # the queries of `ask` have positive numbers
Requirements = tuple[tuple[str, float], ...]


class RequirementWatch:
    """The requirements of one client's tasks, and the queues that it uses. Owned by its connection."""

    def __init__(self) -> None:
        self._required: set[Requirements] = set()
        self._queues: set[Requirements] = set()  # see `paused_key`
        self._unmet: set[str] = set()  # the messages in the last reply
        self._printed: set[str] = set()
        self._lock_waits: dict[str, int] = {}  # by message: how many replies in a row have had it
        self._printed_locks: set[str] = set()
        self._publishes = False
        self._asked_s = 0.0
        self._unanswered = 0  # the queries since the last reply, while the client waited for messages

    def watch_tasks(self, recipe: Recipe) -> None:
        """From now on, tell the user why tasks with this recipe wait."""
        self._required.add(recipe.requires)
        may_move = recipe.origin.given is not None and "queue" not in recipe.origin.given  # see `with_defaults`
        self.watch_queue(None if may_move else recipe.queue)

    def watch_queue(self, name: str | None) -> None:
        """From now on, tell the user if this queue is paused and not empty. None: any queue of tasks."""
        self._queues.add(paused_key(name))

    def watch_room(self) -> None:
        """From now on, tell the user if a full subscription delays this client's messages."""
        self._publishes = True

    def due(self, now_s: float, client: int, consumes: bool) -> list[Query]:
        """Return the query that is due now, if any. `client`: its number. `consumes`: whether it waits for messages."""
        if not (self._queues or self._publishes) or now_s - self._asked_s < ASK_S:
            return []
        self._asked_s = now_s
        self._unanswered += consumes
        if consumes and self._unanswered == SILENT_QUERIES:
            say("no messages can arrive, because the pool does not answer; see its output for the reason")
        return [Query(QUERY_NUMBER, "unmet", str(client))]

    def receive(self, body: bytes) -> None:
        """Handle a reply. Print a message once, and only after two replies, because a worker may be starting."""
        self._unanswered = 0
        rows = msgspec.json.decode(body, type=list[tuple[Requirements | str, str]])
        unmet = {f"tasks wait, because {text}" for requires, text in rows if requires in self._required}
        unmet |= {text for key, text in rows if key in self._queues}
        for text in (unmet & self._unmet) - self._printed:
            say(text)
        self._unmet, self._printed = unmet, unmet & self._unmet
        locks = {text: lock for lock, text in rows if isinstance(lock, str) and lock not in self._printed_locks}
        self._lock_waits = {text: self._lock_waits.get(text, 0) + 1 for text in locks}
        for text, lock in locks.items():
            if self._lock_waits[text] >= LOCK_REPLIES:
                self._printed_locks.add(lock)
                say(text)
