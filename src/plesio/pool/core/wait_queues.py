"""The requests that wait for locks, events and barriers (never journaled), and the detection of deadlocks. Pure.

A request causes a deadlock if it can never be granted, even in the best case. In the best case, every owner that does
not wait releases all its locks. Then the owners that waited for these locks get them and release all theirs, and so on.
An owner that waits for an event or a barrier counts as not waiting, because any client may end that wait. For a
semaphore, it can be enough that one of its owners releases it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import takewhile

import msgspec

from plesio.pool.core.lock_table import BARRIER, EVENT, HELD, LOCK, RWLOCK, SEMAPHORE, Key, LockTable, admits
from plesio.pool.core.options import MAX_NAME

MAX_SHARERS, MAX_PARTIES = 100_000, 10_000  # largest number of owners of a semaphore, and of parties of a barrier

Ticket = tuple[str, int]  # (session id, number of the request that waits)
Owner = tuple[int, str]  # (client number, name of its thread or asyncio task)


class Waiter(msgspec.Struct, frozen=True):
    """A client's thread or asyncio task that waits for a lock, an event or a barrier. Fields: see `Acquire`."""

    session: str
    number: int
    kind: str
    name: str
    client: int
    owner: str
    shared: bool
    limit: int
    task: int = 0
    blocks_task: bool = False
    execution: str = ""

    @property
    def key(self) -> Key:
        """The kind and name of the lock, event or barrier."""
        return self.kind, self.name

    @property
    def ticket(self) -> Ticket:
        """The session id and number of the request that waits."""
        return self.session, self.number

    @property
    def owner_id(self) -> Owner:
        """The client's number and the name of its thread or asyncio task."""
        return self.client, self.owner

    def find_problem(self) -> str:
        """Return why the names or the limit in this request are not valid, or '' if they are valid."""
        if not 0 < len(self.name) <= MAX_NAME or not 0 < len(self.owner) <= MAX_NAME:
            return f"the names of a lock and of its owner must have 1 to {MAX_NAME} characters"
        valid = {
            LOCK: not self.shared and self.limit == 1,
            RWLOCK: self.limit == 0,
            SEMAPHORE: self.shared and 1 <= self.limit <= MAX_SHARERS,
            EVENT: True,
            BARRIER: 1 <= self.limit <= MAX_PARTIES,
        }
        if not valid.get(self.kind, False):
            limits = f"a semaphore needs a limit of 1 to {MAX_SHARERS}, and a barrier 1 to {MAX_PARTIES} parties"
            return f"{self.kind} {self.name!r} cannot have a limit of {self.limit}; {limits}"
        return ""


class WaitQueues:
    """All waiters for locks, events and barriers, in order of arrival. The handlers of stimuli change them."""

    def __init__(self) -> None:
        self.queues: dict[Key, dict[Ticket, Waiter]] = {}  # by lock, event or barrier: waiters in order of arrival
        self.tickets: dict[Ticket, Waiter] = {}
        self.by_owner: dict[Owner, Waiter] = {}

    def add(self, waiter: Waiter) -> None:
        """Add a waiter at the end of its queue."""
        self.queues.setdefault(waiter.key, {})[waiter.ticket] = self.tickets[waiter.ticket] = waiter
        self.by_owner[waiter.owner_id] = waiter

    def remove(self, ticket: Ticket) -> Waiter | None:
        """Remove a waiter and return it. None: there is no such waiter."""
        waiter = self.tickets.pop(ticket, None)
        if waiter is not None:
            queue = self.queues[waiter.key]
            del queue[ticket], self.by_owner[waiter.owner_id]
            if not queue:
                del self.queues[waiter.key]
        return waiter

    def remove_all(self, session: str) -> list[Key]:
        """Remove all waiters of one client, and return the locks, events and barriers for which they waited."""
        waiters = [waiter for waiter in self.tickets.values() if waiter.session == session]
        for waiter in waiters:
            self.remove(waiter.ticket)
        return [waiter.key for waiter in waiters]

    def first(self, key: Key) -> Waiter | None:
        """Return the first waiter for a lock, an event or a barrier, or None."""
        return next(iter(self.queues.get(key, {}).values()), None)

    def waiters(self, key: Key) -> list[Waiter]:
        """Return the waiters for a lock, an event or a barrier, in order of arrival."""
        return list(self.queues.get(key, {}).values())

    def lock_wait(self, owner: Owner) -> Waiter | None:
        """If this owner waits for a lock, return its waiter. Otherwise return None, even if it waits for an event."""
        waiter = self.by_owner.get(owner)
        return waiter if waiter is not None and waiter.kind in HELD else None


Step = tuple[Waiter, Owner, bool]  # (waiter, the blocking owner, True: this owner has the lock, False: it waits ahead)


def find_deadlock(locks: LockTable, waits: WaitQueues, waiter: Waiter) -> list[Step]:
    """Return the cycle of waits that blocks this waiter for ever, starting with this waiter. Empty list: no deadlock."""
    can_continue = _owners_that_can_continue(locks, waits, waiter)
    if can_continue(waiter.owner_id):
        return []
    reached_by: dict[Owner, Step] = {}
    pending = deque([waiter])
    while waiter.owner_id not in reached_by:
        current = pending.popleft()  # never empty: `waiter` has caused the deadlock, so the search reaches it
        for owner, holds in _blockers(locks, waits, current):
            blocked = waits.lock_wait(owner)
            if blocked is not None and not can_continue(owner) and owner not in reached_by:
                reached_by[owner] = (current, owner, holds)
                pending.append(blocked)
    steps = [reached_by[waiter.owner_id]]
    while steps[0][0] is not waiter:
        steps.insert(0, reached_by[steps[0][0].owner_id])
    return steps


def _blockers(locks: LockTable, waits: WaitQueues, waiter: Waiter) -> Iterator[tuple[Owner, bool]]:
    """Yield (owner, True) for each owner that holds the lock, and (owner, False) for each that waits ahead of `waiter`."""
    for hold in locks.by_key.get(waiter.key, {}).values():
        yield (hold.client, hold.owner), True
    for other in waits.waiters(waiter.key):
        if other is waiter:
            return
        yield other.owner_id, False


def _owners_that_can_continue(locks: LockTable, waits: WaitQueues, waiter: Waiter) -> Callable[[Owner], bool]:
    """Return the function `can_continue(owner)`: does the owner's wait end in the best case (see the top of this file)?"""
    queues = {key: waits.waiters(key) for key in _connected_locks(locks, waits, waiter)}
    holds = {key: [((h.client, h.owner), h.shared) for h in locks.by_key.get(key, {}).values()] for key in queues}
    granted: set[Owner] = set()
    free: set[Key] = set()  # locks that no blocked owner holds: all their waiters get them sooner or later

    def can_continue(owner: Owner) -> bool:
        blocked = waits.lock_wait(owner)
        return blocked is None or blocked.key in free or owner in granted

    progress = True
    while progress:
        progress = False
        for key in [key for key in queues if key not in free]:
            held = holds[key] = [(owner, shared) for owner, shared in holds[key] if not can_continue(owner)]
            sharing = [shared for _, shared in held]
            next_owners = takewhile(lambda other: admits(sharing, other.shared, other.limit), queues[key])  # noqa: B023
            admitted = {other.owner_id for other in next_owners} if held else set()
            progress |= not held or not admitted <= granted
            granted.update(admitted)
            if not held:
                free.add(key)
    return can_continue


def _connected_locks(locks: LockTable, waits: WaitQueues, waiter: Waiter) -> list[Key]:
    """Return the lock that this waiter wants, the locks for which the holders of that lock wait, and so on, in any order."""
    found, pending = {waiter.key}, [waiter.key]
    while pending:
        key = pending.pop()
        for hold in locks.by_key.get(key, {}).values():
            blocked = waits.lock_wait((hold.client, hold.owner))
            if blocked is not None and blocked.key not in found:
                found.add(blocked.key)
                pending.append(blocked.key)
    return list(found)
