"""Turn the journal of a pool into a log that people can read: one line for each fact. `plesio log` prints it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from plesio.core.refusals import printable_lines
from plesio.core.shared_facts import LeaderElected, PeerRefused
from plesio.errors import UserError
from plesio.journal.journal import Batch, Journal
from plesio.journal.urls import store_of
from plesio.pool.core import facts as f
from plesio.pool.core.messages import CLIENT_PREFIX
from plesio.pool.core.options import MESSAGE, id_of, name_of, task_id
from plesio.pool.core.state import POOL, DurablePool

FORMATS = (("%H:%M:%S", 1.0), ("%H:%M", 60.0), ("%H", 3600.0))  # (format of a period's start, seconds that it lasts)


def read_history(folder: Path, task: str | None = None, at: str | None = None) -> list[str]:
    """Return the log of the pool in `folder`, whether the pool runs or not. Raises UserError if no line matches.

    `task`: return only lines about this task, for example '3-17'. `at`: return only lines from this period, see `read_time`.
    """
    since_s, until_s = read_time(at, time.time()) if at else (0.0, float("inf"))
    found = list(lines(asyncio.run(_batches(folder)), id_of(task) if task else 0, since_s, until_s))
    if not found:
        wanted = (f" about task {task}" if task else "") + (f" at {at}" if at else "")
        raise UserError(f"the pool's log has no entry{wanted}; old entries are deleted when the log grows large")
    return found


async def _batches(folder: Path) -> list[Batch[Any]]:
    store = store_of(folder)
    await store.open()
    try:
        journal: Journal[Any, DurablePool] = Journal(store, POOL)
        return await journal.since(0)
    finally:
        await store.close()


def read_time(text: str, now_s: float) -> tuple[float, float]:
    """Return the start and the end of a period in unix seconds. `text`: such as '14:03', '14:03:20' or '2026-11-21 14'.

    Without a date, the period is the latest one that has begun: today's or yesterday's.
    """
    for form, lasts_s in FORMATS:
        for whole in (f"%Y-%m-%d {form}", form):
            try:
                parsed = time.strptime(text.strip(), whole)
            except ValueError:
                continue
            if whole != form:
                return (since_s := time.mktime(parsed)), since_s + lasts_s
            today = time.localtime(now_s)
            since_s = time.mktime((*today[:3], *parsed[3:6], 0, 0, -1))
            if since_s > now_s:
                since_s = time.mktime((*today[:2], today.tm_mday - 1, *parsed[3:6], 0, 0, -1))
            return since_s, since_s + lasts_s
    raise UserError(f"{text!r} is not a time; write 14:03, 14:03:20 or '2026-11-21 14:03'")


def lines(
    batches: Iterable[Batch[Any]], task: int = 0, since: float = 0.0, until: float = float("inf")
) -> Iterator[str]:
    """Yield one line for each fact between two times in unix seconds. `task`: only facts about this task; 0: all facts."""
    for _, unix_s, facts in batches:
        if since <= unix_s < until:
            clock = f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(unix_s))}.{int(unix_s % 1 * 1000):03}"
            for fact in facts:
                text = _describe_for(fact, task) if task else describe(fact)
                if text:
                    yield printable_lines(f"{clock} {text}").replace("\n", " ")


def describe(fact: Any) -> str:
    """Return a sentence that says what happened, according to the fact."""
    return _DESCRIPTIONS[type(fact)](fact)


def _describe_for(fact: Any, id: int) -> str:
    """Return a sentence that says what happened to task `id`, or '' if the fact is not about this task."""
    name = name_of(id)
    if isinstance(fact, f.TasksSubmitted):
        if not task_id(fact.client, fact.first) <= id < task_id(fact.client, fact.first) + len(fact.args):
            return ""
        if fact.recipe.fn == MESSAGE:
            return f"message {name} put into queue {fact.recipe.queue!r}"
        extra = f", needs {_names(fact.needs)}" if fact.needs else ""
        extra += f", key {fact.key!r}" if fact.key else ""
        return f"task {name} submitted: {fact.recipe.fn or 'a duplicate'} in queue {fact.recipe.queue!r}{extra}"
    if isinstance(fact, f.Published):
        firsts = [(queue, task_id(0, first)) for queue, first in fact.copies]
        queue = next((queue for queue, first in firsts if first <= id < first + len(fact.args)), "")
        return f"message {name} published to subscription {queue!r}" if queue else ""
    if getattr(fact, "id", 0) == id:
        return describe(fact)
    if id in getattr(fact, "ids", ()):
        return describe(_for_one_task(fact, id))
    return ""


def _for_one_task(fact: Any, id: int) -> Any:
    """Return a copy of a fact about several tasks. The copy is only about task `id`."""
    changes: dict[str, Any] = {"ids": (id,)}
    if isinstance(fact, f.TasksDone):
        changes["results"] = (fact.results[fact.ids.index(id)],)
    elif isinstance(fact, f.TasksReturned) and fact.suspect != id:
        changes["suspect"] = 0
    return replace(fact, **changes)


def _names(ids: Iterable[int]) -> str:
    ids = list(ids)
    shown = ", ".join(name_of(id) for id in ids[:4])
    return shown + (f" and {len(ids) - 4} more" if len(ids) > 4 else "")


def _tasks(ids: Iterable[int], owner: str = "") -> str:
    """Return for example 'tasks 3-17, 3-18': tasks 17 and 18 of client 3. If a client owns them, they are messages."""
    ids = list(ids)
    return f"{'message' if owner.startswith(CLIENT_PREFIX) else 'task'}{'s' if len(ids) > 1 else ''} {_names(ids)}"


def _owner(name: str) -> str:
    """Return the name to show for a lease's owner. A slot keeps its name; a client is shown as, for example, 'client 3'."""
    return f"client {name[len(CLIENT_PREFIX) :]}" if name.startswith(CLIENT_PREFIX) else name


def _submitted(fact: f.TasksSubmitted) -> str:
    first = task_id(fact.client, fact.first)
    ids = range(first, first + len(fact.args))
    if fact.recipe.fn == MESSAGE:
        return f"{_tasks(ids, CLIENT_PREFIX)} put into queue {fact.recipe.queue!r}"
    return f"{_tasks(ids)} submitted: {fact.recipe.fn or 'a duplicate'}"


def _returned(fact: f.TasksReturned) -> str:
    running = f"; {name_of(fact.suspect)} was running" if fact.suspect else ""
    return f"{_tasks(fact.ids, fact.slot)} requeued from {_owner(fact.slot)}: {fact.reason}{running}"


def _done(fact: f.TasksDone) -> str:
    if fact.slot.startswith(CLIENT_PREFIX):
        return f"{_tasks(fact.ids, fact.slot)} acknowledged by {_owner(fact.slot)}"
    size_bytes = sum(map(len, fact.results))
    return f"{_tasks(fact.ids)} done by {fact.slot or 'the task with the same key'}, {size_bytes} bytes of results"


def _last_line(message: str) -> str:
    return message.strip().splitlines()[-1] if message.strip() else "no message"


_DESCRIPTIONS: dict[type, Callable[[Any], str]] = {
    LeaderElected: lambda fact: f"a coordinator started, epoch {fact.epoch}",
    PeerRefused: lambda fact: f"{fact.who} was refused: {fact.reason}" + f" ({fact.count} times)" * (fact.count > 1),
    f.NumbersStarted: lambda fact: f"lock tokens continue above {fact.token}",
    f.CommandHandled: lambda fact: f"a client sent command {fact.request_id:x}",
    f.ClientJoined: lambda fact: f"client {fact.client} joined",
    f.TasksSubmitted: _submitted,
    f.Published: lambda fact: f"{len(fact.args)} messages published to {len(fact.copies)} subscriptions",
    f.TopicSet: lambda fact: f"subscriptions of topic {fact.topic!r}: {', '.join(fact.subscriptions) or 'none'}",
    f.TasksLeased: lambda fact: f"{_tasks(fact.ids, fact.slot)} leased to {_owner(fact.slot)}",
    f.TasksDone: _done,
    f.TasksReturned: _returned,
    f.AttemptFailed: lambda fact: (
        f"task {name_of(fact.id)} failed on {fact.slot} ({fact.kind}) and is retried: {_last_line(fact.message)}"
    ),
    f.TaskYielded: lambda fact: f"task {name_of(fact.id)} was interrupted on {fact.slot} and requeued",
    f.TaskDied: lambda fact: f"task {name_of(fact.id)} is a dead letter ({fact.kind}): {_last_line(fact.message)}",
    f.TasksCancelled: lambda fact: f"{_tasks(fact.ids)} cancelled",
    f.TaskRevived: lambda fact: f"task {name_of(fact.id)} is retried on request",
    f.TasksForgotten: lambda fact: f"{_tasks(fact.ids)} forgotten: the pool no longer keeps their results",
    f.SlotJoined: lambda fact: f"slot {fact.slot} joined",
    f.SlotEnded: lambda fact: f"slot {fact.slot} ended: {fact.reason}",
    f.QueueSet: lambda fact: (
        f"queue {fact.name!r} set to {', '.join(f'{key}={value}' for key, value in asdict(fact.settings).items())}"
    ),
    f.QueueRemoved: lambda fact: f"queue {fact.name!r} removed",
    f.LockAcquired: lambda fact: (
        f"{fact.hold.kind} {fact.hold.name!r} acquired by client {fact.hold.client} ({fact.hold.owner}), "
        f"token {fact.hold.token}"
    ),
    f.LockReleased: lambda fact: f"token {fact.token} released",
    f.LocksLost: lambda fact: (
        f"client {fact.client} lost its locks, tokens {', '.join(map(str, fact.tokens))}: {fact.reason}"
    ),
    f.ValueSet: lambda fact: f"{fact.kind} {fact.name!r} set to {fact.value} by client {fact.client}",
    f.BarrierPassed: lambda fact: (
        f"barrier {fact.name!r} opened for {len(fact.parties)} waiting threads, generation {fact.generation}"
    ),
    f.BarriersForgotten: lambda fact: f"barriers {', '.join(map(repr, fact.names))} forgotten: unused for too long",
    f.RepliesAcknowledged: lambda fact: f"client {fact.client} acknowledged all replies up to {fact.upto}",
}
