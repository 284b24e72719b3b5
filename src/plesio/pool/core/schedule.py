"""The scheduler: it decides which slot gets which tasks. Pure.

While a slot runs a short task, it already receives its next tasks, so that it need not wait for the coordinator. Such a
slot has tasks for at most WINDOW_S seconds, or two tasks of at most SHORT_S seconds each. A long task never waits
behind another task. A plain task never joins coroutines in a slot: it would pause them, and it may wait for one of them.
"""

from __future__ import annotations

import math
from collections import Counter

from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import resources, spares
from plesio.pool.core.options import MAX_PRIORITY, Recipe
from plesio.pool.core.tasks import ReadyQueue, TaskRecord
from plesio.pool.core.transaction import PoolState, PoolTransaction, SlotSchedule, TokenBucket, VolatilePool

WINDOW_S = 0.004  # a slot receives further tasks while all its tasks together take at most this many seconds
WINDOW = 128  # the largest number of tasks that a slot has at once
LONG_S = 1e6  # a task that can yield its slot is assumed to take this many seconds
SHORT_S = 0.02  # a slot with one task receives a second task if each of the two takes at most this many seconds
WELL_KNOWN = 8  # after this many measurements, the cost of a function is considered reliable
BURST = 4096  # a transaction stops leasing after this many tasks, so that the coordinator can read new messages
UNCONFIRMED_S = 5.0  # a stuck slot loses its queued tasks after this time, even if its node names no slow task
STREAK = 3  # a node seems broken for a function if so many different tasks in a row have failed there
AVOID_S = 60.0  # last retries avoid such a node until this long after its last failure
BUSY_S = 600.0  # last retries do not wait for a slot that has finished no task for this long
Rank = tuple[float, int]  # (rank by the ordering policy, order of submission); the lowest rank starts first


def schedule(tx: PoolTransaction) -> None:
    """Lease ready tasks to slots that have room."""
    tx.tasks.enqueue_due(tx.now_s)
    slots = [slot for slot in tx.volatile.slots.values() if _is_open(tx, slot)]
    queues = [ready for ready in tx.tasks.ready_queues.values() if ready.for_slots and may_start(tx, ready)]
    leased = 0
    claimed: set[tuple[str, str]] = set()  # (node, tag) of the resources for which a more urgent task waits
    while queues and slots and leased < BURST:
        queues.sort(key=lambda ready: rank(tx, ready))
        ready = queues[0]
        head = ready.head()
        assert head is not None
        healthy = without_broken(tx, slots, head)
        suitable = _suitable(tx, healthy, head.recipe, claimed)
        count = _lease_next(tx, ready, suitable, rank(tx, queues[1]) if len(queues) > 1 else None)
        leased += count
        if not count and (apart := _set_apart(tx, ready, head, slots)):
            queues = [ready for ready in dict.fromkeys((*queues, apart)) if may_start(tx, ready)]
            continue
        if not count:  # keep less urgent tasks away from the slots and the resources that this task waits for
            for tag in resources.counted(head.recipe):
                claimed.update((slot.node, tag) for slot in healthy if fits(tx, slot, head.recipe))
            slots = [slot for slot in slots if slot not in suitable]
        queues = [ready for ready in queues[not count :] if may_start(tx, ready)]
    for key in [key for key, ready in tx.tasks.ready_queues.items() if ready.head() is None]:
        del tx.tasks.ready_queues[key]


def _set_apart(tx: PoolTransaction, ready: ReadyQueue, head: TaskRecord, slots: list[SlotSchedule]) -> ReadyQueue | None:
    """If a slot cannot import the function of a queue's next tasks, move these to a queue of their own, and return it."""
    fn, failed = head.recipe.fn, tx.volatile.not_importable
    if not failed or not any((slot.node, fn) in failed for slot in slots):
        return None
    apart = tx.tasks.ready_queue(head, apart=True)
    while apart is not ready and (task := ready.head()) is not None and task.recipe.fn == fn:
        ready.pop()
        apart.add(task)
    return None if apart is ready else apart


def untried_nodes(state: PoolState | PoolTransaction, recipe: Recipe) -> set[str]:
    """Return the nodes that may yet import a function. A replica never frees its slot, so that slot does not count."""
    slots, leases = state.volatile.slots.values(), state.durable.tasks.leases
    able = (slot for slot in slots if not slot.spare and slot.offers(recipe.requires))
    nodes = {slot.node for slot in able if not any(_never_yields(task) for task in leases.get(slot.name, {}).values())}
    return {node for node in nodes if (node, recipe.fn) not in state.volatile.not_importable}


def _never_yields(task: TaskRecord) -> bool:
    return task.recipe.priority == MAX_PRIORITY and task.recipe.yields_s > 0


def note_failure(tx: PoolTransaction, task: TaskRecord, slot: SlotSchedule) -> None:
    """Remember where an attempt has failed, so that retries can avoid that node."""
    streaks = tx.volatile.failure_streaks.setdefault(task.recipe.fn, {})
    count, _ = streaks.get(slot.node, (0, 0.0))
    streaks[slot.node] = count + (slot.node not in _tried_nodes(tx, task)), tx.now_s
    slot.failed.append(task.id)


def _tried_nodes(tx: PoolTransaction, task: TaskRecord) -> set[str]:
    return {slot.node for slot in tx.volatile.slots.values() if task.id in slot.failed} if task.failures else set()


def avoided_nodes(volatile: VolatilePool, task: TaskRecord, now_s: float) -> set[str]:
    """For a task's last retry, return the nodes where its function keeps failing, unless no other node can run it.

    A node with a full disk fails at once, and so it is always free. It would use up the retries of a whole backlog.
    """
    if not task.is_last_retry:
        return set()
    streaks = volatile.failure_streaks.get(task.recipe.fn, {})
    broken = {node for node, (count, last_s) in streaks.items() if count >= STREAK and now_s - last_s < AVOID_S}
    soon = (x for x in volatile.slots.values() if not x.tasks or (x.backlog_s < LONG_S and now_s - x.progress_s < BUSY_S))
    able = {x.node for x in soon if not (x.leaving or x.spare) and x.offers(task.recipe.requires)}
    others = able - broken - volatile.silent_nodes
    return broken if any((node, task.recipe.fn) not in volatile.not_importable for node in others) else set()


def without_broken(tx: PoolTransaction, slots: list[SlotSchedule], task: TaskRecord) -> list[SlotSchedule]:
    avoided = avoided_nodes(tx.volatile, task, tx.now_s)
    return [slot for slot in slots if slot.node not in avoided] if avoided else slots


def _suitable(
    tx: PoolTransaction, slots: list[SlotSchedule], recipe: Recipe, claimed: set[tuple[str, str]]
) -> dict[SlotSchedule, int]:
    """Return the slots that can run tasks of this recipe, each with the number of tasks for which resources are free."""
    found = {slot: WINDOW for slot in slots if fits(tx, slot, recipe)}
    if not recipe.requires or not found:
        return found
    use, tags = resources.in_use(tx), resources.counted(recipe)
    for slot in list(found):
        lenders = spares.lenders(tx, slot, recipe)
        room = resources.room(resources.in_use(tx, lenders) if lenders else use, slot, recipe)
        # A spare slot ignores claims, because a waiting task frees its resources only after its children have run.
        if room >= 1 and (slot.spare or claimed.isdisjoint((slot.node, tag) for tag in tags)):
            found[slot] = int(min(WINDOW, room))
        else:
            del found[slot]
    return found


def may_start(tx: PoolTransaction, ready: ReadyQueue) -> bool:
    """Can the next task of this ready queue start? Not if the queue is empty, paused or at its rate limit."""
    if ready.head() is None:
        return False
    settings = tx.tasks.queues[ready.queue].settings
    return not settings.paused and _allowed(tx, ready.queue, settings.rate_per_s) > 0


def _allowed(tx: PoolTransaction, queue: str, rate_per_s: float) -> int:
    """Return how many tasks of a queue can start now without exceeding its rate limit."""
    if rate_per_s <= 0:
        return WINDOW
    capacity = max(1.0, rate_per_s * 0.1)
    bucket = tx.volatile.buckets.setdefault(queue, TokenBucket(1.0, tx.now_s))
    bucket.tokens = min(capacity, bucket.tokens + max(0.0, tx.now_s - bucket.at_s) * rate_per_s)
    bucket.at_s = tx.now_s
    return int(bucket.tokens)


def rank(tx: PoolTransaction, ready: ReadyQueue) -> Rank:
    """Return the rank of the next task of a ready queue, which must not be empty.

    A long task of the highest priority, such as a replica, starts first under every policy. The backlog may wait for it.
    """
    head = ready.head()
    assert head is not None
    if _never_yields(head):
        return -math.inf, head.order
    return tx.policies.order.rank(ready.priority, head.queued_s), head.order


def _lease_next(tx: PoolTransaction, ready: ReadyQueue, slots: dict[SlotSchedule, int], next_rank: Rank | None) -> int:
    """Lease the next tasks of a ready queue to one slot, and return how many tasks were leased.

    Stop when the slot is full or has its share of the queue's tasks, when the queue reaches its rate limit, or when the
    next task has another recipe. After the first task, stop also when another queue's next task should start earlier.
    `next_rank`: the rank of that task; None: there is no other queue. `slots`: see `_suitable`.
    """
    head = ready.head()
    assert head is not None
    recipe = head.recipe
    each_s, well_known = cost_s(tx, recipe), tx.volatile.measurements.get(recipe.fn, 0) >= WELL_KNOWN
    able = [slot for slot in slots if _has_room(slot, each_s, well_known)]
    if recipe.fn not in tx.volatile.concurrent:
        able = [slot for slot in able if slot.reserved or not _may_run_coroutines(slot)]
    if not able:
        return 0
    if tried := _tried_nodes(tx, head):  # the machine may be the cause, as with a full disk
        able = [slot for slot in able if slot.node not in tried] or able
    if _never_yields(head):  # replicas on one machine would fail together
        leases = ((x.node, task) for x in tx.volatile.slots.values() for task in tx.tasks.leases.get(x.name, {}).values())
        replicas = Counter(node for node, task in leases if _never_yields(task))
        fewest = min(replicas[slot.node] for slot in able)
        able = [slot for slot in able if replicas[slot.node] == fewest]
    tx.volatile.placements += 1
    slot = able[tx.policies.placement.choose(able, each_s or 0.0, tx.volatile.placements)]
    share = max(1, len(ready) // (2 * len(able)))
    rate_per_s = tx.tasks.queues[ready.queue].settings.rate_per_s
    most = min(share, slots[slot], _allowed(tx, ready.queue, rate_per_s))
    order = tx.policies.order
    tasks: list[TaskRecord] = []
    if not slot.tasks:
        slot.progress_s = tx.now_s
    while len(tasks) < most and _has_room(slot, each_s, well_known):
        task = ready.head()
        if task is None or task.recipe is not recipe:
            break
        if tasks and next_rank is not None and (order.rank(ready.priority, task.queued_s), task.order) > next_rank:
            break
        ready.pop()
        tasks.append(task)
        slot.tasks[task.id] = each_s or 0.0
        slot.backlog_s += each_s or 0.0
    tx.emit(f.TasksLeased(slot.name, tuple([task.id for task in tasks])))
    tx.to_run.setdefault(slot.name, []).extend(tasks)
    if rate_per_s > 0:
        tx.volatile.buckets[ready.queue].tokens -= len(tasks)
    return len(tasks)


def cost_s(tx: PoolTransaction, recipe: Recipe) -> float | None:
    """Return how many seconds a task occupies a slot. 0: other tasks can run beside it. None: nothing was measured yet."""
    if recipe.fn in tx.volatile.concurrent:
        return 0.0
    return LONG_S if recipe.yields_s > 0 else tx.volatile.costs_s.get(recipe.fn)


def fits(tx: PoolTransaction, slot: SlotSchedule, recipe: Recipe) -> bool:
    """Does the slot offer what the task requires, and can its node import the function?"""
    if not slot.offers(recipe.requires) or (slot.spare and not spares.accepts(tx, slot, recipe)):
        return False
    return not tx.volatile.not_importable or (slot.node, recipe.fn) not in tx.volatile.not_importable


def _has_room(slot: SlotSchedule, cost_s: float | None, well_known: bool) -> bool:
    """Can the slot take one more task? An idle slot always can. For a busy slot, see the limits at the top of this file."""
    if not slot.tasks or slot.reserved:
        return True
    if cost_s is None or len(slot.tasks) >= WINDOW:
        return False
    one_more = well_known and len(slot.tasks) == 1 and max(slot.backlog_s, cost_s) <= SHORT_S
    return slot.backlog_s + cost_s <= WINDOW_S or one_more


def _may_run_coroutines(slot: SlotSchedule) -> bool:
    """Does the slot have a task that is concurrent, or whose function is still unknown? Both have the cost 0."""
    return 0.0 in slot.tasks.values()


def _stays(tx: PoolTransaction, slot: SlotSchedule) -> bool:
    return not slot.leaving and slot.node not in tx.volatile.silent_nodes


def _is_open(tx: PoolTransaction, slot: SlotSchedule) -> bool:
    """Can the slot receive any tasks now? Not if it is full, stuck, blocked or about to end, or if its node is silent."""
    return _stays(tx, slot) and len(slot.tasks) < WINDOW and not (slot.blocked or _is_stuck(tx, slot))


def _is_stuck(tx: PoolTransaction, slot: SlotSchedule) -> bool:
    """Return whether a task blocks the slot: it waits for the pool, or it is first in line and has run too long.

    A concurrent task never counts here, because the pool cannot tell which tasks of its slot have started.
    """
    if tx.volatile.waiting.get(slot.name) in slot.tasks:
        return True
    if slot.reserved or not tx.policies.stealing.is_stuck(len(slot.tasks), tx.now_s - slot.progress_s):
        return False
    first = tx.tasks.records.get(next(iter(slot.tasks)))
    return first is None or first.recipe.fn not in tx.volatile.concurrent


def rebalance(tx: PoolTransaction) -> None:
    """Work stealing: revoke and requeue the tasks that wait behind a stuck task, so that other slots can run them."""
    for slot in tx.volatile.slots.values():
        if len(slot.tasks) > 1 and _is_stuck(tx, slot):
            leases, behind = tx.tasks.leases.get(slot.name, {}), _not_started(tx, slot)
            ids = tuple(id for id in behind if id in leases)
            for id in behind:
                slot.drop(id)
            if ids:
                tx.order(e.Revoke(slot.name, ids, requeued=True))
                tx.emit(f.TasksReturned(slot.name, ids, "taken back"))


def _not_started(tx: PoolTransaction, slot: SlotSchedule) -> list[int]:
    """Return the tasks that a stuck slot has not started. Only its node knows them, because results can be delayed."""
    order = list(slot.tasks)
    for running in (tx.volatile.waiting.get(slot.name, 0), slot.slow):
        if running in slot.tasks:
            return order[order.index(running) + 1 :]
    return order[1:] if tx.now_s - slot.progress_s > UNCONFIRMED_S else []


def speculate(tx: PoolTransaction) -> None:
    """Run second copies of unusually slow tasks on idle slots. The pool uses the result that arrives first.

    The method is LATE, by Zaharia and others, 2008. Only tasks with `retries` get a copy: they expect to run again.
    """
    slots, copies, policy = tx.volatile.slots, tx.volatile.copies, tx.policies.speculation
    room = policy.room(len(slots), len(copies))
    if room <= 0 or all(slot.tasks for slot in slots.values()):
        return
    stragglers: list[tuple[float, TaskRecord]] = []
    for slot in slots.values():
        task = tx.tasks.records.get(next(iter(slot.tasks), 0))
        if task is None or not task.recipe.retries or not may_copy(tx, slot, task):
            continue
        usual_s = None if task.recipe.fn in tx.volatile.concurrent else tx.volatile.costs_s.get(task.recipe.fn)
        spent_s = tx.now_s - slot.progress_s
        if usual_s is not None and policy.is_straggler(usual_s, spent_s):
            stragglers.append((spent_s, task))
    for _, task in sorted(stragglers, key=lambda x: -x[0])[:room]:
        start_copy(tx, task)


def may_copy(tx: PoolTransaction, slot: SlotSchedule, task: TaskRecord) -> bool:
    """May another slot run a second copy of the task that this slot runs?"""
    if task.state is not TaskState.LEASED or task.owner != slot.name or task.id in tx.volatile.copies:
        return False
    if slot.writing:  # a copy could empty the file that the task is writing
        return False
    # A copy must not be one more learner or party, submit the same children again, or use resources without a lease.
    harmful = task.recipe.yields_s > 0 or slot.name in tx.volatile.waiting or resources.counted(task.recipe)
    return not harmful and task.recipe.fn not in tx.volatile.use_barriers and slot.copied_in_vain != task.id


def start_copy(tx: PoolTransaction, task: TaskRecord) -> None:
    """Send a second copy of a task to the fastest idle slot that can run it, if there is one."""
    idle = [slot for slot in tx.volatile.slots.values() if not slot.tasks and _stays(tx, slot)]
    if able := [slot for slot in idle if fits(tx, slot, task.recipe)]:
        slot = max(able, key=lambda slot: slot.speed)
        tx.volatile.copies[task.id] = slot.name
        slot.tasks[task.id] = tx.volatile.costs_s[task.recipe.fn]
        slot.progress_s = tx.now_s
        tx.to_run.setdefault(slot.name, []).append(task)
