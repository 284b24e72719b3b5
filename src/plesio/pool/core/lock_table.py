"""The durable state of locks, counters, events and barriers. Does no I/O, and reads no clock.

Locks, read-write locks and semaphores are stored alike: as one `LockHold` for each owner. An owner is a client's thread
or asyncio task. Each hold gets a fencing token, which is greater than all earlier tokens of all locks. So the pool
needs no counter for each lock, and can forget a lock that nobody holds.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

LOCK, RWLOCK, SEMAPHORE = "lock", "rwlock", "semaphore"
COUNTER, EVENT, BARRIER = "counter", "event", "barrier"
HELD = (LOCK, RWLOCK, SEMAPHORE)  # the kinds of lock that an owner acquires and releases
LEASE_S = 5.0  # a client loses its locks after this many seconds of silence; it renews its lease every LEASE_S / 4
ADD, PUT, GET, CHECK = "add", "put", "get", "check"  # what a request can do with a counter or an event
Key = tuple[str, str]  # (kind, name) of a lock, counter, event or barrier


class LockHold(msgspec.Struct, frozen=True, array_like=True):
    """A lock and its owner. `number`: the request's number. `limit`: how many owners can share the lock; 0: no limit."""

    token: int
    client: int
    number: int
    kind: str
    name: str
    owner: str
    shared: bool
    limit: int

    @property
    def key(self) -> Key:
        """The kind and name of the lock."""
        return self.kind, self.name


class ReplyLog(msgspec.Struct):
    """The replies to one client. The client has received the replies to all requests up to `upto`, except those in `but`."""

    upto: int = 0
    but: tuple[int, ...] = ()
    answers: dict[int, int] = {}  # request number -> the value in a reply that the client may have missed

    def is_acknowledged(self, number: int) -> bool:
        """Has the client received the reply to this request? If so, the pool ignores a late copy of the request."""
        return number <= self.upto and number not in self.but

    def acknowledged(self, upto: int, but: tuple[int, ...]) -> ReplyLog:
        """Return a copy of this log without the replies that the client has acknowledged."""
        missing = set(but)
        answers = {n: value for n, value in self.answers.items() if n > upto or n in missing}
        return ReplyLog(upto, but, answers)


class BarrierHistory(msgspec.Struct, frozen=True, array_like=True):
    """The history of a barrier. `generation`: how often all its parties arrived. `at_s`: when they last arrived."""

    generation: int
    at_s: float


class SavedLockTable(msgspec.Struct, array_like=True):
    """A snapshot of a `LockTable`."""

    token: int = 0
    holds: list[LockHold] = []
    values: list[tuple[str, str, int]] = []
    barriers: dict[str, BarrierHistory] = {}
    replies: list[tuple[int, int, tuple[int, ...], list[tuple[int, int]]]] = []


class LockTable:
    """All locks that are held, and all counters and events that are not 0. Only facts change it."""

    def __init__(self) -> None:
        self.token = 0  # the greatest token so far
        self.holds: dict[int, LockHold] = {}  # by token
        self.by_key: dict[Key, dict[int, LockHold]] = {}  # by lock, then by token; the oldest hold comes first
        self.by_client: dict[int, dict[int, LockHold]] = {}  # by client number, then by request number
        self.values: dict[Key, int] = {}  # counters and events that are not 0
        self.barriers: dict[str, BarrierHistory] = {}  # by name
        self.replies: dict[int, ReplyLog] = {}  # by client number

    def add(self, hold: LockHold) -> None:
        """Record that an owner holds a lock."""
        self.token = max(self.token, hold.token)
        self.holds[hold.token] = hold
        self.by_key.setdefault(hold.key, {})[hold.token] = hold
        self.by_client.setdefault(hold.client, {})[hold.number] = hold

    def remove(self, hold: LockHold) -> None:
        """Record that an owner no longer holds a lock."""
        del self.holds[hold.token]
        of_key, of_client = self.by_key[hold.key], self.by_client[hold.client]
        del of_key[hold.token], of_client[hold.number]
        if not of_key:
            del self.by_key[hold.key]
        if not of_client:
            del self.by_client[hold.client]

    def keep_reply(self, client: int, number: int, value: int) -> None:
        """Store a reply until the client acknowledges it. If the request arrives again, the pool only repeats this reply."""
        self.replies.setdefault(client, ReplyLog()).answers[number] = value

    def acknowledge(self, client: int, upto: int, but: tuple[int, ...]) -> None:
        """Remove the stored replies that a client has acknowledged."""
        self.replies[client] = self.replies.get(client, ReplyLog()).acknowledged(upto, but)

    def freeze(self) -> SavedLockTable:
        """Return a snapshot of the table."""
        values = [(kind, name, value) for (kind, name), value in self.values.items()]
        replies = [(client, log.upto, log.but, list(log.answers.items())) for client, log in self.replies.items()]
        return SavedLockTable(self.token, list(self.holds.values()), values, self.barriers, replies)


def thaw(saved: SavedLockTable) -> LockTable:
    """Restore the table from a snapshot."""
    locks = LockTable()
    for hold in saved.holds:
        locks.add(hold)
    locks.token = saved.token
    locks.values = {(kind, name): value for kind, name, value in saved.values}
    locks.barriers = saved.barriers
    locks.replies = {client: ReplyLog(upto, but, dict(answers)) for client, upto, but, answers in saved.replies}
    return locks


def admits(held: Collection[bool], shared: bool, limit: int) -> bool:
    """Can one more owner get the lock now?

    `held`: for each owner that holds the lock, whether it shares the lock.
    `shared`: whether the new owner would share the lock. `limit`: how many owners can share it; 0: no limit.
    """
    if not shared:
        return not held
    return (not limit or len(held) < limit) and all(held)
