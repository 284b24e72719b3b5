"""Handles clients that submit tasks or publish messages. Pure.

A client numbers its tasks and sends them in groups. After a reconnection, it repeats the groups that the pool has not
answered. The pool recognizes a repeated task by its number. If a queue is full, the pool postpones tasks: it asks the
client to send them again later. The pool then also postpones the client's newer tasks for that queue, even if there is
room by now. So a queue keeps the order of each client.

If a new task has the same key as an earlier task (the original), the new task is an alias: it runs no function, and it
gets the outcome of the original.
"""

from __future__ import annotations

import itertools
import math

from msgspec.structs import replace

from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.clients import cancel, end_alias, fail_dependent, propagate_end, send_known_outcomes
from plesio.pool.core.options import CLIENT_SHIFT, MAX_NAME, MAX_PRIORITY, MESSAGE, Recipe, name_of, queue_of, task_id
from plesio.pool.core.postponed import TOO_EARLY, Destination, PostponedGroup, PostponedGroups
from plesio.pool.core.queues import is_misspelt
from plesio.pool.core.state import ClientRecord
from plesio.pool.core.tasks import FAILED, checksum_of
from plesio.pool.core.transaction import PoolTransaction

MAX_COMPARED = 32  # with how many topics the pool compares the name of a topic that has no subscription
MAX_TAGS = 100  # how many tags a task may require; the scheduler's time grows with the square of that number
MAX_NEEDS = 10_000  # how many other tasks one task can need
MIN_RETRY_S, MAX_RETRY_S = 0.05, 5.0  # shortest and longest pause before a client submits postponed tasks again
PUBLISH_RETRY_S = 1.0  # a client publishes postponed messages again after this many seconds
CLAIM_S = MAX_RETRY_S + 1.0  # a client's claim to room expires if it does not submit again for this long
MAX_INVITED = 256  # how many groups of one client the pool invites to one queue at a time


def submit(tx: PoolTransaction, stimulus: s.Submit) -> None:
    """Accept as many tasks as their queue has room for, and postpone the others."""
    client = tx.connected_client(stimulus.session)
    if client is not None:
        _accept_or_postpone(tx, client, stimulus)
        if stimulus.cancelled:
            cancel(tx, s.Cancel(stimulus.cancelled))


def _accept_or_postpone(tx: PoolTransaction, client: ClientRecord, stimulus: s.Submit) -> None:
    known = _accept_known(tx, client, stimulus.first, len(stimulus.args))
    if known:
        send_known_outcomes(tx, client.session, [task_id(client.number, stimulus.first + i) for i in range(known)])
        stimulus = replace(stimulus, first=stimulus.first + known, args=stimulus.args[known:])
    first, stop = stimulus.first, stimulus.first + len(stimulus.args)
    if first == stop:
        return
    problem = _find_problem(tx, client, stimulus)
    if problem:
        tx.order(e.DeclineTasks(client.session, first, stop - first, problem))
        _invite_dependents(tx, client, first, stop - first)
        return
    too_early = [id for id in stimulus.needs if id not in tx.tasks.records]
    queue, depth = stimulus.recipe.queue, stimulus.recipe.depth
    behind = _has_older_postponed(tx, client, first, queue)
    room = 0 if too_early or behind else min(stop - first, _room(tx, client.session, Destination(queue), depth))
    if stimulus.cancelled and not too_early:
        cancelled = set(stimulus.cancelled)
        while first + room < stop and task_id(client.number, first + room) in cancelled:  # such a task needs no room
            room += 1
    if room:
        tx.volatile.room_claims.remove(Destination(queue), depth, client.session)
    if room and not _submit_alias(tx, client, stimulus):
        _accept(tx, client, replace(stimulus, args=stimulus.args[:room]))
    _invite_dependents(tx, client, first, room)
    if first + room < stop:
        reason = TOO_EARLY if too_early else f"queue {queue!r} is full"
        count = stop - first - room
        retry_s = MAX_RETRY_S if behind or too_early else _retry_s(tx, count)  # an invitation usually comes earlier
        tasks = e.DeclineTasks(client.session, first + room, count, reason, retry_s)
        _postpone(tx, tasks, None if too_early else Destination(queue), depth)
        if too_early:
            tx.volatile.postponed[client.session].by_need.setdefault(max(too_early), {})[first] = None


def _invite_dependents(tx: PoolTransaction, client: ClientRecord, first: int, count: int) -> None:
    """Ask the client to resubmit the groups that have waited for the pool's answer to these tasks."""
    if (postponed := tx.volatile.postponed.get(client.session)) is not None and postponed.by_need:
        for number in range(first, first + count):
            for dependent in postponed.by_need.pop(task_id(client.number, number), ()):
                tx.order(e.InviteRetry(client.session, dependent))


def publish(tx: PoolTransaction, stimulus: s.Publish) -> None:
    """Put a copy of each message into each subscription's queue. Postpone the messages for which a queue has no room."""
    client = tx.connected_client(stimulus.session)
    if client is None:
        return
    known = _accept_known(tx, client, stimulus.first, len(stimulus.args), soon=True)
    first, args = stimulus.first + known, stimulus.args[known:]
    if not args:
        return
    problem = _find_number_problem(client, first, len(args), stimulus.priority)
    if problem:
        tx.order(e.DeclineTasks(client.session, first, len(args), problem))
        return
    if not (queues := _queues_of(tx, stimulus.topic)):
        _warn_of_misspelt(tx, client, stimulus.topic)
    fullest = min(queues, key=tx.tasks.room, default="")
    behind = _has_older_postponed(tx, client, first, stimulus.topic, is_topic=True)
    topic = Destination(stimulus.topic, is_topic=True)
    room = 0 if behind else min(len(args), _room(tx, client.session, topic, 0))
    if room:
        tx.volatile.room_claims.remove(topic, 0, client.session)
        first_copy = _number_copies(tx, room * len(queues))
        copies = tuple((queue, first_copy + i * room) for i, queue in enumerate(queues))
        tx.emit(f.Published(client.number, first, stimulus.priority, args[:room], tx.now_s, copies))
        tx.order(e.AcceptTasks(client.session, first, room, True))
    if room < len(args):
        reason = f"subscription {fullest!r} is full"
        retry_s = MAX_RETRY_S if behind else PUBLISH_RETRY_S
        tasks = e.DeclineTasks(client.session, first + room, len(args) - room, reason, retry_s)
        _postpone(tx, tasks, topic)


def _warn_of_misspelt(tx: PoolTransaction, client: ClientRecord, topic: str) -> None:
    if other := next((x for x in itertools.islice(tx.durable.topics, MAX_COMPARED) if is_misspelt(topic, x)), ""):
        text = f"topic {topic!r} has no subscription, so the pool drops its messages; did you mean {other!r}?"
        tx.order(e.SendWarning(client.session, text))


def _number_copies(tx: PoolTransaction, count: int) -> int:
    """Reserve `count` task numbers for copies of messages. Return the first one.

    Each leader starts in its own block. After a restore, a client may still ack a copy that the backup lacks.
    """
    first = tx.volatile.newest_copy + 1
    if not tx.volatile.task_offset or any(task_id(0, n) in tx.tasks.records for n in range(first, first + count)):
        first = tx.durable.newest_copy + 1
    tx.volatile.newest_copy = first + count - 1
    return first


def _room(tx: PoolTransaction, session: str, destination: Destination, depth: int) -> int:
    """Return how many tasks or messages this client may add to a queue or a topic now."""
    queues = _queues_of(tx, destination.name) if destination.is_topic else [destination.name]
    room = min((tx.tasks.room(queue, depth) for queue in queues), default=1 << CLIENT_SHIFT)
    if session in tx.volatile.never_resubmit:  # such a client cannot wait in line, so it would never get room
        return room
    return tx.volatile.room_claims.left_for(destination, depth, session, room, tx.now_s)


def _queues_of(tx: PoolTransaction, topic: str) -> list[str]:
    return [queue_of(topic, name) for name in tx.durable.topics.get(topic, ())]


def _has_older_postponed(
    tx: PoolTransaction, client: ClientRecord, first: int, name: str, is_topic: bool = False
) -> bool:
    postponed = tx.volatile.postponed.get(client.session)
    return postponed is not None and postponed.has_older(first, Destination(name, is_topic))


def _accept_known(tx: PoolTransaction, client: ClientRecord, first: int, count: int, soon: bool = False) -> int:
    """A client may send a group twice. Confirm the tasks at its start that the pool already has; return their number."""
    known = client.count_known(first, first + count) if first >= 1 else 0
    if (postponed := tx.volatile.postponed.get(client.session)) is not None:
        postponed.remove(first)
        postponed.remove(first + known)
        if not postponed.groups:
            del tx.volatile.postponed[client.session]
    if known:
        tx.order(e.AcceptTasks(client.session, first, known, soon))
    return known


def _postpone(tx: PoolTransaction, tasks: e.DeclineTasks, destination: Destination | None, depth: int = 0) -> None:
    if tasks.session not in tx.volatile.never_resubmit:
        postponed = tx.volatile.postponed.setdefault(tasks.session, PostponedGroups())
        postponed.add(tasks.first, PostponedGroup(tasks.count, destination, depth))
    tx.order(tasks)


def _retry_s(tx: PoolTransaction, count: int) -> float:
    """Estimate in how many seconds a queue will have room for `count` more tasks, from the measured costs of functions."""
    costs = tx.volatile.costs_s
    cost_s = sum(costs.values()) / len(costs) if costs else MIN_RETRY_S
    return min(MAX_RETRY_S, max(MIN_RETRY_S, count * cost_s / max(1, len(tx.volatile.slots))))


def invite_retries(tx: PoolTransaction) -> None:
    """If a queue has room, ask clients to resubmit their postponed groups of tasks, oldest first. Ask once for each."""
    for session, postponed in tx.volatile.postponed.items():
        for destination, waiting in postponed.by_destination.items():
            oldest = postponed.groups[waiting[0]]
            if not oldest.claims:
                oldest.claims = True
                tx.volatile.room_claims.add(destination, oldest.depth, session, tx.now_s + CLAIM_S)
            room = _room(tx, session, destination, oldest.depth)
            for first in itertools.islice(waiting, MAX_INVITED):
                if room <= 0:
                    break
                group = postponed.groups[first]
                room -= group.count
                if not group.invited:
                    group.invited = True
                    tx.order(e.InviteRetry(session, first))


def _find_priority_problem(priority: int) -> str:
    if abs(priority) > MAX_PRIORITY:
        return f"priority {priority} is not allowed; use a number from -{MAX_PRIORITY} to {MAX_PRIORITY}"
    return ""


def find_recipe_problem(recipe: Recipe, delay_s: float = 0.0) -> str:
    """Return why a task's function or options are not valid, or '' if they are valid."""
    if not 0 < len(recipe.fn) <= MAX_NAME:
        return f"a function's name must have 1 to {MAX_NAME} characters, for example package.module:function"
    if not 0 < len(recipe.queue) <= MAX_NAME:
        return f"the name of the task's queue has {len(recipe.queue)} characters; use 1 to {MAX_NAME}"
    if not (recipe.timeout_s >= 0 and recipe.retries >= 0):
        return f"the task has timeout_s={recipe.timeout_s:g} and retries={recipe.retries}; neither may be negative"
    if not 0 <= delay_s < 1e9:
        return f"the task has delay_s={delay_s:g}; use the number of seconds to wait, from 0 to 1e9"
    if not 0 <= recipe.backoff_s < 1e9:
        return f"the task has backoff_s={recipe.backoff_s:g}; use a number from 0 to 1e9"
    if len(recipe.requires) > MAX_TAGS:
        return f"the task requires {len(recipe.requires)} tags; use at most {MAX_TAGS}"
    if any(math.isnan(amount) for _, amount in recipe.requires):
        return "an amount in the task's `requires` is NaN; use a number"
    return _find_priority_problem(recipe.priority)


def _find_number_problem(client: ClientRecord, first: int, count: int, priority: int) -> str:
    """Return why these task numbers or this priority are not valid, or '' if they are valid."""
    if problem := _find_priority_problem(priority):
        return problem
    if not (first >= 1 and first + count < 1 << CLIENT_SHIFT):
        return "the client has used all its task numbers; create a new client"
    if client.has(first, first + count) is not False:
        return "this client has submitted other tasks with some of these task numbers; create a new client"
    return ""


def _find_problem(tx: PoolTransaction, client: ClientRecord, stimulus: s.Submit) -> str:
    """Return why these tasks are not valid, or '' if they are valid."""
    recipe = stimulus.recipe
    if problem := find_recipe_problem(recipe, stimulus.delay_s):
        return problem
    if len(stimulus.key) > MAX_NAME:
        return f"the task's key has {len(stimulus.key)} characters; the limit is {MAX_NAME}"
    if len(stimulus.needs) > MAX_NEEDS:
        return f"the task needs the results of {len(stimulus.needs)} other tasks; the limit is {MAX_NEEDS}"
    if stimulus.key and len(stimulus.args) != 1:
        return f"{len(stimulus.args)} tasks have the same key {stimulus.key!r}; give each task its own key"
    problem = _find_number_problem(client, stimulus.first, len(stimulus.args), recipe.priority)
    missing = [id for id in stimulus.needs if id not in tx.tasks.records and not _is_postponed(tx, client, id)]
    if missing and not problem:
        return f"the task needs task {name_of(missing[0])}, which the pool has deleted, or which never existed"
    return problem or _find_key_problem(tx, stimulus)


def _find_key_problem(tx: PoolTransaction, stimulus: s.Submit) -> str:
    """Return an error text if the key is already used for another function, whose result the new task would get."""
    original = tx.tasks.keys.get((stimulus.recipe.queue, stimulus.key)) if stimulus.key else None
    if original is None or _is_same_function(fn := tx.tasks.records[original].recipe.fn, stimulus.recipe.fn):
        return ""
    return (
        f"the key {stimulus.key!r} belongs to task {name_of(original)}, which calls another function, {fn}; "
        "use another key or another queue for each function"
    )


def _is_same_function(one: str, other: str) -> bool:
    """Return whether two names mean one function. A file may stand for a module: '/srv/app/jobs.py:f' is 'app.jobs:f'."""
    short, long = sorted((one, other), key=lambda fn: (".py:" in fn, len(fn)))
    short, long = (fn.replace("/__init__.py:", ":").replace(".py:", ":").replace("/", ".") for fn in (short, long))
    return short == long or (".py:" in one + other and long.endswith(f".{short}"))


def _is_postponed(tx: PoolTransaction, client: ClientRecord, id: int) -> bool:
    """Has the pool postponed this task, so that the client must submit it again?"""
    postponed = tx.volatile.postponed.get(client.session)
    return postponed is not None and postponed.has_task(id - task_id(client.number, 0))


def _accept(tx: PoolTransaction, client: ClientRecord, stimulus: s.Submit) -> None:
    recipe, first, args, needs = stimulus.recipe, stimulus.first, stimulus.args, stimulus.needs
    due_s = tx.now_s + stimulus.delay_s if stimulus.delay_s > 0 else 0.0
    tx.emit(f.TasksSubmitted(client.number, first, recipe, args, tx.now_s, due_s, stimulus.key, needs))
    tx.order(e.AcceptTasks(client.session, first, len(args), recipe.fn == MESSAGE))
    failed = [record for id in needs if (record := tx.tasks.records[id]).state in FAILED]
    for n in range(first, first + len(args)) if failed else ():
        task = tx.tasks.records[task_id(client.number, n)]
        fail_dependent(tx, task, failed[0])
        propagate_end(tx, task)


def _submit_alias(tx: PoolTransaction, client: ClientRecord, stimulus: s.Submit) -> bool:
    """Return whether an earlier task has the same key. If so, submit an alias, which only gets that task's outcome."""
    original = tx.tasks.keys.get((stimulus.recipe.queue, stimulus.key)) if stimulus.key else None
    if original is None:
        return False
    recipe = Recipe("", stimulus.recipe.queue)
    tx.emit(f.TasksSubmitted(client.number, stimulus.first, recipe, (b"",), tx.now_s, 0.0, "", (original,)))
    old, new = tx.tasks.records[original].checksum, checksum_of(stimulus.args[0], stimulus.needs)
    codes = {tx.tasks.records[original].recipe.origin.digest, stimulus.recipe.origin.digest} - {""}
    differs_from = original if old and new and old != new and old >> 32 == new >> 32 else 0
    older_code = original if len(codes) > 1 else 0
    tx.order(e.AcceptTasks(client.session, stimulus.first, 1, differs_from=differs_from, older_code=older_code))
    alias = tx.tasks.records[task_id(client.number, stimulus.first)]
    if alias.state is TaskState.READY:  # the task that it needs, the original, is done: copy its result now
        end_alias(tx, alias)
    return True
