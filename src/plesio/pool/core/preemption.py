"""Preemption: long tasks leave their slots for tasks of a higher priority, and resume later. Pure.

The pool asks a task to leave its slot, and kills the task only if it does not leave in time. A learner, for example,
sends its last work before it leaves. A task that left its slot is ranked like a newly submitted task, so it cannot take
the slot back from the more urgent task.
"""

from __future__ import annotations

import math

from plesio.pool.core import effects as e
from plesio.pool.core import resources
from plesio.pool.core.schedule import cost_s, fits, may_start, rank, without_broken
from plesio.pool.core.tasks import ReadyQueue, TaskRecord
from plesio.pool.core.transaction import PoolTransaction, SlotSchedule

MIN_WAIT_S = 0.5  # a task waits at least this many seconds before the pool asks a less urgent task to leave its slot
MIN_RUN_S = 5.0  # a task runs for at least this many seconds before the pool asks it to leave its slot
ASK_AGAIN_S = 5.0  # seconds until the pool asks the same task again, because the first request may be lost
WORK_PER_SLOT_S = 1.0  # the pool frees one slot for each WORK_PER_SLOT_S seconds of waiting work


def ask_to_yield(tx: PoolTransaction) -> None:
    """Ask running tasks to leave the slots that more urgent tasks need. Ask the least urgent running tasks first."""
    slots, asked = tx.volatile.absent | tx.volatile.slots, tx.volatile.yield_requests  # nodes can reach absent slots
    for name in [name for name, (id, _) in asked.items() if name not in slots or id not in slots[name].tasks]:
        del asked[name]
    yielding = _yielding_tasks(tx, slots)
    queues = [ready for ready in tx.tasks.ready_queues.values() if ready.for_slots and may_start(tx, ready)]
    for ready in sorted(queues, key=lambda ready: rank(tx, ready)):
        head = ready.head()
        if head is None or tx.now_s - max(head.queued_s, head.due_s) < MIN_WAIT_S:
            continue
        able = [
            slot.name
            for slot in without_broken(tx, [slots[name] for name in yielding], head)
            if yielding[slot.name].recipe.priority < ready.priority and fits(tx, slot, head.recipe)
        ]
        if able and head.recipe.requires:
            able = _with_resources(tx, {name: yielding[name] for name in able}, head)
        able.sort(key=lambda name: (name not in asked, yielding[name].recipe.priority, -slots[name].progress_s))
        for name in able[: _slots_needed(tx, ready, head)]:
            _ask(tx, slots[name], yielding.pop(name))


def _with_resources(tx: PoolTransaction, yielding: dict[str, TaskRecord], urgent: TaskRecord) -> list[str]:
    """Return the slots in `yielding` whose node has resources for the urgent task, or whose task helps to free them."""
    now, later = resources.in_use(tx), resources.in_use(tx, but=yielding)
    tags, found = resources.counted(urgent.recipe).keys(), []
    for name, task in yielding.items():
        use = now if tags.isdisjoint(resources.counted(task.recipe)) else later
        if resources.room(use, tx.volatile.slots.get(name) or tx.volatile.absent[name], urgent.recipe) >= 1:
            found.append(name)
    return found


def _yielding_tasks(tx: PoolTransaction, slots: dict[str, SlotSchedule]) -> dict[str, TaskRecord]:
    """Return, by slot, the running tasks that can leave their slots for other tasks."""
    found = {}
    for name, slot in slots.items():
        task = tx.tasks.leases.get(name, {}).get(next(iter(slot.tasks), 0))
        if task is not None and task.recipe.yields_s > 0 and not slot.leaving:
            found[name] = task
    return found


def _slots_needed(tx: PoolTransaction, ready: ReadyQueue, head: TaskRecord) -> int:
    """Return how many slots the pool should free for the tasks of a ready queue. `head`: the first of these tasks."""
    cost = cost_s(tx, head.recipe)
    return len(ready) if cost is None else min(len(ready), max(1, math.ceil(len(ready) * cost / WORK_PER_SLOT_S)))


def _ask(tx: PoolTransaction, slot: SlotSchedule, task: TaskRecord) -> None:
    _, asked_s = tx.volatile.yield_requests.get(slot.name, (0, -math.inf))
    if tx.now_s - slot.progress_s < MIN_RUN_S or tx.now_s - asked_s < ASK_AGAIN_S:
        return
    tx.volatile.yield_requests[slot.name] = (task.id, tx.now_s)
    incarnation = tx.durable.slots[slot.name].incarnation
    tx.order(e.StopTask(slot.node, slot.name, incarnation, task.id, task.recipe.yields_s))
    tx.order(e.Revoke(slot.name, (task.id,)))
