"""Handles clients that connect or disconnect, and their requests to await, cancel or revive tasks. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any

from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import failures, lock_leases, messages
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import MESSAGE, client_of, name_of
from plesio.pool.core.retention import explain_missing
from plesio.pool.core.state import DurablePool
from plesio.pool.core.tasks import FAILED, TaskRecord, TaskTable
from plesio.pool.core.transaction import PoolTransaction

CLIENTS_KEPT = 1024  # how many clients the pool remembers; a forgotten client gets a new number when it reconnects
TOKENS_PER_S = 1_000_000  # more than a pool can grant; tokens stay below 2**53, which JavaScript needs, until the year 2255
TOKEN_GAP = 10_000_000  # how many tokens a leader skips if its clock is behind the newest token
BLOCK, BLOCKS = 1_000_000, 999_999  # the size and count of the blocks of task numbers; a client may pass its block's end
MAX_WARNING = 2000  # characters
_ORDER = attrgetter("order")


def pass_warning(tx: PoolTransaction, stimulus: s.WarnOfTask) -> None:
    """Send a slot's warning to the task's client, or else to the pool's host. The warning is not journaled."""
    slot, session = tx.volatile.slots.get(stimulus.slot), tx.durable.sessions.get(client_of(stimulus.id), "")
    if slot is None or stimulus.id not in slot.tasks:
        return
    if session in tx.volatile.online:
        tx.order(e.SendWarning(session, stimulus.text[:MAX_WARNING]))
    else:
        tx.volatile.for_host.append(f"the worker {slot.node[:200]} says: {stimulus.text[:MAX_WARNING]}")


def start_numbers(tx: PoolTransaction, stimulus: s.StartNumbers) -> None:
    """Choose where the lock tokens and the task numbers of this leadership begin, because the journal may be a backup.

    A journal cannot show that it is old. So tokens continue from the date, and task numbers begin in a random block.
    """
    newest, by_date = tx.durable.locks.token, int(stimulus.date_s * TOKENS_PER_S)
    tx.emit(f.NumbersStarted(stimulus.term, by_date if by_date > newest else newest + TOKEN_GAP))
    tx.volatile.task_offset = (stimulus.term % BLOCKS + 1) * BLOCK if stimulus.skips_tasks else 0
    tx.volatile.newest_copy = tx.volatile.task_offset


def lacks(state: DurablePool, term: int, seen: int) -> bool:
    """Does the journal lack facts that a client has seen? For the arguments, see `ClientUp`."""
    end = state.facts
    for known, began in reversed(state.terms):
        if known == term:
            return seen > end
        end = began
    return term != 0


def client_up(tx: PoolTransaction, stimulus: s.ClientUp) -> None:
    """Register a client that connected, and tell it its number. The number stays the same after a reconnection."""
    session = stimulus.session
    if not 16 <= len(session) <= 64:
        tx.refuse("a client", "its session id must have 16 to 64 characters")
        return
    if session not in tx.durable.clients:
        forgotten = _client_to_forget(tx)
        lock_leases.end_leases(tx, {forgotten: "the pool forgot this client to make room for newer ones"})
        if forgotten:
            messages.requeue(tx, tx.durable.clients[tx.durable.sessions[forgotten]], "lost")
            tx.volatile.left_s.pop(forgotten, None)
        tx.emit(f.ClientJoined(tx.durable.newest_client + 1, session, forgotten))
    client = tx.durable.clients[session]
    if rewound := lacks(tx.durable, stimulus.term, stimulus.seen):  # the client may have released these locks
        lock_leases.end_leases(tx, {client.number: "the journal lacks facts that the client has seen"})
    tx.volatile.online.add(session)
    messages.client_up(tx, client, stimulus.holds)
    lock_leases.client_up(tx, session)
    tx.volatile.postponed.pop(session, None)
    if not stimulus.resubmits:
        tx.volatile.never_resubmit.add(session)
    term = tx.durable.terms[-1][0] if tx.durable.terms else 0
    offset = tx.volatile.task_offset
    tx.order(e.WelcomeClient(session, client.number, client.known, term, offset, rewound, tx.durable.first_term))


def _client_to_forget(tx: PoolTransaction) -> int:
    """If the pool remembers too many clients, return the one that has been disconnected for longest. Otherwise return 0.

    A client with unfinished tasks or with messages is chosen last, because it may reconnect.
    """
    if len(tx.durable.clients) < CLIENTS_KEPT:
        return 0
    offline = {c.number for c in tx.durable.clients.values() if c.session not in tx.volatile.online}
    busy = {client_of(id) for id, task in tx.tasks.records.items() if task.recipe.fn != MESSAGE and not task.ended}
    idle = {number for number in offline - busy if not tx.tasks.leases.get(messages.owner_of(number))} or offline
    if unseen := sorted(idle - tx.volatile.left_s.keys()):
        # These clients have not connected since a restart. The oldest are long-lived, and the newest may still run.
        return unseen[(len(unseen) - 1) // 2]
    return min(idle, key=lambda number: (tx.volatile.left_s[number], number), default=0)


def client_lost(tx: PoolTransaction, stimulus: s.ClientLost) -> None:
    """End the waiting requests of a client that lost its connection. It repeats them when it reconnects. Its tasks go on."""
    tx.volatile.online.discard(stimulus.session)
    if (client := tx.durable.clients.get(stimulus.session)) is not None:
        tx.volatile.left_s[client.number] = tx.now_s
    tx.volatile.room_claims.remove_client(stimulus.session)
    messages.client_lost(tx, stimulus.session)
    lock_leases.client_lost(tx, stimulus.session)
    tx.volatile.postponed.pop(stimulus.session, None)
    tx.volatile.never_resubmit.discard(stimulus.session)
    for id in [id for id, sessions in tx.volatile.watchers.items() if stimulus.session in sessions]:
        tx.volatile.watchers[id].discard(stimulus.session)
        if not tx.volatile.watchers[id]:
            del tx.volatile.watchers[id]


def once(handler: Callable[[PoolTransaction, Any], None]) -> Callable[[PoolTransaction, s.Command], None]:
    """Return a handler that ignores a repeated command. A repetition could undo other clients' later work."""

    def handle(tx: PoolTransaction, command: s.Command) -> None:
        if command.request_id not in tx.durable.request_ids:
            if command.request_id:
                tx.emit(f.CommandHandled(command.request_id))
            handler(tx, command)

    return handle


def await_tasks(tx: PoolTransaction, stimulus: s.AwaitTasks) -> None:
    """Send a client the outcome of each task that it awaits: now if the task has ended, otherwise as soon as it ends."""
    if stimulus.session in tx.volatile.online:
        for id in send_known_outcomes(tx, stimulus.session, stimulus.ids):
            tx.volatile.watchers.setdefault(id, set()).add(stimulus.session)


def send_known_outcomes(tx: PoolTransaction, session: str, ids: Sequence[int]) -> list[int]:
    """Send a client the outcomes of those tasks in `ids` that have ended. Return the ids of the unfinished tasks."""
    others = []
    for id in ids:
        task = tx.tasks.records.get(id)
        if task is None:
            tx.order(e.SendFailure(session, id, failures.FORGOTTEN, explain_missing(id)))
        elif task.ended:
            tx.send_outcome(session, task)
        else:
            others.append(id)
    return others


def cancel(tx: PoolTransaction, stimulus: s.Cancel) -> None:
    """Cancel tasks, and stop them on the slots that run them."""
    tasks = [tx.tasks.records[id] for id in dict.fromkeys(stimulus.ids) if id in tx.tasks.records]
    tasks = [task for task in tasks if not task.ended]
    for task in tasks:
        stop_running(tx, task)
    if tasks:
        tx.emit(f.TasksCancelled(tuple(task.id for task in tasks), tx.now_s))
        for task in tasks:
            propagate_end(tx, task)


def stop_running(tx: PoolTransaction, task: TaskRecord, but: str = "") -> None:
    """Stop a task on every slot that runs it, except on the slot `but`."""
    for name in {task.owner, tx.volatile.copies.pop(task.id, "")} - {"", but}:
        slot, record = tx.volatile.slots.get(name), tx.durable.slots.get(name)
        if record is not None:
            tx.order(e.Revoke(name, (task.id,)))
            tx.order(e.StopTask(record.node, name, record.incarnation, task.id, task.recipe.yields_s))
        if slot is not None:
            slot.drop(task.id)


def propagate_end(tx: PoolTransaction, task: TaskRecord) -> None:
    """Tell the clients how a task ended. If it failed or was cancelled, the tasks that need its result fail, too."""
    pending = deque([task])
    while pending:
        task = pending.popleft()
        tx.report_end(task)
        if task.state is TaskState.DONE:
            continue
        for id in tx.tasks.dependents.pop(task.id, ()):
            dependent = tx.tasks.records.get(id)
            if dependent is not None and dependent.state is TaskState.WAITING:
                fail_dependent(tx, dependent, task)
                pending.append(dependent)


def fail_dependent(tx: PoolTransaction, task: TaskRecord, failed: TaskRecord) -> None:
    """End a task that needs the result of the task `failed`. An alias (see submissions.py) gets the error of `failed`."""
    kind, message = failed.kind, failed.message
    if task.recipe.fn and kind != failures.NEEDED:  # name only the first failure, because a chain can be long
        kind, message = failures.NEEDED, f"the task needs task {name_of(failed.id)}, which failed ({kind}): {message}"
    tx.emit(f.TaskDied(task.id, "", kind, message, tx.now_s, failed.exception))


def end_alias(tx: PoolTransaction, alias: TaskRecord) -> None:
    """Complete an alias with the result of its original. The top of submissions.py explains aliases."""
    original = tx.tasks.records[alias.needs[0]]
    tx.emit(f.TasksDone("", (alias.id,), (original.result,), tx.now_s))
    propagate_end(tx, alias)


def revive(tx: PoolTransaction, stimulus: s.Revive) -> None:
    """Requeue tasks that failed for good, as far as that is possible."""
    records = tx.tasks.records
    for id in revivable(tx.tasks, [records[id] for id in stimulus.ids if id in records]):
        tx.emit(f.TaskRevived(id, tx.now_s))


def revivable(tasks: TaskTable, candidates: Sequence[TaskRecord]) -> list[int]:
    """Return the ids of the dead letters that can be revived together, the oldest first.

    No other task may have taken a dead letter's key. Of several dead letters with one key, only the newest is revived.
    Each task that a dead letter needs must not have failed, or must be revived, too.
    """
    dead = sorted((task for task in candidates if task.state is TaskState.DEAD and task.recipe.fn), key=_ORDER)
    one_per_key = {(task.recipe.queue, task.key or task.id): task for task in dead}
    revived: dict[int, None] = {}
    for task in sorted(one_per_key.values(), key=_ORDER):  # a task needs only older tasks
        needs = [tasks.records.get(need) for need in task.needs if need not in revived]
        if all(need and need.state not in FAILED for need in needs) and (task.recipe.queue, task.key) not in tasks.keys:
            revived[task.id] = None
    return list(revived)
