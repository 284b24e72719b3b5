"""Handles nodes and slots that connect or disconnect, and slots that finish, fail or return tasks. Pure."""

from __future__ import annotations

from plesio.core.failure_detector import Heartbeats
from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import failures, resources, spares
from plesio.pool.core import stimuli as s
from plesio.pool.core.clients import end_alias, lacks, propagate_end, stop_running
from plesio.pool.core.messages import CLIENT_PREFIX
from plesio.pool.core.options import MAX_NAME, MAX_PROGRESS_BYTES, RESERVED, SPARE, TERMS_SEEN, Recipe, with_defaults
from plesio.pool.core.schedule import LONG_S, note_failure, untried_nodes
from plesio.pool.core.state import SlotRecord
from plesio.pool.core.submissions import find_recipe_problem
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import PoolTransaction, SlotSchedule
from plesio.pool.policies.power_of_two import draw

# The mean pause before a retry is at most MAX_BACKOFF_S, or MAX_GROWTH times `backoff_s` if that is longer.
MAX_BACKOFF_S, MAX_GROWTH = 60.0, 32
# If `retry_for` names one of these classes, the task is also retried after it has exceeded `timeout_s`.
TIMEOUT_CLASSES = ("builtins:TimeoutError", "builtins:Exception")
# These failures only requeue a task that has `yields_s`. Here, CANCELLED means that the pool stopped a single attempt.
PREEMPTED = (failures.CANCELLED, failures.LOST, failures.CRASHED)
NODE_S = 6.0  # a node may connect this much later than its slots, because it can still be waiting for a former leader
IMPORT_AGAIN_S = 10.0  # a node that could not import a function gets no task of it for this long
WEIGHT = 0.3  # weight of the newest measurement in a function's average cost; a slot's speed uses 0.3 * WEIGHT


def node_up(tx: PoolTransaction, stimulus: s.NodeUp) -> None:
    """Record a heartbeat of a node and of its living slots. Remove disconnected slots that the node no longer has."""
    alive = dict(stimulus.slots)
    tx.volatile.silent_nodes.discard(stimulus.node)
    tx.volatile.node_heartbeats.setdefault(stimulus.node, Heartbeats(tx.now_s)).beat(tx.now_s)
    for record in _slots_of(tx, stimulus.node):
        if alive.get(record.name) == record.incarnation:
            tx.heartbeats(record.name).beat(tx.now_s)
        elif record.name not in tx.volatile.slots:
            end_slot(tx, record, "gone")
    for (name, incarnation), id in zip(stimulus.slots, stimulus.slow, strict=False):
        if name in tx.volatile.slots and _find_slot(tx, name, incarnation) is not None:
            tx.volatile.slots[name].slow, tx.volatile.slots[name].blocked = id, name in stimulus.blocked
    for (name, incarnation), id in zip(stimulus.slots, stimulus.running, strict=False):
        if _find_slot(tx, name, incarnation) is not None:
            spares.set_waiting(tx, name, id if name in stimulus.waiting else None)
            _note_absent(tx, tx.durable.slots[name], id)
            if slot := tx.volatile.slots.get(name) or tx.volatile.absent.get(name):
                slot.writing = name in stimulus.writing
        task = tx.tasks.records.get(id)
        if id and (task is None or task.ended):  # the slot still runs an ended task: repeat the order to stop it
            tx.order(e.StopTask(stimulus.node, name, incarnation, id))
    _note_removed_waiting(tx, stimulus)
    resources.note_unleased(tx, stimulus)


def _note_removed_waiting(tx: PoolTransaction, stimulus: s.NodeUp) -> None:
    """Record which removed slots wait, so that their spares run child tasks. A slot rejoins only after its task ends."""
    running = {name: id for (name, _), id in zip(stimulus.slots, stimulus.running, strict=False)}
    for record in _slots_of(tx, stimulus.node):
        if (name := record.name.removesuffix(SPARE)) not in tx.durable.slots:
            spares.set_waiting(tx, name, running.get(name) if name in stimulus.waiting else None)


def _note_absent(tx: PoolTransaction, record: SlotRecord, running: int) -> None:
    """If a slot has no connection but runs the task `running`, remember since when. Only the slot's node reports this."""
    name, absent = record.name, tx.volatile.absent
    if name in tx.volatile.slots or running not in tx.tasks.leases.get(name, {}):
        absent.pop(name, None)
    elif name not in absent or running not in absent[name].tasks:
        absent[name] = SlotSchedule(name, record.node, record.tags, tx.now_s)
        absent[name].tasks[running] = 0.0


def _slots_of(tx: PoolTransaction, node: str) -> list[SlotRecord]:
    return [record for record in tx.durable.slots.values() if record.node == node]


def node_lost(tx: PoolTransaction, stimulus: s.NodeLost) -> None:
    """Remove the slots of a node that disconnected, except slots whose own connection to the pool still exists."""
    tx.volatile.node_heartbeats.pop(stimulus.node, None)
    tx.volatile.unleased.pop(stimulus.node, None)
    tx.volatile.silent_nodes.discard(stimulus.node)
    for record in _slots_of(tx, stimulus.node):
        if record.name not in tx.volatile.slots:
            end_slot(tx, record, "its node is gone")
            tx.volatile.lost_nodes.add(record.node)


def slot_up(tx: PoolTransaction, stimulus: s.SlotUp) -> None:
    """Register a slot. If it reconnected, it keeps its tasks. Tasks that did not arrive are sent to it again."""
    name = stimulus.slot
    if name.startswith(CLIENT_PREFIX) or not 0 < len(name) <= MAX_NAME:
        tx.refuse("a slot", f"its name must have 1 to {MAX_NAME} characters and must not begin with {CLIENT_PREFIX}")
        return
    record = tx.durable.slots.get(name)
    rewound = any(lacks(tx.durable, *seen) for seen in stimulus.seen[-TERMS_SEEN:])
    if record is not None and (rewound or record.incarnation != stimulus.incarnation):
        end_slot(tx, record, "replaced", blameless=rewound)
        record = None
    if rewound:
        tx.order(e.Revoke(name, stimulus.holds, rewound=True))
        return
    if record is None:
        tx.emit(f.SlotJoined(name, stimulus.node, stimulus.incarnation, stimulus.tags))
    record = tx.durable.slots[name]
    tx.volatile.slot_heartbeats[name] = Heartbeats(tx.now_s + (0 if record.node in tx.volatile.node_heartbeats else NODE_S))
    slot = tx.volatile.slots[name] = SlotSchedule(name, record.node, record.tags, tx.now_s)
    tx.volatile.absent.pop(name, None)
    _forget_copies(tx, name)
    holds, leases = set(stimulus.holds), tx.tasks.leases.get(name, {})
    for id in stimulus.holds:
        if id not in leases:
            tx.order(e.Revoke(name, (id,)))
    for task in list(leases.values()):
        slot.tasks[task.id] = LONG_S if task.recipe.yields_s > 0 else 0.0
        slot.backlog_s += slot.tasks[task.id]
        if task.id not in holds:
            tx.to_run.setdefault(name, []).append(task)


def slot_lost(tx: PoolTransaction, stimulus: s.SlotLost) -> None:
    """Handle a slot's lost connection. Remove the slot if its process has exited, or if its node is not connected.

    Otherwise keep the slot for now: it may reconnect, or its node will report that the process is gone.
    """
    record = _find_slot(tx, stimulus.slot, stimulus.incarnation)
    if record is None:
        return
    slot = tx.volatile.slots.pop(record.name, None)
    if slot is not None and slot.exited:
        end_slot(tx, record, failures.LEFT if slot.exited == failures.LEFT else "lost", cause=slot.exit_message)
    elif record.node not in tx.volatile.node_heartbeats:
        end_slot(tx, record, "lost")
        tx.volatile.lost_nodes.add(record.node)


def slot_exited(tx: PoolTransaction, stimulus: s.SlotExited) -> None:
    """Handle the end of a slot's process. Only the running task has failed; the slot's other tasks are requeued.

    If no task was running, the slot's last results may still arrive, so the slot stays until its connection ends.
    """
    record = _find_slot(tx, stimulus.slot, stimulus.incarnation)
    if record is None:
        return
    slot = tx.volatile.slots.get(record.name)
    if slot is not None and not stimulus.running:
        slot.exited, slot.exit_message, slot.leaving = stimulus.kind or failures.CRASHED, stimulus.message, True
        return
    task = tx.tasks.leases.get(record.name, {}).get(stimulus.running)
    if task is not None:
        fail(tx, task, record.name, stimulus.kind, stimulus.message)
    end_slot(tx, record, stimulus.kind, blameless=bool(stimulus.running), cause=stimulus.message)


def end_slot(tx: PoolTransaction, record: SlotRecord, reason: str, blameless: bool = False, cause: str = "") -> None:
    """Remove a slot and requeue its tasks.

    The slot's first task probably ran, and may have killed the slot. A task fails when it is suspected LOSSES times.
    `blameless`: suspect no task of this slot, because the caller has already handled the task that was running.
    `cause`: why the slot's process has ended, if its node has reported that.
    """
    name = record.name
    tx.volatile.slots.pop(name, None)
    tx.volatile.absent.pop(name, None)
    tx.volatile.slot_heartbeats.pop(name, None)
    spares.set_waiting(tx, name, None)
    if name.removesuffix(SPARE) not in tx.durable.slots:
        spares.set_waiting(tx, name.removesuffix(SPARE), None)
    _forget_copies(tx, name)
    tx.volatile.not_importable.clear()  # perhaps only the removed slot could import a function: try all nodes again
    held = list(tx.tasks.leases.get(name, {}).values())
    if held:
        suspect = None if blameless or held[0].recipe.yields_s > 0 else held[0]
        if suspect is not None and suspect.losses + 1 >= failures.LOSSES:
            last = f"; the last time, {cause}. Another task of that process may be the cause" if cause else ""
            die(tx, suspect, name, failures.LOST, f"{failures.LOSSES} workers were lost while they ran this task{last}")
            held.remove(suspect)
            suspect = None
        if held:
            tx.emit(f.TasksReturned(name, tuple(task.id for task in held), "lost", suspect.id if suspect else 0))
    tx.emit(f.SlotEnded(name, record.incarnation, reason))


def _forget_copies(tx: PoolTransaction, slot: str) -> None:
    for id in [id for id, copy in tx.volatile.copies.items() if copy == slot]:
        del tx.volatile.copies[id]


def finished(tx: PoolTransaction, stimulus: s.Finished) -> None:
    """Record the results that a slot sent. If several slots send a result of the same task, the pool keeps the first one."""
    if _find_slot(tx, stimulus.slot, stimulus.incarnation) is None or len(stimulus.ids) != len(stimulus.results):
        return
    _measure(tx, stimulus)
    records, slot = tx.tasks.records, tx.volatile.slots.get(stimulus.slot)
    new = {id: data for id, data in zip(stimulus.ids, stimulus.results, strict=True) if _needs_result(records.get(id))}
    if slot is not None:
        slot.progress_s = tx.now_s
        for id in stimulus.ids:
            slot.drop(id)
    if not new:
        return
    copies, streaks = tx.volatile.copies, tx.volatile.failure_streaks
    for id in new:
        if streaks and slot is not None:
            streaks.get(records[id].recipe.fn, {}).pop(slot.node, None)
        if records[id].owner != stimulus.slot or (copies and id in copies):
            stop_running(tx, records[id], stimulus.slot)
    dependents = tx.tasks.dependents
    waiting = [other for id in new if id in dependents for other in dependents[id]] if dependents else []
    tx.emit(f.TasksDone(stimulus.slot, tuple(new), tuple(new.values()), tx.now_s))
    for id in new:
        tx.report_end(records[id])
    for other in waiting:
        dependent = records.get(other)
        if dependent is not None and dependent.state is TaskState.WAITING and not dependent.recipe.fn:
            end_alias(tx, dependent)


def _needs_result(task: TaskRecord | None) -> bool:
    return task is not None and not task.ended


def _measure(tx: PoolTransaction, stimulus: s.Finished) -> None:
    """Update the estimates of a function's cost and of a slot's speed from the time that these tasks took."""
    n = len(stimulus.ids)
    task = tx.tasks.records.get(stimulus.ids[0]) if n else None
    if task is None or not 0 <= stimulus.busy_s < 1e9:
        return
    fn, cost_s = task.recipe.fn, stimulus.busy_s / n
    tx.volatile.longest_task_s[fn] = max(cost_s, tx.volatile.longest_task_s.get(fn, 0.0))
    known_s = tx.volatile.costs_s.get(fn)
    tx.volatile.measurements[fn] = tx.volatile.measurements.get(fn, 0) + 1
    tx.volatile.measured_calls[fn] = tx.volatile.measured_calls.get(fn, 0) + n
    slot = tx.volatile.slots.get(stimulus.slot)
    if known_s is None:
        tx.volatile.costs_s[fn] = cost_s
        return
    if slot is not None and cost_s > 0:
        if (observe := getattr(tx.policies.placement, "observe", None)) is not None:
            observe(slot, known_s, cost_s)
        speed = min(10.0, max(0.1, known_s / cost_s))
        slot.speed += WEIGHT * 0.3 * (speed - slot.speed)
    tx.volatile.costs_s[fn] = known_s + WEIGHT * (cost_s - known_s)


def failed(tx: PoolTransaction, stimulus: s.Failed) -> None:
    """Handle a failed attempt whose slot is still alive."""
    if _find_slot(tx, stimulus.slot, stimulus.incarnation) is None:
        return
    task, slot = tx.tasks.leases.get(stimulus.slot, {}).get(stimulus.id), tx.volatile.slots.get(stimulus.slot)
    repeated = task is not None and stimulus.defaults is not None and task.recipe.origin.given is None
    if task is not None and (repeated or stimulus.attempt != task.attempt):
        # The report is about an earlier attempt: send the task again, because the slot may lack the present attempt.
        tx.to_run.setdefault(stimulus.slot, []).append(task)
        return
    if slot is not None:
        slot.drop(stimulus.id)
        slot.progress_s = tx.now_s
    if task is not None and stimulus.defaults is not None:
        _apply_defaults(tx, task, stimulus.slot, stimulus.defaults)
    elif task is not None:  # otherwise the task has ended, or another slot has it
        fail(tx, task, stimulus.slot, stimulus.kind, stimulus.message, stimulus.classes, stimulus.exception)


def _apply_defaults(tx: PoolTransaction, task: TaskRecord, slot: str, defaults: Recipe) -> None:
    """Requeue a task that was submitted by name, with the options of its function. End it if they cannot apply."""
    recipe = with_defaults(task.recipe, defaults)
    problem = find_recipe_problem(recipe)
    if any(tag.startswith(RESERVED) for tag, _ in recipe.requires):
        problem = f"no required tag may begin with {RESERVED}"
    if task.key and recipe.queue != task.recipe.queue:
        problem = f"a task with a key cannot change its queue; submit it with the option queue={recipe.queue!r}"
    if problem:
        die(tx, task, slot, failures.NOT_FOUND, f"the options in @plesio.task of {recipe.fn} cannot apply: {problem}")
    else:
        stop_running(tx, task, slot)
        tx.emit(f.TasksReturned(slot, (task.id,), "to apply the options of its @plesio.task", recipe=recipe))


def report_progress(tx: PoolTransaction, stimulus: s.ReportProgress) -> None:
    """Keep the progress of a task while it runs. The progress is not journaled."""
    slot = tx.volatile.slots.get(stimulus.slot)
    if slot is not None and stimulus.id in slot.tasks and len(stimulus.value) <= MAX_PROGRESS_BYTES:
        slot.reports[stimulus.id], slot.reported_s = stimulus.value, tx.now_s


def _may_retry(task: TaskRecord, classes: tuple[str, ...]) -> bool:
    wanted = task.recipe.retry_for
    return task.failures < task.recipe.retries and (not wanted or any(name in classes for name in wanted))


def fail(
    tx: PoolTransaction, task: TaskRecord, slot: str, kind: str, message: str, classes: tuple[str, ...] = (),
    exception: bytes = b"",
) -> None:  # fmt: skip
    """Handle a failed attempt of a leased task: requeue the task, or end it as a dead letter."""
    kind = kind if kind in failures.KINDS else failures.RAISED
    if kind in failures.BY_RETRIES and task.recipe.retries and slot in tx.volatile.slots:
        note_failure(tx, task, tx.volatile.slots[slot])
    if task.recipe.yields_s > 0 and kind in PREEMPTED:
        asked, _ = tx.volatile.yield_requests.pop(slot, (0, 0.0))
        tx.emit(f.TaskYielded(task.id, slot, tx.now_s if asked == task.id else task.queued_s))
    elif kind == failures.NOT_FOUND:
        _try_other_nodes(tx, task, slot, message)
    elif kind in failures.BY_RETRIES and _may_retry(task, TIMEOUT_CLASSES if kind == failures.TIMED_OUT else classes):
        first_s = task.recipe.backoff_s
        spread = 0.5 + draw(task.id, task.failures) / (1 << 64)
        pause_s = min(max(MAX_BACKOFF_S, MAX_GROWTH * first_s), first_s * 2.0 ** min(task.failures, 20)) * spread
        tx.emit(f.AttemptFailed(task.id, slot, kind, message, tx.now_s + pause_s))
    elif kind in failures.BY_CRASHES and task.crashes + 1 < failures.CRASHES:
        tx.emit(f.AttemptFailed(task.id, slot, kind, message, 0.0))
    elif kind == failures.LOST and task.losses + 1 < failures.LOSSES:
        tx.emit(f.TasksReturned(slot, (task.id,), "lost", task.id))
    else:
        die(tx, task, slot, kind, message, exception)


def die(tx: PoolTransaction, task: TaskRecord, slot: str, kind: str, message: str, exception: bytes = b"") -> None:
    """End a task as a dead letter."""
    stop_running(tx, task, slot)
    tx.emit(f.TaskDied(task.id, slot, kind, message, tx.now_s, exception))
    propagate_end(tx, task)


def _try_other_nodes(tx: PoolTransaction, task: TaskRecord, slot: str, message: str) -> None:
    """Requeue a task because the slot's node cannot import its function. End the task if no suitable node can import it."""
    fn, not_importable = task.recipe.fn, tx.volatile.not_importable
    not_importable[tx.durable.slots[slot].node, fn] = task.id, tx.now_s, message
    if not untried_nodes(tx, task.recipe):
        die(tx, task, slot, failures.NOT_FOUND, message)
        tx.volatile.unimportable = fn
        nodes = {other.node for other in tx.volatile.slots.values() if other.offers(task.recipe.requires)}
        for node in nodes:  # forget these failures, because the function may be installed before the next task
            not_importable.pop((node, fn), None)
    else:
        tx.emit(f.TasksReturned(slot, (task.id,), "not importable"))


def forget_failed_imports(tx: PoolTransaction) -> None:
    """Let nodes try again to import functions, because their files may have been updated.

    A node stays excluded while the task that failed there waits for another node.
    Otherwise that task could go from node to node for ever.
    """
    for key, (id, failed_s, _) in list(tx.volatile.not_importable.items()):
        task = tx.tasks.records.get(id)
        waits = task is not None and task.state is TaskState.READY and untried_nodes(tx, task.recipe)
        if tx.now_s - failed_s >= IMPORT_AGAIN_S and not waits:
            del tx.volatile.not_importable[key]


def declare_concurrent(tx: PoolTransaction, stimulus: s.DeclareConcurrent) -> None:
    """Record whether slots can run many tasks of this function at once."""
    if _find_slot(tx, stimulus.slot, stimulus.incarnation) is None:
        return
    if stimulus.concurrent:
        tx.volatile.concurrent.add(stimulus.fn)
    else:
        tx.volatile.concurrent.discard(stimulus.fn)


def return_tasks(tx: PoolTransaction, stimulus: s.ReturnTasks) -> None:
    """Requeue the tasks that a slot returned: it has not started them, or has stopped them after a Revoke."""
    if _find_slot(tx, stimulus.slot, stimulus.incarnation) is None:
        return
    leases, slot = tx.tasks.leases.get(stimulus.slot, {}), tx.volatile.slots.get(stimulus.slot)
    ids = tuple(id for id in dict.fromkeys(stimulus.ids) if id in leases)
    for id in stimulus.ids:
        if slot is not None:
            slot.drop(id)
    if ids:
        tx.emit(f.TasksReturned(stimulus.slot, ids, "returned"))


def slot_leaves(tx: PoolTransaction, stimulus: s.SlotLeaves) -> None:
    """Send no more tasks to a slot that is about to end."""
    slot = tx.volatile.slots.get(stimulus.slot)
    if slot is not None and _find_slot(tx, stimulus.slot, stimulus.incarnation) is not None:
        slot.leaving = True


def end_suspected(tx: PoolTransaction) -> None:
    """Remove slots that have missed their heartbeats. A slot whose process is still alive reconnects."""
    for record in list(tx.durable.slots.values()):
        if tx.heartbeats(record.name).suspected(tx.now_s):
            if record.name in tx.volatile.slots:
                tx.volatile.silent_nodes.add(record.node)
                tx.order(e.Disconnect(record.name))
            end_slot(tx, record, "silent")
            tx.volatile.lost_nodes.add(record.node)


def _find_slot(tx: PoolTransaction, name: str, incarnation: str) -> SlotRecord | None:
    """Return the slot with this name. None: it was removed, or the message came from an earlier process of the slot."""
    record = tx.durable.slots.get(name)
    return record if record is not None and record.incarnation == incarnation else None
