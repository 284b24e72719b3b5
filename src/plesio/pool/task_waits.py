"""Explains to a program why its tasks wait: for a lock, an event, a retry or a rate limit. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from plesio.core.task_states import TaskState
from plesio.pool.core.lock_table import BARRIER, EVENT, HELD, admits
from plesio.pool.core.locks import count_parties
from plesio.pool.core.options import client_of, name_of
from plesio.pool.core.transaction import PoolState
from plesio.pool.core.wait_queues import Owner, Waiter

MAX_NAMED = 5  # a message names at most this many holders
MAX_READ = 200  # `explain_delays` reads at most this many tasks of a list


def _is_stuck(state: PoolState, waiter: Waiter, owner: Owner) -> bool:
    """Is it certain that the waiter's task cannot end while `owner` keeps its locks?"""
    task = state.durable.tasks.records.get(waiter.task)
    if task is None or not waiter.blocks_task or task.recipe.timeout_s or task.id in state.volatile.copies:
        return False
    holds = state.durable.locks.by_key.get(waiter.key, {}).values()
    return not admits([hold.shared for hold in holds if (hold.client, hold.owner) == owner], waiter.shared, waiter.limit)


def explain_deadlock(state: PoolState, id: int, owner: Owner) -> str:
    """Return an explanation if the task certainly cannot end until `owner` releases a lock. Otherwise return ''."""
    records = state.durable.tasks.records
    stuck = {waiter.task: waiter for waiter in state.volatile.waits.by_owner.values() if _is_stuck(state, waiter, owner)}
    pending, seen = [id] if stuck else [], {id}
    while pending:
        task = records.get(pending.pop())
        if task is None or task.ended:
            continue
        if (waiter := stuck.get(task.id)) is not None:
            which = "which" if task.id == id else f"which needs task {name_of(task.id)}, which"
            return (
                f"this wait would be a deadlock: this thread holds {waiter.kind} {waiter.name!r} and waits for task "
                f"{name_of(id)}, {which} waits for this {waiter.kind}; release it before you wait for the task"
            )
        pending.extend(set(task.needs) - seen)
        seen.update(task.needs)
    return ""


def describe_barrier(state: PoolState, waiter: Waiter) -> str:
    """Say how many parties wait at the waiter's barrier."""
    return f"barrier {waiter.name!r}, where {count_parties(state.volatile, waiter.key)} of {waiter.limit} parties have come"


def explain_lock_waits(state: PoolState, client: int) -> list[tuple[str, str]]:
    """Return (lock, message) for each lock, event or barrier that may delay this client's tasks.

    The pool does not know for what a task waits. So while one of the client's tasks waits for the pool, all locks count.
    """
    leases = state.durable.tasks.leases
    waits = any(client_of(id) == client for slot in state.volatile.waiting for id in leases.get(slot, ()))
    found: dict[str, str] = {}
    for waiter in state.volatile.waits.by_owner.values():
        lock = f"{waiter.kind} {waiter.name!r}"
        if waiter.kind == BARRIER and waiter.task and client_of(waiter.task) == client and lock not in found:
            found[lock] = (
                f"task {name_of(waiter.task)} waits at {describe_barrier(state, waiter)}; a task that runs again after a "
                "fault waits there forever if the others have passed already, so give such a wait a timeout"
            )
        if waiter.kind == EVENT and waiter.task and client_of(waiter.task) == client and lock not in found:
            found[lock] = f"task {name_of(waiter.task)} waits until a program or a task sets {lock}"
        if not waiter.task or waiter.kind not in HELD or lock in found:
            continue
        holds = list(state.durable.locks.by_key.get(waiter.key, {}).values())
        if holds and (waits or client_of(waiter.task) == client or any(hold.client == client for hold in holds)):
            found[lock] = (
                f"task {name_of(waiter.task)} waits for {lock}, held by {', '.join(x.owner for x in holds[:MAX_NAMED])} "
                "(host:pid thread); if a holder waits for this task, both wait forever, so release the lock before that wait"
            )
    return list(found.items())


def explain_delays(state: PoolState, client: int) -> Iterator[tuple[str, str]]:
    """Yield a key and a message if a task of this client waits for its retry, or behind a rate limit.

    The client prints a message only if it stays the same for some time, so short waits get none.
    """
    tasks = state.durable.tasks
    for due_s, id in tasks.delayed[:MAX_READ]:
        task = tasks.records.get(id) if client_of(id) == client else None
        if task is not None and task.state is TaskState.READY and task.due_s == due_s and task.failures and task.message:
            show = f"`plesio tasks show {name_of(id)}` gives the error and the remaining time"
            yield "retry", f"task {name_of(id)} has failed, and waits for retry {task.failures}; {show}"
            break
    for ready in tasks.ready_queues.values():
        if not ready.for_slots or ready.head() is None or (settings := tasks.queues[ready.queue].settings).paused:
            continue
        bucket = state.volatile.buckets.get(ready.queue)
        is_limited = settings.rate_per_s > 0 and bucket is not None and bucket.tokens < 1
        if is_limited and any(client_of(task.id) == client for task in ready.peek(MAX_READ)):
            why = f"queue {ready.queue!r} starts at most {settings.rate_per_s:g} per second"
            yield f"rate {ready.queue}", f"tasks wait, because {why}; `plesio queue set` changes that"
