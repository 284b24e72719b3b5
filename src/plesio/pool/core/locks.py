"""Handles requests to acquire and release locks, and to wait for events and barriers. Pure.

The pool grants a lock in the order of the requests for it. Waiting requests are not durable: a client sends them again
after a reconnection. `lock_leases.py` decides how long a client keeps its locks.
"""

from __future__ import annotations

from collections import Counter

from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.lock_table import BARRIER, EVENT, HELD, LEASE_S, BarrierHistory, Key, LockHold, ReplyLog, admits
from plesio.pool.core.options import MAX_NAME
from plesio.pool.core.state import ClientRecord
from plesio.pool.core.transaction import PoolTransaction, VolatilePool
from plesio.pool.core.wait_queues import Step, Waiter, find_deadlock

MAX_LOCKS = 100_000  # how many locks can be held at once; also how many counters, events and barriers can exist
MAX_WAITS = 10_000  # how many requests can wait at once
FULL = f"the pool has {MAX_LOCKS} counters, events and barriers, which is its limit; set some counters or events to 0"
NO_REPLIES = ReplyLog()


def reply_logs(tx: PoolTransaction, client: ClientRecord) -> tuple[ReplyLog, ReplyLog]:
    """Return two logs of replies to a client: for requests that changed durable state, and for all its other requests."""
    durable = tx.durable.locks.replies.get(client.number, NO_REPLIES)
    return durable, tx.volatile.replies.get(client.session, NO_REPLIES)


def handle_repeat(tx: PoolTransaction, client: ClientRecord, number: int) -> bool:
    """Return whether this request was handled before. If the client may have missed the reply, also send it again."""
    durable, volatile = reply_logs(tx, client)
    if number in durable.answers:
        tx.order(e.SendReply(client.session, number, durable.answers[number]))
        return True
    return durable.is_acknowledged(number) or volatile.is_acknowledged(number) or number in volatile.answers


def ignore_repeats(tx: PoolTransaction, session: str, number: int) -> None:
    """Ignore further copies of a request that changed no durable state, until its client reconnects."""
    tx.volatile.replies.setdefault(session, ReplyLog()).answers[number] = 0


def acquire(tx: PoolTransaction, stimulus: s.Acquire) -> None:
    """Handle a request for a lock, an event or a barrier: grant it, let it wait, or reject it."""
    client, session, number = tx.connected_client(stimulus.session), stimulus.session, stimulus.number
    if client is None:
        return
    hold = tx.durable.locks.by_client.get(client.number, {}).get(number)
    if hold is not None:
        tx.order(e.GrantLock(session, number, hold.token))
    elif not handle_repeat(tx, client, number) and (session, number) not in tx.volatile.waits.tickets:
        waiter = Waiter(
            session, number, stimulus.kind, stimulus.name, client.number, stimulus.owner, stimulus.shared, stimulus.limit,
            stimulus.task, stimulus.blocks_task, stimulus.execution[:MAX_NAME],
        )  # fmt: skip
        problem = _find_problem(tx, waiter)
        if problem:
            _reject(tx, waiter, e.WRONG, problem)
        elif _replace_older_wait(tx, waiter):
            _enqueue(tx, waiter, stimulus.wait)
    tx.volatile.lease_ends_s[client.number] = tx.now_s + LEASE_S


def _replace_older_wait(tx: PoolTransaction, waiter: Waiter) -> bool:
    """Keep only the newest wait of an owner. Return False if `waiter` is not the newest. Otherwise end the older wait."""
    older = tx.volatile.waits.by_owner.get(waiter.owner_id)
    if older is not None and older.number > waiter.number:
        return False
    if older is not None:
        tx.volatile.waits.remove(older.ticket)
        grant_waiters(tx, older.key)
    return True


def _enqueue(tx: PoolTransaction, waiter: Waiter, wait: bool) -> None:
    """Grant a request at once if possible. Otherwise let it wait, or reject it if `wait` is False or there is a deadlock."""
    waits = tx.volatile.waits
    waits.add(waiter)
    if waiter.kind == BARRIER and (task := tx.tasks.records.get(waiter.task)) is not None:
        tx.volatile.use_barriers.add(task.recipe.fn)
    grant_waiters(tx, waiter.key)
    if waiter.ticket not in waits.tickets:
        return
    if not wait:
        waits.remove(waiter.ticket)
        _reject(tx, waiter, e.BUSY, f"{_describe(waiter.key)} is not available now")
    elif waiter.kind in HELD and (steps := find_deadlock(tx.durable.locks, waits, waiter)):
        waits.remove(waiter.ticket)
        _reject(tx, waiter, e.DEADLOCK, _explain(steps))


def _reject(tx: PoolTransaction, waiter: Waiter, code: str, reason: str) -> None:
    ignore_repeats(tx, *waiter.ticket)
    tx.order(e.RejectRequest(*waiter.ticket, code, reason))


def _find_problem(tx: PoolTransaction, waiter: Waiter) -> str:
    """Return why the pool cannot accept this request, or '' if it can."""
    if problem := waiter.find_problem():
        return problem
    waits, locks, key = tx.volatile.waits, tx.durable.locks, waiter.key
    used = next(iter(locks.by_key.get(key, {}).values()), None) or waits.first(key)
    if waiter.kind != EVENT and used is not None and used.limit != waiter.limit:
        return f"{_describe(key)} is in use with a limit of {used.limit}, not {waiter.limit}; use one limit everywhere"
    if len(waits.tickets) >= MAX_WAITS:
        return f"the pool's limit of {MAX_WAITS} waiting requests for locks, events and barriers is reached; try again later"
    if len(locks.holds) >= MAX_LOCKS:
        return f"{MAX_LOCKS} locks are held already, which is the pool's limit; release some of them"
    if waiter.kind == BARRIER and waiter.name not in locks.barriers and is_full(tx):
        return FULL
    return ""


def is_full(tx: PoolTransaction) -> bool:
    """Has the pool reached its limit of counters, events and barriers?"""
    return len(tx.durable.locks.values) + len(tx.durable.locks.barriers) >= MAX_LOCKS


def grant_waiters(tx: PoolTransaction, key: Key) -> None:
    """Answer the waiting requests that this lock, event or barrier no longer blocks."""
    waits = tx.volatile.waits
    first = waits.first(key)
    if first is None:
        return
    if first.kind == EVENT and tx.durable.locks.values.get(key):
        for waiter in waits.waiters(key):
            waits.remove(waiter.ticket)
            tx.order(e.SendReply(*waiter.ticket, 1))
    elif first.kind == BARRIER and len(waits.queues[key]) >= first.limit and count_parties(tx.volatile, key) >= first.limit:
        _pass_barrier(tx, key[1], waits.waiters(key))
    elif first.kind in HELD:
        _grant_lock(tx, key)


def count_parties(volatile: VolatilePool, key: Key) -> int:
    """Return how many parties wait at a barrier. If a task runs twice, only one of its executions counts.

    That happens with a second copy, with the task of a silent worker, and with a thread that runs on after its timeout.
    """
    parties: set[object] = set()
    waits = Counter[tuple[int, str]]()
    for x in volatile.waits.waiters(key):
        waits[x.task, x.execution] += 1
        unknown = x.task if x.task in volatile.copies else x.ticket
        parties.add((x.task, waits[x.task, x.execution]) if x.execution else unknown)
    return len(parties)


def _grant_lock(tx: PoolTransaction, key: Key) -> None:
    locks, waits = tx.durable.locks, tx.volatile.waits
    while (waiter := waits.first(key)) is not None:
        held = [hold.shared for hold in locks.by_key.get(key, {}).values()]
        if not admits(held, waiter.shared, waiter.limit):
            return
        waits.remove(waiter.ticket)
        hold = LockHold(locks.token + 1, waiter.client, waiter.number, *key, waiter.owner, waiter.shared, waiter.limit)
        tx.emit(f.LockAcquired(hold))
        tx.order(e.GrantLock(*waiter.ticket, hold.token))


def _pass_barrier(tx: PoolTransaction, name: str, waiters: list[Waiter]) -> None:
    generation = tx.durable.locks.barriers.get(name, BarrierHistory(0, 0.0)).generation
    parties = tuple((waiter.client, waiter.number) for waiter in waiters)
    tx.emit(f.BarrierPassed(name, generation, parties, tx.now_s))
    for waiter in waiters:
        tx.volatile.waits.remove(waiter.ticket)
        tx.order(e.SendReply(*waiter.ticket, generation))


def release(tx: PoolTransaction, stimulus: s.Release) -> None:
    """Release a lock, or withdraw a waiting request. The reply tells whether the client still held the lock."""
    client, session, number = tx.connected_client(stimulus.session), stimulus.session, stimulus.number
    if client is None or handle_repeat(tx, client, number):
        return
    hold = tx.durable.locks.by_client.get(client.number, {}).get(stimulus.request)
    waiter = tx.volatile.waits.remove((session, stimulus.request))
    if hold is not None:
        tx.emit(f.LockReleased(hold.token, number))
    else:
        ignore_repeats(tx, session, stimulus.request)
    tx.order(e.SendReply(session, number, hold.token if hold is not None else 0, hold is not None))
    for ended in (hold, waiter):
        if ended is not None:
            grant_waiters(tx, ended.key)


def _describe(key: Key) -> str:
    return f"{key[0]} {key[1]!r}"


def _explain(steps: list[Step]) -> str:
    """Return the error message for a deadlock. `steps`: who waits for whom; see `find_deadlock`."""
    words = [
        f"client {waiter.client} ({waiter.owner}) would wait for {_describe(waiter.key)}, "
        + (f"which client {other[0]} ({other[1]}) holds" if holds else f"behind client {other[0]} ({other[1]})")
        for waiter, other, holds in steps
    ]
    return f"this wait would be a deadlock: {'; '.join(words)}. Release your locks, or acquire locks in one fixed order"
