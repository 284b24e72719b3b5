"""Check the journal of a pool: no task is lost, recorded twice, or started out of order."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

from plesio.core.task_states import TaskState
from plesio.journal.journal import Journal
from plesio.journal.urls import store_of
from plesio.pool.core import facts as f
from plesio.pool.core.state import POOL, DurablePool, apply
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.policies.aging import Aging

POLICY = Aging()  # the default scheduling policy of a pool


def read_facts(folder: Path) -> list[f.AnyFact]:
    """Return all facts of a journal that was never compacted, in order."""

    async def read() -> list[f.AnyFact]:
        store = store_of(folder)
        await store.open()
        try:
            assert await store.get_snapshot() is None, "the journal was compacted, so its first facts are gone"
            journal: Journal[Any, DurablePool] = Journal(store, POOL)
            return [fact for _, _, facts in await journal.since(0) for fact in facts]
        finally:
            await store.close()

    return asyncio.run(read())


def problems(facts: list[f.AnyFact]) -> list[str]:
    """Check the journal of a pool that has finished all its tasks. Return a message for each violation of these rules:

    Each task ends exactly once. Of the ready tasks with the same queue, priority and requirements, the oldest starts first.
    Of the ready tasks for the same slots, the one with the highest priority starts first. Waiting raises the priority.
    """
    state, ends, found = DurablePool(), Counter[int](), []
    for fact in facts:
        if isinstance(fact, f.TasksLeased):
            for id in fact.ids:
                found += _order_problems(state, id)
                state.tasks.records[id].due_s = 0.0
                apply(state, f.TasksLeased(fact.slot, (id,)))
            continue
        apply(state, fact)
        if isinstance(fact, (f.TasksDone, f.TasksCancelled)):
            ends.update(fact.ids)
        elif isinstance(fact, f.TaskDied):
            ends[fact.id] += 1
    found += [f"task {id} ended {times} times" for id, times in ends.items() if times > 1]
    found += [f"task {call.id} is {call.state}" for call in state.tasks.records.values() if not call.ended]
    return found


def _order_problems(state: DurablePool, id: int) -> list[str]:
    call = state.tasks.records[id]
    head = state.tasks.ready_queue(call).head()
    if call.state is not TaskState.READY:
        return [f"task {id} is leased while it is {call.state}"]
    if head is not None and head.order < call.order:
        return [f"task {id} is leased before {head.id}, which was submitted earlier"]
    return _priority_problems(state, call)


def _priority_problems(state: DurablePool, call: TaskRecord) -> list[str]:
    """Describe each ready task that has a higher priority than the task `call`, which was leased before it."""
    own, found = state.tasks.ready_queue(call), []
    for lane in state.tasks.ready_queues.values():
        head = lane.head()
        competes = lane.requires == own.requires and (own.for_slots or lane.queue == own.queue)
        if head is None or not competes:
            continue
        settings = state.tasks.queues[lane.queue].settings
        if settings.paused or settings.rate_per_s > 0:
            continue
        if POLICY.rank(lane.priority, head.queued_s) < POLICY.rank(own.priority, call.queued_s):
            found.append(f"task {call.id} of priority {own.priority} is leased before {head.id} of {lane.priority}")
    return found
