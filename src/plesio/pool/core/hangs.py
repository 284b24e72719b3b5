"""Decides which tasks and which receivers of messages hang. Pure.

See docs/decisions/0021-hangs-in-a-pool.md.

A task can also wait for ever if all slots run concurrent (async or thread) tasks, because only such tasks share a slot.
The pool cannot tell whether a new function is concurrent, so it asks a busy slot to import it. If the function is not
concurrent and its task keeps waiting, the pool tells the user.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core.clients import stop_running
from plesio.pool.core.messages import owner_of
from plesio.pool.core.options import Recipe, name_of
from plesio.pool.core.schedule import WELL_KNOWN, fits, may_copy, start_copy, untried_nodes
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import UNKNOWN_HOLD_S, PoolState, PoolTransaction, ReceiverActivity, SlotSchedule

SHORTEST_S = 30.0  # work that takes less time than this never counts as hung
STALL_S = 10.0  # if the coordinator itself has stood still for this long, that time does not count for a hang
FACTOR = 10.0  # work hangs if it takes this many times as long as the longest work of its kind
HUNG = "hung"  # the reason in the journal
ASK_S = 1.0  # the pool asks only about a task that has waited this long, because an import pauses the slot's coroutines
SAY_S = 30.0  # the user is told when a plain task has waited this long, and its slots have finished no task meanwhile
STUCK_S = 120.0  # likewise, if the slots run plain tasks whose usual time is unknown
COPIED = (
    "task {} takes far longer than all earlier calls of {}, so the pool has started it a second time, on {}; "
    "if such tasks are only slow, or must not run twice, set `timeout_s`"
)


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
        if volatile.measured_calls.get(fn, 0) >= WELL_KNOWN and spent_s >= FACTOR * volatile.longest_task_s[fn]:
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
            if task.id in volatile.copies:
                volatile.for_host.append(COPIED.format(name_of(task.id), task.recipe.fn[:200], volatile.copies[task.id]))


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
        if task.id in state.volatile.copies or slot.copied_in_vain == task.id:
            text += ", so the pool has started it a second time; if it is only slow, check its output, and set `timeout_s`"
        yield task, f"{text}; if it hangs, end it with `plesio tasks cancel {name}`"


def requeue_hung_messages(tx: PoolTransaction) -> None:
    """Requeue the messages that a client holds from a queue if it has been idle there too long, and another client waits."""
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


def ask_about_new_functions(tx: PoolTransaction) -> None:
    """Find out whether waiting tasks can run concurrently: ask one slot to import each new function.

    The slot answers only if the function is concurrent.
    """
    for recipe in _waiting(tx, ASK_S):
        if recipe.fn in tx.volatile.costs_s:
            continue
        slots = [slot for slot in tx.volatile.slots.values() if fits(tx, slot, recipe) and _runs_concurrent(tx, slot)]
        if slots and not any(recipe.fn in slot.asked for slot in slots):
            slots[0].asked.add(recipe.fn)
            tx.order(e.RunTasks(slots[0].name, (e.TaskBatch(recipe.fn, 0.0, (), (), origin=recipe.origin),)))


def explain_blocked(state: PoolState) -> Iterator[tuple[Recipe, str]]:
    """Yield the recipe of each plain task for which concurrent tasks leave no slot, with a message for the user."""
    volatile = state.volatile
    for recipe in _waiting(state, SAY_S):
        slots = [slot for slot in volatile.slots.values() if slot.offers(recipe.requires) and (slot.tasks or not slot.spare)]
        if slots and all(_runs_concurrent(state, x) and volatile.ticked_s - x.progress_s >= SAY_S for x in slots):
            text = f"all slots run long async or thread tasks, and {recipe.fn} needs a slot of its own"
            yield recipe, f"{text}; add workers, or make this function async or a thread task, too"


def explain_stuck(state: PoolState) -> Iterator[tuple[Recipe, str]]:
    """Yield the recipe of each task whose slots all seem stuck, with a message. It needs no measured calls."""
    volatile, tasks = state.volatile, state.durable.tasks
    for ready in tasks.ready_queues.values():
        if (head := ready.head()) is None or not ready.for_slots or tasks.queues[ready.queue].settings.paused:
            continue
        if volatile.ticked_s - max(head.queued_s, head.due_s) < SAY_S:
            continue
        slots = [x for x in volatile.slots.values() if x.offers(ready.requires) and (x.tasks or not x.spare)]
        if not all(x.tasks for x in slots):  # so the task waits for a resource, such as a GPU
            tags = dict(ready.requires).keys()
            slots = [x for x in slots if any(tags & dict(y.recipe.requires) for y in tasks.leases.get(x.name, {}).values())]
        if any(volatile.ticked_s - x.progress_s < STUCK_S for x in slots):
            continue
        if task := min(filter(None, (_stuck_task(state, x) for x in slots)), key=attrgetter("id"), default=None):
            name, minutes = name_of(task.id), f"{STUCK_S / 60:g} minutes"
            text = f"their slots have finished no task for {minutes}. One of them runs {task.recipe.fn} as task {name}"
            yield head.recipe, f"{text}; if it hangs, run `plesio tasks cancel {name}`, and give such tasks a `timeout_s`"


def _stuck_task(state: PoolState, slot: SlotSchedule) -> TaskRecord | None:
    """Return the slot's plain task if it has no limit, awaits no task, and has shown no progress for unusually long."""
    volatile, task = state.volatile, state.durable.tasks.records.get(next(iter(slot.tasks), 0))
    if task is None or task.recipe.timeout_s or task.recipe.yields_s:
        return None
    limit_s = max(STUCK_S, 2 * volatile.longest_task_s.get(task.recipe.fn, 0.0))
    is_long = volatile.ticked_s - max(slot.progress_s, slot.reported_s, volatile.resumed_s) >= limit_s
    return task if is_long and task.recipe.fn not in volatile.concurrent and slot.name not in volatile.waiting else None


def explain_failed_imports(state: PoolState) -> Iterator[tuple[Recipe, str]]:
    """Yield the recipe of each task that waits for a busy node because another node cannot import it, and a message."""
    for (node, fn), (id, failed_s, error) in state.volatile.not_importable.items():
        task = state.durable.tasks.records.get(id)
        if task is None or task.state is not TaskState.READY or state.volatile.ticked_s - failed_s < SAY_S:
            continue
        if others := untried_nodes(state, task.recipe):
            yield task.recipe, f"{node} cannot import {fn}, and {min(others)} is too busy to try it; {node} says: {error}"


def _waiting(state: PoolState | PoolTransaction, least_s: float) -> Iterator[Recipe]:
    """Yield the recipe of each ready queue's next task, if it has waited this long and is not known to be concurrent."""
    volatile, tasks = state.volatile, state.durable.tasks
    for ready in tasks.ready_queues.values() if volatile.concurrent else ():
        head = ready.head()
        if head is None or not ready.for_slots or tasks.queues[ready.queue].settings.paused:
            continue
        if head.recipe.fn not in volatile.concurrent and volatile.ticked_s - max(head.queued_s, head.due_s) >= least_s:
            yield head.recipe


def _runs_concurrent(state: PoolState | PoolTransaction, slot: SlotSchedule) -> bool:
    tasks = state.durable.tasks.leases.get(slot.name, {}).values()
    return any(task.recipe.fn in state.volatile.concurrent for task in tasks)
