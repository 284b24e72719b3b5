"""Decides which tasks a spare slot runs. Pure.

While a task waits for the pool, its node starts a spare slot: `here.0+` works in place of `here.0`. A spare slot runs only
tasks that are nested deeper than the waiting task. So a thousand waiting parents do not need a thousand processes.

That is not enough if a task waits for an unrelated task, or for a child that needs the parent's GPU. So when all running
tasks wait, the pool unblocks its spare slots: they accept any task, and deeper tasks may use the waiting tasks' resources.
A busy pool may never get there. So while no nested task works, the pool unblocks its spare slots for nested tasks only.
A task then lends its resources only to its own children.
"""

from __future__ import annotations

from plesio.pool.core.options import MAX_DEPTH, SPARE, Recipe, slot_number
from plesio.pool.core.transaction import PoolTransaction, SlotSchedule, VolatilePool

STALL_S = 1.0  # the pool unblocks its spare slots when all running tasks have waited for this long
NESTED_STALL_S = 3.0  # likewise, for nested tasks only
MAX_SPARES = 32  # if this many spare slots of a node are waiting, its spare slots accept only more deeply nested tasks


def accepts(tx: PoolTransaction, spare: SlotSchedule, recipe: Recipe) -> bool:
    """May this spare slot start a task of this recipe now?"""
    if spare.name.removesuffix(SPARE) not in tx.volatile.waiting or recipe.yields_s > 0:
        return False
    if _is_deeper(tx, spare.name.removesuffix(SPARE), recipe):
        return True
    helps = spare.name in tx.volatile.unblocked_for_nested and _has_other_parent(tx, recipe)
    return (helps or spare.name in tx.volatile.unblocked) and not _at_limit(tx.volatile, spare.node)


def _has_other_parent(tx: PoolTransaction, recipe: Recipe) -> bool:
    """Is a child without a waiting sibling among the next tasks of this depth? Siblings would only add waiting processes."""
    if not recipe.depth:
        return False
    parents = {task.recipe.parent_slot for name in tx.volatile.waiting for task in tx.tasks.leases.get(name, {}).values()}
    queues = (ready for key, ready in tx.tasks.ready_queues.items() if key[3] == recipe.depth)
    return any(task.recipe.parent_slot not in parents for ready in queues for task in ready.peek(MAX_SPARES))


def _at_limit(volatile: VolatilePool, node: str) -> bool:
    spares = (slot for slot in volatile.slots.values() if slot.spare and slot.node == node)
    return sum(slot.name in volatile.waiting for slot in spares) >= MAX_SPARES


def explain_stall(volatile: VolatilePool) -> str:
    """Return a warning if all running tasks wait, and each node with a free slot has reached MAX_SPARES. Otherwise ''."""
    free = [slot for slot in volatile.slots.values() if not slot.reserved and slot.name not in volatile.waiting]
    if free and all(slot.name in volatile.unblocked and _at_limit(volatile, slot.node) for slot in free):
        return "the tasks in all slots and spare slots wait for the pool; add workers, or make the waiting tasks async"
    return ""


def _is_deeper(tx: PoolTransaction, name: str, recipe: Recipe) -> bool:
    """Is a task of this recipe nested deeper than the task that waits in the slot `name`?"""
    running, leases = tx.volatile.waiting.get(name), tx.tasks.leases.get(name, {})
    if name not in tx.durable.slots and running in tx.tasks.records:  # a removed slot still runs its requeued task
        leases = {running: tx.tasks.records[running]}
    depths = (task.recipe.depth for task in leases.values() if running in (0, task.id))
    return any(recipe.depth >= min(depth + 1, MAX_DEPTH) for depth in depths)


def lenders(tx: PoolTransaction, slot: SlotSchedule, recipe: Recipe) -> list[str]:
    """Return the waiting slots whose resources a task of this recipe may use on `slot`."""
    if slot.name not in tx.volatile.unblocked:
        base = slot.name.removesuffix(SPARE)
        return [base] if slot.name in tx.volatile.unblocked_for_nested and recipe.parent_slot == slot_number(base) else []
    near = (name for name in tx.volatile.waiting if name in tx.durable.slots and tx.durable.slots[name].node == slot.node)
    outer = [name for name in near if name + SPARE in tx.volatile.unblocked and _is_deeper(tx, name, recipe)]
    chain = [name for name in tx.volatile.waiting if slot.name.startswith(name + SPARE)]
    return outer + chain if _is_deeper(tx, slot.name.removesuffix(SPARE), recipe) else outer


def set_waiting(tx: PoolTransaction, slot: str, running: int | None) -> None:
    """Record which task of a slot waits. 0: one of its concurrent tasks. None: no task."""
    volatile = tx.volatile
    if volatile.waiting.get(slot) != running:
        volatile.unblocked.discard(slot + SPARE)
        volatile.unblocked_for_nested.discard(slot + SPARE)
        volatile.active_s = tx.now_s
        if running is None:
            del volatile.waiting[slot], volatile.waiting_since_s[slot]
        else:
            volatile.waiting[slot], volatile.waiting_since_s[slot] = running, tx.now_s


def unblock(tx: PoolTransaction) -> None:
    """Unblock the spare slots if all tasks wait. Training runs do not count, because they may never end."""
    volatile = tx.volatile
    if not volatile.waiting:
        return
    working = (name for name in volatile.slots if name not in volatile.waiting)
    depths = {x.recipe.depth for name in working for x in tx.tasks.leases.get(name, {}).values() if not x.recipe.yields_s}
    spares = {name: volatile.slots[name + SPARE] for name in volatile.waiting if name + SPARE in volatile.slots}
    if depths:
        volatile.active_s = tx.now_s
    elif tx.now_s - max([volatile.active_s, *(x.progress_s for x in volatile.slots.values() if x.spare)]) > STALL_S:
        volatile.unblocked.update(spare.name for spare in spares.values())
    if any(depths):
        volatile.nested_active_s = tx.now_s
    for name, spare in spares.items():
        if tx.now_s - max(volatile.nested_active_s, volatile.waiting_since_s[name], spare.progress_s) > NESTED_STALL_S:
            volatile.unblocked_for_nested.add(spare.name)
