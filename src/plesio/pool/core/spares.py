"""Decides which tasks a spare slot runs. Pure.

While a task waits for the pool, its node starts a spare slot: `here.0+` works in place of `here.0`. A spare slot runs only
tasks that are nested deeper than the waiting task. So a thousand waiting parents do not need a thousand processes.

That is not enough if a task waits for an unrelated task, or for a child that needs the parent's GPU. So when all running
tasks wait, the pool unblocks its spare slots: they accept any task, and deeper tasks may use the waiting tasks' resources.
"""

from __future__ import annotations

from plesio.pool.core.options import MAX_DEPTH, SPARE, Recipe
from plesio.pool.core.transaction import PoolTransaction, SlotSchedule, VolatilePool

STALL_S = 1.0  # the pool unblocks its spare slots when all running tasks have waited for this long
MAX_SPARES = 32  # if this many spare slots of a node are waiting, its spare slots accept only more deeply nested tasks


def accepts(tx: PoolTransaction, spare: SlotSchedule, recipe: Recipe) -> bool:
    """May this spare slot start a task of this recipe now?"""
    if spare.name.removesuffix(SPARE) not in tx.volatile.waiting or recipe.yields_s > 0:
        return False
    if _is_deeper(tx, spare, recipe):
        return True
    return spare.name in tx.volatile.unblocked and not _at_limit(tx.volatile, spare.node)


def _at_limit(volatile: VolatilePool, node: str) -> bool:
    spares = (slot for slot in volatile.slots.values() if slot.spare and slot.node == node)
    return sum(slot.name in volatile.waiting for slot in spares) >= MAX_SPARES


def explain_stall(volatile: VolatilePool) -> str:
    """Return a message if all tasks wait, and the nodes may start no more spare slots for other tasks. Otherwise ''."""
    free = [slot for slot in volatile.slots.values() if not slot.reserved and slot.name not in volatile.waiting]
    if free and all(slot.name in volatile.unblocked and _at_limit(volatile, slot.node) for slot in free):
        return "the tasks in all slots and spare slots wait for the pool; add workers, or make the waiting tasks async"
    return ""


def _is_deeper(tx: PoolTransaction, spare: SlotSchedule, recipe: Recipe) -> bool:
    name = spare.name.removesuffix(SPARE)
    running, leases = tx.volatile.waiting.get(name), tx.tasks.leases.get(name, {})
    if name not in tx.durable.slots and running in tx.tasks.records:  # a removed slot still runs its requeued task
        leases = {running: tx.tasks.records[running]}
    depths = (task.recipe.depth for task in leases.values() if running in (0, task.id))
    return any(recipe.depth >= min(depth + 1, MAX_DEPTH) for depth in depths)


def lenders(tx: PoolTransaction, slot: SlotSchedule, recipe: Recipe) -> list[str]:
    """Return the waiting slots whose resources a task of this recipe may use on `slot`."""
    if slot.name not in tx.volatile.unblocked or not _is_deeper(tx, slot, recipe):
        return []
    return [name for name in tx.volatile.waiting if slot.name.startswith(name + SPARE)]


def set_waiting(tx: PoolTransaction, slot: str, running: int | None) -> None:
    """Record which task of a slot waits. 0: one of its concurrent tasks. None: no task."""
    volatile = tx.volatile
    if volatile.waiting.get(slot) != running:
        volatile.unblocked.discard(slot + SPARE)
        volatile.active_s = tx.now_s
        if running is None:
            del volatile.waiting[slot]
        else:
            volatile.waiting[slot] = running


def unblock(tx: PoolTransaction) -> None:
    """Unblock the spare slots if all tasks wait. Training runs do not count, because they may never end."""
    volatile = tx.volatile
    working = (name for name in volatile.slots if name not in volatile.waiting)
    tasks = (task for name in working for task in tx.tasks.leases.get(name, {}).values())
    if not volatile.waiting or any(task.recipe.yields_s == 0 for task in tasks):
        volatile.active_s = tx.now_s
    elif (
        tx.now_s - max([volatile.active_s, *(slot.progress_s for slot in volatile.slots.values() if slot.spare)])
        > STALL_S
    ):
        volatile.unblocked.update(name + SPARE for name in volatile.waiting if name + SPARE in volatile.slots)
