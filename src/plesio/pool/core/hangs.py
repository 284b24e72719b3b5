"""Decides which tasks and which receivers of messages hang (invariant I6). Pure.

See docs/decisions/0021-hangs-in-a-pool.md.
"""

from __future__ import annotations

from collections.abc import Iterator

from plesio.pool.core import facts as f
from plesio.pool.core.clients import stop_running
from plesio.pool.core.messages import owner_of
from plesio.pool.core.options import name_of
from plesio.pool.core.schedule import WELL_KNOWN, may_copy, start_copy
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import UNKNOWN_HOLD_S, PoolState, PoolTransaction, ReceiverActivity, SlotSchedule

SHORTEST_S = 30.0  # work that takes less time than this never counts as hung
STALL_S = 10.0  # if the coordinator itself has stood still for this long, that time does not count for a hang
FACTOR = 10.0  # work hangs if it takes this many times as long as the longest work of its kind
HUNG = "hung"  # the reason in the journal


def _overdue(state: PoolState | PoolTransaction) -> Iterator[tuple[SlotSchedule, TaskRecord]]:
    """Yield the slots whose running task seems to hang, each with this task."""
    volatile = state.volatile
    for slot in (*volatile.slots.values(), *volatile.absent.values()):
        spent_s = volatile.ticked_s - max(slot.progress_s, volatile.resumed_s)
        task = state.durable.tasks.records.get(next(iter(slot.tasks), 0))
        if spent_s < SHORTEST_S or task is None or task.id in slot.reports or slot.name in volatile.waiting:
            continue
        fn = task.recipe.fn
        if task.recipe.timeout_s or task.recipe.yields_s or fn in volatile.concurrent:
            continue
        if volatile.measurements.get(fn, 0) >= WELL_KNOWN and spent_s >= FACTOR * volatile.longest_task_s[fn]:
            yield slot, task


def copy_hung_tasks(tx: PoolTransaction) -> None:
    """Run one second copy of each hung task. Stop a copy that hangs too, so that the task blocks only one slot."""
    volatile = tx.volatile
    for slot, task in list(_overdue(tx)):
        if volatile.copies.get(task.id) == slot.name:
            stop_running(tx, task, but=task.owner)
            if (owner := volatile.slots.get(task.owner) or volatile.absent.get(task.owner)) is not None:
                owner.copied_in_vain = task.id
        elif may_copy(tx, slot, task):
            start_copy(tx, task)


def requeue_behind_absent(tx: PoolTransaction) -> None:
    """Requeue the other tasks of a slot whose long task has kept it from reconnecting, as after a restart of the pool."""
    for name, slot in tx.volatile.absent.items():
        is_long = tx.now_s - max(slot.progress_s, tx.volatile.resumed_s) >= SHORTEST_S
        if is_long and (ids := tuple(id for id in tx.tasks.leases.get(name, {}) if id not in slot.tasks)):
            tx.emit(f.TasksReturned(name, ids, "taken back"))


def explain_hung_tasks(state: PoolState) -> Iterator[tuple[TaskRecord, str]]:
    """Yield each hung task with a message for the user."""
    for slot, task in _overdue(state):
        name = name_of(task.id)
        text = f"task {name} on {slot.name} takes far longer than all earlier calls of {task.recipe.fn}"
        yield task, f"{text}; if it hangs, end it with `plesio tasks cancel {name}`"


def requeue_hung_messages(tx: PoolTransaction) -> None:
    """Requeue a client's messages if it has not used that queue for too long, and another client waits on the queue."""
    volatile = tx.volatile
    for session in sorted(volatile.online) if volatile.message_requests else ():
        owner = owner_of(tx.durable.clients[session].number)
        held = tx.tasks.leases.get(owner, {})
        for queue, requests in volatile.message_requests.items() if held else ():
            activity = volatile.receivers.setdefault(session, {}).setdefault(queue, ReceiverActivity(tx.now_s))
            pause_s, longest_s = tx.now_s - max(activity.at_s, volatile.resumed_s), volatile.longest_hold_s.get(queue)
            limit_s = max(SHORTEST_S, activity.hold_s, UNKNOWN_HOLD_S if longest_s is None else FACTOR * longest_s)
            if pause_s <= limit_s or not requests or any(asker == session for asker, _ in requests):
                continue
            if ids := tuple(id for id, message in held.items() if message.recipe.queue == queue):
                tx.emit(f.TasksReturned(owner, ids, HUNG))
                volatile.longest_hold_s[queue] = pause_s  # otherwise a slow message would change hands for ever
            activity.at_s = tx.now_s
