"""Answer clients' questions about the state of a pool, as JSON."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from msgspec import json
from msgspec.structs import asdict

from plesio.core.task_states import TaskState
from plesio.errors import UserError
from plesio.pool.core import failures
from plesio.pool.core.clients import revivable
from plesio.pool.core.hangs import explain_blocked, explain_failed_imports, explain_hung_tasks, explain_stuck
from plesio.pool.core.lock_table import BARRIER
from plesio.pool.core.options import (
    DEFAULT_QUEUE,
    MESSAGE,
    RESERVED,
    SPARE,
    QueueSettings,
    client_of,
    id_of,
    name_of,
    queue_of,
)
from plesio.pool.core.queues import is_misspelt
from plesio.pool.core.resources import explain_overuse, explain_unmet
from plesio.pool.core.retention import explain_missing
from plesio.pool.core.schedule import avoided_nodes
from plesio.pool.core.spares import explain_stall
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import PoolState, PoolTransaction
from plesio.pool.protocol import Query, QueryReply, paused_key
from plesio.pool.task_waits import describe_barrier, explain_deadlock, explain_delays, explain_lock_waits
from plesio.version import VERSION

MAX_ROWS = 200  # an answer contains at most this many tasks, messages or locks
MAX_SEARCHED = 50_000  # a search reads only the newest tasks, because the pool does nothing else meanwhile


def answer(state: PoolState, query: Query, embedded: bool, shared: bool = False, programs: int = 1) -> QueryReply:
    """Return the answer to a query, or a reply that says why there is none. For the flags, see PoolCoordinator.

    `programs`: how many clients keep an embedded pool alive.
    """
    if query.what == "stranded":
        return QueryReply(query.number, json.encode(_unfinished(state) if embedded and programs == 1 else 0))
    if query.what in (known := {"embedded": embedded, "shared": shared, "version": VERSION}):
        return QueryReply(query.number, json.encode(known[query.what]))
    view = _VIEWS.get(query.what)
    if view is None:
        return QueryReply(query.number, b"", f"query {query.what!r} is unknown; use one of {', '.join(_VIEWS)}")
    try:
        return QueryReply(query.number, json.encode(view(state, query.argument)))
    except (UserError, ValueError) as error:
        return QueryReply(query.number, b"", str(error))


def _unfinished(state: PoolState) -> int:
    """Return how many tasks have not ended. Messages, aliases and plesio's own tasks do not count."""
    functions = (task.recipe.fn for task in state.durable.tasks.records.values() if not task.ended)
    return sum(fn not in ("", MESSAGE) and not fn.startswith("plesio.") for fn in functions)


def _row(state: PoolState, task: TaskRecord) -> dict[str, Any]:
    unmet = "" if task.ended or task.owner else explain_unmet(state.volatile, task.recipe.requires)
    left_s = task.due_s - max(state.volatile.ticked_s, state.durable.latest_s) if task.state is TaskState.READY else 0.0
    delay = f"delayed for up to {left_s:.0f} s more. " if task.due_s and left_s >= 1 else ""
    # The record counts only the attempts after which the task was requeued. An alias has no function, and never runs.
    last_failed = task.state is TaskState.DEAD and task.kind != failures.NEEDED and task.recipe.fn != ""
    return {
        "id": name_of(task.id),
        "fn": task.recipe.fn,
        "state": str(task.state),
        "queue": task.recipe.queue,
        "priority": task.recipe.priority,
        "worker": task.owner,
        "attempts": task.failures + task.crashes + task.losses + last_failed,
        "kind": task.kind,
        "message": (delay + (unmet or task.message[-2000:])).removesuffix(". "),
    }


def _tasks(state: PoolState, which: str) -> list[dict[str, Any]]:
    """Return the newest tasks whose state is `which`. With '', return the newest tasks in any state."""
    rows = []
    for task in reversed(state.durable.tasks.records.values()):
        is_poll = task.state is TaskState.DONE and task.recipe.queue.startswith(RESERVED)  # of `plesio run --on`
        if (not which or task.state == which) and not is_poll:
            rows.append(_row(state, task))
            if len(rows) == MAX_ROWS:
                break
    return rows


def _dead(state: PoolState, text: str) -> dict[str, Any]:
    """Return the names of all dead letters that can be retried now, and the number of the others.

    `text`: count only those whose function or message contains it, in any case.
    The answer omits plesio's own tasks, because the map or the run that submitted them has handled their failure.
    """
    tasks = state.durable.tasks
    dead = [task for task in tasks.records.values() if task.state is TaskState.DEAD]
    dead = [task for task in dead if task.recipe.fn and not task.recipe.fn.startswith("plesio.")]
    dead = [task for task in dead if text.lower() in f"{task.recipe.fn}\n{task.message[-2000:]}".lower()]
    ids = revivable(tasks, dead)
    return {"names": list(map(name_of, ids)), "others": len(dead) - len(ids)}


def _retriable(state: PoolState, argument: str) -> list[str]:
    """Return the tasks in `argument`, a JSON list of names, that are dead letters and can be retried together."""
    tasks, ids = state.durable.tasks, map(id_of, json.decode(argument, type=list[str]))
    return list(map(name_of, revivable(tasks, [tasks.records[id] for id in ids if id in tasks.records])))


def _find(state: PoolState, argument: str) -> dict[str, Any]:
    """Return one page of the tasks that match, the newest first. `argument`: [text, state, page, rows of a page] as JSON.

    A page after the last one gives the last one. `found`: how many tasks match. `unsearched`: how many were not read.
    """
    text, which, page, size = json.decode(argument, type=tuple[str, str, int, int])
    records, size = state.durable.tasks.records, min(max(1, size), MAX_ROWS)
    tasks: Iterable[TaskRecord] = reversed(records.values())
    found, unsearched = len(records), 0
    if text or which:
        unsearched = max(0, found - MAX_SEARCHED)
        tasks = [task for task in islice(tasks, MAX_SEARCHED) if not which or task.state == which]
        if text := text.lower():
            tasks = [task for task in tasks if text in _searched_text(task)]
        found = len(tasks)
    page = max(0, min(page, (found - 1) // size))
    rows = [_row(state, task) for task in islice(tasks, page * size, (page + 1) * size)]
    return {"rows": rows, "page": page, "found": found, "unsearched": unsearched}


def _searched_text(task: TaskRecord) -> str:
    """Return only what `_row` shows. A search in other fields, such as the key, would reveal them letter by letter."""
    return f"{name_of(task.id)} {task.recipe.fn} {task.recipe.queue} {task.owner} {task.message[-200:]}".lower()


def _task(state: PoolState, name: str) -> dict[str, Any]:
    task = state.durable.tasks.records.get(id_of(name))
    if task is None:
        raise UserError(explain_missing(id_of(name)))
    return _row(state, task) | {
        "needs": [name_of(need) for need in task.needs],
        "result_bytes": len(task.result),
        "args_bytes": len(task.args),
    }


def _key(state: PoolState, argument: str) -> str | None:
    """Return the name of the task that has a key, or else of a failed task that had it. `argument`: [queue, key] as JSON."""
    key, tasks = json.decode(argument, type=tuple[str, str]), state.durable.tasks
    id = tasks.keys.get(key) or tasks.failed_keys.get(key)
    return name_of(id) if id else None


def _progress(state: PoolState, name: str) -> tuple[bool, str]:
    """Return whether a slot has this task, and the task's progress as JSON text. The task may be unknown."""
    task = state.durable.tasks.records.get(id_of(name))
    slot = state.volatile.slots.get(task.owner) if task is not None else None
    return slot is not None, "null" if slot is None else slot.reports.get(id_of(name), b"null").decode()


def _queues(state: PoolState, _: str) -> list[dict[str, Any]]:
    tasks = state.durable.tasks
    running = Counter(task.recipe.queue for leased in tasks.leases.values() for task in leased.values())
    return [
        {"name": name, "waiting": queue.waiting, "running": running[name], **asdict(queue.settings)}
        for name, queue in tasks.queues.items()
    ]


def _workers(state: PoolState, _: str) -> list[dict[str, Any]]:
    connected, leases = state.volatile.slots, state.durable.tasks.leases
    return [
        {
            "slot": slot.name,
            "node": slot.node,
            "connected": slot.name in connected and slot.node not in state.volatile.silent_nodes,
            "tasks": len(leases.get(slot.name, ())),
            "tags": dict(slot.tags),
            "speed": round(connected[slot.name].speed, 3) if slot.name in connected else None,
        }
        for slot in state.durable.slots.values()
    ]


def _counts(state: PoolState, _: str) -> dict[str, int]:
    tasks = state.durable.tasks
    ended = {str(key): count for key, count in tasks.counts.items() if count}
    waiting = sum(queue.waiting for queue in tasks.queues.values())
    return {"waiting": waiting, "running": sum(map(len, tasks.leases.values())), **ended}


def _load(state: PoolState, _: str) -> dict[str, Any]:
    """Return the figures for `plesio metrics`. They omit plesio's own slot, and always include the default queue."""
    tasks = state.durable.tasks
    ready: Counter[str] = Counter()
    for queue in tasks.ready_queues.values():
        if queue.for_slots and not _is_reserved(queue.requires) and queue.head() is not None:
            ready[queue.queue] += len(queue)  # includes cancelled tasks until they reach the head
    queues = _queues(state, "")
    if DEFAULT_QUEUE not in tasks.queues:
        queues.append({"name": DEFAULT_QUEUE, "waiting": 0, "running": 0, **asdict(QueueSettings())})
    for row in queues:
        row["ready"] = 0 if row["paused"] else min(ready[row["name"]], row["waiting"])
    slots = [row for row in _workers(state, "") if row["connected"] and not _is_reserved(row["tags"].items())]
    return {
        "epoch": state.durable.epoch,
        "standbys": state.volatile.standbys,
        "queues": queues,
        "counts": _counts(state, ""),
        "workers": len({row["node"] for row in slots}),
        "slots": len({row["slot"].rstrip(SPARE) for row in slots}),
        "slots_busy": len({row["slot"].rstrip(SPARE) for row in slots if row["tasks"]}),
    }


def _is_reserved(tags: Iterable[tuple[str, float]]) -> bool:
    return any(tag.startswith(RESERVED) for tag, _ in tags)


def _unmet(state: PoolState, client: str) -> list[tuple[Any, str]]:
    """Return a key and a message for each reason why tasks hang or cannot start. The key is usually their requirements.

    `client`: a client's number, or ''. With a number, add paused queues, and why this client waits, such as for a lock.
    """
    required = {ready.requires for ready in state.durable.tasks.ready_queues.values()}
    stall = explain_stall(state.volatile)
    unmet = [(requires, text) for requires in required if (text := explain_unmet(state.volatile, requires) or stall)]
    unmet += [(task.recipe.requires, text) for task, text in explain_hung_tasks(state)]
    waiting = *explain_blocked(state), *explain_stuck(state), *explain_failed_imports(state)
    unmet += [(recipe.requires, text) for recipe, text in waiting]
    if not client:
        return unmet
    of_queues = *_paused(state, int(client)), *_overused(state, int(client))
    standstills = *_standstills(state, int(client)), *_missing_queues(state, int(client))
    return [*unmet, *of_queues, *explain_lock_waits(state, int(client)), *explain_delays(state, int(client)), *standstills]


def _standstills(state: PoolState, client: int) -> Iterator[tuple[str, str]]:
    """Yield a key and a message if the client waits for a first worker, for a long task's slot, or for room in a queue.

    The client prints a message only if it stays the same for some time. It names the queue's next task for that reason.
    """
    leases = state.durable.tasks.leases
    held = [leases.get(name, {}).values() for name, slot in state.durable.slots.items() if not _is_reserved(slot.tags)]
    endless = all(any(task.recipe.yields_s for task in tasks) for tasks in held)
    postponed = state.volatile.postponed.get(state.durable.sessions.get(client, ""))
    full: set[str] = set()
    for name, is_topic in postponed.by_destination if postponed is not None else ():
        subscriptions = (queue_of(name, x) for x in state.durable.topics.get(name, ()))
        full |= {x for x in subscriptions if not state.durable.tasks.room(x)} if is_topic else {name}
    for ready in state.durable.tasks.ready_queues.values():
        if (head := ready.head()) is None:
            continue
        if not (held or ready.requires) and any(client_of(task.id) == client for task in ready.peek(MAX_ROWS)):
            yield "no worker", "tasks wait, because the pool has no worker; start one with `plesio worker --join HOST:PORT`"
        elif held and endless and ready.for_slots and not head.recipe.yields_s:  # the next task may be of a former program
            mend = "see `plesio tasks workers`, and add a slot with `plesio worker`, with the tags that the tasks require"
            yield "no slot", f"tasks wait, because long-running tasks (such as replicas or learners) have all slots; {mend}"
        elif client_of(head.id) == client and (avoided := avoided_nodes(state.volatile, head, state.volatile.ticked_s)):
            why = f"{head.recipe.fn} keeps failing on {min(avoided)}; `plesio tasks ls` shows the errors"
            yield f"fails on {min(avoided)}", f"last retries wait for another worker, because {why}"
        elif client_of(head.id) == client and ready.requires and (node := _with_unleased(state)):
            why = f"{node} still runs a task from before its link failed; restart that worker if the task hangs"
            yield f"unleased {node}", f"tasks may wait for resources, because {why}"
        elif ready.queue in full:
            taker = "no worker has started task" if ready.for_slots else "no program has taken message"
            mend = f"see `plesio queue ls`, or raise the capacity with `plesio queue set {shlex.quote(ready.queue)}`"
            yield f"full {ready.queue}", f"waiting for room in queue {ready.queue!r}; {taker} {name_of(head.id)}; {mend}"
        elif client_of(head.id) == client and not ready.for_slots and state.durable.topics.get(ready.queue):
            mend = f"to reach the subscribers of the topic with that name, call client.topic({ready.queue!r}).publish(value)"
            yield f"topic {ready.queue}", f"message {name_of(head.id)} still waits in queue {ready.queue!r}; {mend}"


def _missing_queues(state: PoolState, client: int) -> Iterator[tuple[str, str]]:
    """Yield a key and a message if the client waits for a message of a removed subscription, or of a misspelt queue."""
    own, tasks = state.durable.sessions.get(client), state.durable.tasks
    awaited = [name for name, requests in state.volatile.message_requests.items() if any(x == own for x, _ in requests)]
    for name in awaited:
        if name in state.volatile.unsubscribed:
            yield f"removed {name}", f"waiting for a message, but subscription {name!r} was removed; call subscribe again"
        elif name != awaited[0] or name in tasks.queues:
            continue
        elif head := _next_in_subscription(state, name) or _next_in_similar_queue(state, name):
            other = f"did you mean {head.recipe.queue!r}, where message {name_of(head.id)} waits?"
            yield f"missing {name}", f"waiting for a message, but queue {name!r} does not exist yet; {other}"


def _next_in_similar_queue(state: PoolState, name: str) -> TaskRecord | None:
    ready = islice(state.durable.tasks.ready_queues.values(), MAX_ROWS)
    return next(filter(None, (x.head() for x in ready if not x.for_slots and is_misspelt(name, x.queue))), None)


def _next_in_subscription(state: PoolState, name: str) -> TaskRecord | None:
    """Return a message of a subscription that has this name, or whose topic has it."""
    topics = islice(state.durable.topics.items(), MAX_ROWS)
    queues = {queue_of(topic, x) for topic, names in topics for x in names if name in (topic, x)}
    ready = islice(state.durable.tasks.ready_queues.values(), MAX_ROWS)
    return next(filter(None, (x.head() for x in ready if x.queue in queues)), None)


def _with_unleased(state: PoolState) -> str:
    return next((node for node, tasks in state.volatile.unleased.items() if any(x.requires for x in tasks.values())), "")


def _paused(state: PoolState, client: int) -> Iterator[tuple[Any, str]]:
    """Yield a key and a message for each paused queue in which tasks or messages are ready."""
    tasks = state.durable.tasks
    for ready in tasks.ready_queues.values():
        if ready.head() is not None and tasks.queues[ready.queue].settings.paused:
            mend = f"`plesio queue resume {shlex.quote(ready.queue)}`, or with client.set_queue(name, paused=False)"
            why = f"{'tasks' if ready.for_slots else 'messages'} wait, because queue {ready.queue!r} is paused"
            yield paused_key(ready.queue), (text := f"{why}; continue it with {mend}")
            if ready.for_slots:
                is_own = any(client_of(task.id) == client for task in ready.peek(MAX_ROWS))
                doubt = f"queue {ready.queue!r} is paused; only if this program needs a task in it, continue it with {mend}"
                yield paused_key(None), text if is_own else doubt


def _overused(state: PoolState, client: int) -> set[tuple[Any, str]]:
    """Return the key of a queue and a message for this client's tasks that share a resource with another task."""
    own = ((task, text) for task, text in explain_overuse(PoolTransaction(state, 0.0)) if client_of(task.id) == client)
    return {(paused_key(queue), text) for task, text in own for queue in (task.recipe.queue, None)}


def _deadlock(state: PoolState, argument: str) -> str:
    """Return why a thread would wait forever for a task, or ''. `argument`: 'TASK CLIENT OWNER'."""
    name, client, owner = argument.split(" ", 2)
    return explain_deadlock(state, id_of(name), (int(client), owner))


def _waiting(state: PoolState, name: str) -> int:
    queue = state.durable.tasks.queues.get(name)
    return queue.waiting if queue is not None else 0


def _peek(state: PoolState, argument: str) -> list[str]:
    """Return the next messages of a queue as hexadecimal digits. `argument`: '5 mail' for 5 messages of the queue 'mail'."""
    count, _, name = argument.partition(" ")
    ready = [
        queue for queue in state.durable.tasks.ready_queues.values() if queue.queue == name and not queue.for_slots
    ]
    rank = state.policies.order.rank
    messages = [message for queue in ready for message in queue.peek(min(int(count), MAX_ROWS))]
    messages.sort(key=lambda message: (rank(message.recipe.priority, message.queued_s), message.order))
    return [message.args.hex() for message in messages[: min(int(count), MAX_ROWS)]]


def _locks(state: PoolState, _: str) -> list[dict[str, Any]]:
    """Return all locks that clients hold or wait for, and all counters, events and barriers."""
    locks, waits = state.durable.locks, state.volatile.waits
    openings = {(BARRIER, name): passed.generation for name, passed in locks.barriers.items()}
    keys = list(dict.fromkeys((*locks.by_key, *waits.queues, *locks.values, *openings)))[:MAX_ROWS]
    return [
        {
            "kind": key[0],
            "name": key[1],
            "value": locks.values.get(key, openings.get(key)),
            "holders": [
                {"client": hold.client, "owner": hold.owner, "token": hold.token, "shared": hold.shared}
                for hold in locks.by_key.get(key, {}).values()
            ],
            "waiting": [
                {"client": waiter.client, "owner": waiter.owner, "shared": waiter.shared}
                for waiter in waits.waiters(key)
            ],
        }
        for key in keys
    ]


def _holders(state: PoolState, argument: str) -> str:
    """Return a message for a program that waits for a lock or barrier; '' if it is free. `argument`: 'KIND NAME'."""
    kind, _, name = argument.partition(" ")
    if kind == BARRIER and (waiter := state.volatile.waits.first((kind, name))) is not None:
        return f"waiting at {describe_barrier(state, waiter)}"
    owners = ", ".join([hold.owner for hold in state.durable.locks.by_key.get((kind, name), {}).values()][:MAX_ROWS])
    return owners and f"waiting for {kind} {name!r}, held by {owners} (host:pid thread); if that process hangs, kill it"


_VIEWS: dict[str, Callable[[PoolState, str], Any]] = {
    "tasks": _tasks, "task": _task, "queues": _queues, "workers": _workers, "counts": _counts, "waiting": _waiting,
    "peek": _peek, "locks": _locks, "unmet": _unmet, "progress": _progress, "holders": _holders, "load": _load,
    "find": _find, "dead": _dead, "retriable": _retriable, "deadlock": _deadlock, "key": _key,
    "subscriptions": lambda state, topic: state.durable.topics.get(topic, ()),
}  # fmt: skip
