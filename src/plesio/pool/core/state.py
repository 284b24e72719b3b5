"""The durable part of a pool's state, which is the result of applying all journaled facts in order. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from plesio.core.shared_facts import LeaderElected
from plesio.core.task_states import TaskState
from plesio.journal.fold import Fold
from plesio.pool.core import facts as f
from plesio.pool.core.failures import BY_CRASHES
from plesio.pool.core.lock_table import BarrierHistory, LockTable, SavedLockTable
from plesio.pool.core.lock_table import thaw as thaw_locks
from plesio.pool.core.options import MESSAGE, QueueSettings, Recipe, task_id
from plesio.pool.core.tasks import TaskRecord, TaskTable, checksum_of

COMMANDS_KEPT = 10_000  # how many commands the pool remembers, to ignore their repetitions
TERMS_KEPT = 1000  # the pool remembers this many leaderships; it tells older clients that the journal was rewound


class ClientRecord(msgspec.Struct):
    """A client. `known`: the number of its newest task. `holes`: ranges (start, stop) of older numbers without a task."""

    number: int
    session: str
    known: int = 0
    holes: list[tuple[int, int]] = []

    def has(self, first: int, stop: int) -> bool | None:
        """Were the tasks first .. stop - 1 submitted? Return None if only some of them were."""
        if first > self.known or any(low <= first and stop <= high for low, high in self.holes):
            return False
        whole = stop <= self.known + 1 and all(high <= first or stop <= low for low, high in self.holes)
        return True if whole else None

    def count_known(self, first: int, stop: int) -> int:
        """Count the submitted tasks from `first` on. Stop at `stop`, or at the first task that was not submitted."""
        end = min([stop, self.known + 1, *(max(first, low) for low, high in self.holes if high > first)])
        return max(0, end - first)

    def add(self, first: int, stop: int) -> None:
        """Record that the tasks first .. stop - 1 are submitted."""
        if first > self.known + 1:
            self.holes.append((self.known + 1, first))
        elif first <= self.known:
            split = ((a, b, max(a, first), min(b, stop)) for a, b in self.holes)
            parts = ([(a, b)] if low >= high else [(a, low), (high, b)] for a, b, low, high in split)
            self.holes = [(a, b) for part in parts for a, b in part if a < b]
        self.known = max(self.known, stop - 1)


class SlotRecord(msgspec.Struct):
    """A slot: a process that runs one task at a time."""

    name: str
    node: str
    incarnation: str
    tags: tuple[tuple[str, float], ...]


class DurablePool:
    """The durable state of a pool. Only `apply` changes it."""

    def __init__(self) -> None:
        self.epoch = 0  # rises each time that a coordinator starts to lead the pool
        self.facts = 0  # how many facts were applied
        self.terms: list[tuple[int, int]] = []  # the newest leaderships, oldest first: (random id, `facts` before it)
        self.first_term = 0  # the id of the first leadership; it distinguishes this journal and its backups from others
        self.request_ids: dict[int, None] = {}  # of the newest commands, oldest first
        self.latest_s = 0.0  # the latest time in any fact, on the pool's clock
        self.newest_client = 0  # number of the newest client
        self.clients: dict[str, ClientRecord] = {}  # by session id
        self.sessions: dict[int, str] = {}  # by client number: the session id
        self.slots: dict[str, SlotRecord] = {}
        self.topics: dict[str, tuple[str, ...]] = {}  # by topic: names of its subscriptions
        self.newest_copy = 0  # highest number of any copy of a message to a topic; such copies are tasks of client 0
        self.tasks = TaskTable()
        self.locks = LockTable()


class SavedPool(msgspec.Struct, array_like=True):
    """A snapshot of a `DurablePool`."""

    epoch: int
    facts: int
    latest_s: float
    newest_client: int
    clients: list[ClientRecord]
    slots: list[SlotRecord]
    queues: dict[str, QueueSettings]
    order: int
    counts: dict[TaskState, int]
    recipes: list[Recipe]
    topics: dict[str, tuple[str, ...]]
    newest_copy: int
    tasks: list[tuple[Any, ...]]  # the fields of each TaskRecord, but instead of the recipe its index in `recipes`
    leases: dict[str, list[int]]  # slot or client -> ids of the tasks or messages that it has leased, oldest first
    locks: SavedLockTable = msgspec.field(default_factory=SavedLockTable)
    terms: list[tuple[int, int]] = []
    first_term: int = 0
    request_ids: list[int] = []


def freeze(state: DurablePool) -> SavedPool:
    """Return a snapshot of the state."""
    table = state.tasks
    indexes: dict[Recipe, int] = {}
    for task in table.records.values():
        indexes.setdefault(task.recipe, len(indexes))
    tasks = [
        (t.id, indexes[t.recipe], t.args, t.order, t.queued_s, t.due_s, t.needs, t.key, t.state, t.owner, t.failures,
         t.crashes, t.losses, t.unmet, t.result, t.kind, t.message, t.ended_s, t.attempt, t.exception, t.checksum)
        for t in table.records.values()
    ]  # fmt: skip
    queues = {name: queue.settings for name, queue in table.queues.items()}
    leases = {owner: list(held) for owner, held in table.leases.items() if held}
    clients, slots = list(state.clients.values()), list(state.slots.values())
    return SavedPool(
        state.epoch, state.facts, state.latest_s, state.newest_client, clients, slots, queues, table.order, table.counts,
        list(indexes), state.topics, state.newest_copy, tasks, leases, state.locks.freeze(), state.terms,
        state.first_term, list(state.request_ids),
    )  # fmt: skip


def thaw(saved: SavedPool) -> DurablePool:
    """Restore the state from a snapshot."""
    state = DurablePool()
    state.epoch, state.facts, state.latest_s = saved.epoch, saved.facts, saved.latest_s
    state.newest_client, state.newest_copy, state.topics = saved.newest_client, saved.newest_copy, saved.topics
    state.clients = {client.session: client for client in saved.clients}
    state.sessions = {client.number: client.session for client in saved.clients}
    state.slots = {slot.name: slot for slot in saved.slots}
    table = state.tasks
    table.order, table.counts = saved.order, dict.fromkeys(TaskState, 0) | saved.counts
    for name, settings in saved.queues.items():
        table.queue(name).settings = settings
    recipes = [table.intern(recipe) for recipe in saved.recipes]
    states = {state.value: state for state in TaskState}
    for id, recipe, args, order, queued_s, due_s, needs, key, at, *rest in saved.tasks:
        table.add(TaskRecord(id, recipes[recipe], args, order, queued_s, due_s, tuple(needs), key, states[at], *rest))
    table.leases.update({owner: {id: table.records[id] for id in ids} for owner, ids in saved.leases.items()})
    state.locks, state.terms = thaw_locks(saved.locks), saved.terms
    state.first_term, state.request_ids = saved.first_term, dict.fromkeys(saved.request_ids)
    return state


def apply(state: DurablePool, fact: f.AnyFact) -> None:
    """Apply one fact to the state."""
    state.facts += 1
    handler: Callable[[DurablePool, Any], object] | None = _APPLY.get(type(fact))
    if handler is not None:
        handler(state, fact)


def _leader_elected(state: DurablePool, fact: LeaderElected) -> None:
    state.epoch = fact.epoch


def _numbers_started(state: DurablePool, fact: f.NumbersStarted) -> None:
    state.terms = [*state.terms, (fact.term, state.facts - 1)][-TERMS_KEPT:]
    state.first_term = state.first_term or state.terms[0][0]
    state.locks.token = fact.token


def _command_handled(state: DurablePool, fact: f.CommandHandled) -> None:
    state.request_ids[fact.request_id] = None
    if len(state.request_ids) > COMMANDS_KEPT:
        del state.request_ids[next(iter(state.request_ids))]


def _client_joined(state: DurablePool, fact: f.ClientJoined) -> None:
    state.newest_client = max(state.newest_client, fact.client)
    state.clients[fact.session] = ClientRecord(fact.client, fact.session)
    state.sessions[fact.client] = fact.session
    if fact.forgets:
        del state.clients[state.sessions.pop(fact.forgets)]
        state.locks.replies.pop(fact.forgets, None)


def _note_numbers(state: DurablePool, fact: f.TasksSubmitted | f.Published) -> None:
    state.latest_s = max(state.latest_s, fact.at_s)
    session = state.sessions.get(fact.client)
    if session is not None:
        state.clients[session].add(fact.first, fact.first + len(fact.args))


def _tasks_submitted(state: DurablePool, fact: f.TasksSubmitted) -> None:
    _note_numbers(state, fact)
    table = state.tasks
    recipe = table.intern(fact.recipe)
    unmet = len(table.unmet_of(fact.needs))
    at = TaskState.WAITING if unmet else TaskState.READY
    order, id = table.order, task_id(fact.client, fact.first)
    for data in fact.args:
        order += 1
        task = TaskRecord(id, recipe, data, order, fact.at_s, fact.due_s, fact.needs, fact.key, at, unmet=unmet)
        if fact.key:
            task.checksum = checksum_of(data, fact.needs)
        table.add(task)
        id += 1
    table.order = order


def _published(state: DurablePool, fact: f.Published) -> None:
    _note_numbers(state, fact)
    table = state.tasks
    for queue, first in fact.copies:
        recipe = table.intern(Recipe(MESSAGE, queue, fact.priority))
        for n, data in enumerate(fact.args, first):
            table.order += 1
            table.add(TaskRecord(task_id(0, n), recipe, data, table.order, fact.at_s))
        state.newest_copy = max(state.newest_copy, first + len(fact.args) - 1)


def _topic_set(state: DurablePool, fact: f.TopicSet) -> None:
    if fact.subscriptions:
        state.topics[fact.topic] = fact.subscriptions
    else:
        state.topics.pop(fact.topic, None)


def _tasks_leased(state: DurablePool, fact: f.TasksLeased) -> None:
    table = state.tasks
    for id in fact.ids:
        table.lease(table.records[id], fact.slot)


def _tasks_done(state: DurablePool, fact: f.TasksDone) -> None:
    table, at_s = state.tasks, fact.at_s
    state.latest_s = max(state.latest_s, at_s)
    for id, result in zip(fact.ids, fact.results, strict=True):
        task = table.records[id]
        task.result, task.args = result, b""
        table.end(task, TaskState.DONE, at_s)


def _tasks_returned(state: DurablePool, fact: f.TasksReturned) -> None:
    for id in fact.ids:
        task = state.tasks.records[id]
        if fact.recipe is not None:
            task.recipe = state.tasks.intern(fact.recipe)
        if task.recipe.fn == MESSAGE and fact.reason == "lost":  # the message may have killed its receiver
            task.losses += 1
        state.tasks.requeue(task)
    if fact.suspect:
        state.tasks.records[fact.suspect].losses += 1


def _task_yielded(state: DurablePool, fact: f.TaskYielded) -> None:
    state.latest_s = max(state.latest_s, fact.at_s)
    task = state.tasks.records[fact.id]
    task.attempt += 1
    task.queued_s = fact.at_s
    state.tasks.requeue(task)


def _attempt_failed(state: DurablePool, fact: f.AttemptFailed) -> None:
    task = state.tasks.records[fact.id]
    if fact.kind in BY_CRASHES:
        task.crashes += 1
    else:
        task.failures += 1
    task.attempt += 1
    task.kind, task.message = fact.kind, fact.message
    state.tasks.requeue(task, fact.due_s)


def _task_died(state: DurablePool, fact: f.TaskDied) -> None:
    state.latest_s = max(state.latest_s, fact.at_s)
    state.tasks.records[fact.id].exception = fact.exception
    state.tasks.end(state.tasks.records[fact.id], TaskState.DEAD, fact.at_s, fact.kind, fact.message)


def _tasks_cancelled(state: DurablePool, fact: f.TasksCancelled) -> None:
    state.latest_s = max(state.latest_s, fact.at_s)
    for id in fact.ids:
        state.tasks.end(state.tasks.records[id], TaskState.CANCELLED, fact.at_s, "cancelled")


def _tasks_forgotten(state: DurablePool, fact: f.TasksForgotten) -> None:
    for id in fact.ids:
        state.tasks.forget(state.tasks.records[id])


def _slot_joined(state: DurablePool, fact: f.SlotJoined) -> None:
    state.slots[fact.slot] = SlotRecord(fact.slot, fact.node, fact.incarnation, fact.tags)


def _queue_set(state: DurablePool, fact: f.QueueSet) -> None:
    state.tasks.queue(fact.name).settings = fact.settings


def _lock_released(state: DurablePool, fact: f.LockReleased) -> None:
    hold = state.locks.holds[fact.token]
    state.locks.remove(hold)
    state.locks.keep_reply(hold.client, fact.number, hold.token)


def _locks_lost(state: DurablePool, fact: f.LocksLost) -> None:
    for token in fact.tokens:
        state.locks.remove(state.locks.holds[token])


def _value_set(state: DurablePool, fact: f.ValueSet) -> None:
    state.locks.values[fact.kind, fact.name] = fact.value
    if not fact.value:
        del state.locks.values[fact.kind, fact.name]
    state.locks.keep_reply(fact.client, fact.number, fact.value)


def _barrier_passed(state: DurablePool, fact: f.BarrierPassed) -> None:
    state.latest_s = max(state.latest_s, fact.at_s)
    state.locks.barriers[fact.name] = BarrierHistory(fact.generation + 1, fact.at_s)
    for client, number in fact.parties:
        state.locks.keep_reply(client, number, fact.generation)


def _barriers_forgotten(state: DurablePool, fact: f.BarriersForgotten) -> None:
    for name in fact.names:
        del state.locks.barriers[name]


_APPLY: dict[type, Callable[[DurablePool, Any], object]] = {
    LeaderElected: _leader_elected,
    f.NumbersStarted: _numbers_started,
    f.CommandHandled: _command_handled,
    f.ClientJoined: _client_joined,
    f.TasksSubmitted: _tasks_submitted,
    f.Published: _published,
    f.TopicSet: _topic_set,
    f.TasksLeased: _tasks_leased,
    f.TasksDone: _tasks_done,
    f.TasksReturned: _tasks_returned,
    f.TaskYielded: _task_yielded,
    f.AttemptFailed: _attempt_failed,
    f.TaskDied: _task_died,
    f.TasksCancelled: _tasks_cancelled,
    f.TaskRevived: lambda state, fact: state.tasks.revive(state.tasks.records[fact.id]),
    f.TasksForgotten: _tasks_forgotten,
    f.SlotJoined: _slot_joined,
    f.SlotEnded: lambda state, fact: state.slots.pop(fact.slot),
    f.QueueSet: _queue_set,
    f.QueueRemoved: lambda state, fact: state.tasks.queues.pop(fact.name),
    f.LockAcquired: lambda state, fact: state.locks.add(fact.hold),
    f.LockReleased: _lock_released,
    f.LocksLost: _locks_lost,
    f.ValueSet: _value_set,
    f.BarrierPassed: _barrier_passed,
    f.BarriersForgotten: _barriers_forgotten,
    f.RepliesAcknowledged: lambda state, fact: state.locks.acknowledge(fact.client, fact.upto, fact.but),
}


POOL: Fold[Any, DurablePool] = Fold(f.AnyFact, DurablePool, apply, SavedPool, freeze, thaw)
