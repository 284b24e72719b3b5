"""Counts resources. A node's tags say how much it has; its leased tasks together never require more. Pure.

The use is computed from the leases, so it is still right after a restart of the coordinator.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from plesio.pool.core.options import RESERVED, Recipe
from plesio.pool.core.stimuli import NodeUp
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import PoolTransaction, SlotSchedule, VolatilePool

ROUNDING = 1e-9  # tolerance for rounding errors, so that three tasks that require 0.1 fit into 0.3
OVERUSED = (
    "the tasks on {} use more {!r} than that worker has. This happens if a waiting task lends its resources, and then goes "
    "on before the other task has ended. Give `requires` only to tasks that do not wait for the pool"
)
Use = dict[tuple[str, str], float]  # (node, tag) -> the amount in use


def counted(recipe: Recipe) -> dict[str, float]:
    """Return how much of each resource a leased task uses. Omit tags that begin with RESERVED: they only select a slot."""
    return {tag: amount for tag, amount in recipe.requires if amount > 0 and not tag.startswith(RESERVED)}


def note_unleased(tx: PoolTransaction, heartbeat: NodeUp) -> None:
    """Record the tasks that work in slots that the pool has removed, as after a cut link. They still use resources."""
    running, waiting = zip(heartbeat.slots, heartbeat.running, strict=False), set(heartbeat.waiting)
    ids = {name: id for (name, _), id in running if name not in tx.durable.slots and name not in waiting}
    recipes = ((name, tx.tasks.records[id].recipe) for name, id in ids.items() if id in tx.tasks.records)
    # A task that yields may never end, so it does not count.
    tx.volatile.unleased[heartbeat.node] = {name: x for name, x in recipes if not x.yields_s}


def in_use(tx: PoolTransaction, but: Collection[str] = ()) -> Use:
    """Return what the tasks in all slots use, except the tasks on the slots `but`."""
    use: Use = defaultdict(float)
    for node, recipes in tx.volatile.unleased.items():
        absent = (recipe for name, recipe in recipes.items() if name not in tx.durable.slots)  # others have joined again
        for tag, amount in (entry for recipe in absent for entry in counted(recipe).items()):
            use[node, tag] += amount
    for name, slot in tx.durable.slots.items():
        if slot.tags and name not in but:
            for task in tx.tasks.leases.get(name, {}).values():
                for tag, amount in counted(task.recipe).items() if task.recipe.requires else ():
                    use[slot.node, tag] += amount
    return use


def room(use: Use, slot: SlotSchedule, recipe: Recipe) -> float:
    """Return how many more tasks of this recipe fit on the slot's node. The number may be a fraction, or infinite."""
    amounts = counted(recipe).items()
    shares = ((slot.tags.get(tag, 0.0) - use[slot.node, tag]) / amount + ROUNDING for tag, amount in amounts)
    return min(shares, default=float("inf"))


def explain_overuse(tx: PoolTransaction) -> Iterator[tuple[TaskRecord, str]]:
    """Yield (task, message) for each task that shares a resource. That happens when a lender stops waiting early."""
    use = in_use(tx, tx.volatile.waiting)
    for name, slot in tx.volatile.slots.items():
        for task in tx.tasks.leases.get(name, {}).values() if name not in tx.volatile.waiting and slot.tags else ():
            for tag in counted(task.recipe):
                if use[slot.node, tag] > slot.tags.get(tag, 0.0) * (1 + ROUNDING):
                    yield task, OVERUSED.format(slot.node, tag)


def explain_unmet(volatile: VolatilePool, requires: tuple[tuple[str, float], ...]) -> str:
    """Return a message if no connected worker can meet these requirements, otherwise ''."""
    tags = [f"{tag}={amount:g}" for tag, amount in requires if not tag.startswith(RESERVED)]
    slots = (*volatile.slots.values(), *volatile.absent.values()) if tags or volatile.silent_nodes else ()
    nodes = {slot.node for slot in slots if slot.offers(requires)}
    if nodes and volatile.silent_nodes.issuperset(nodes):
        return f"the `plesio worker` of {min(nodes)} is stopped or hangs, or its link is down; check that machine"
    if nodes or not tags:
        return ""
    return f"no worker has {' and '.join(tags)}; start one with `plesio worker --tag {' --tag '.join(tags)}`"
