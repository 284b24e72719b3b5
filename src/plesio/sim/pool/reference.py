"""Check every fact that a simulated pool commits, with a second, much simpler implementation of the pool's rules.

It checks invariant I3: every accepted task ends exactly once. It also checks the order of tasks, the capacity and
rate limits of queues, that a task waits for the tasks that it needs, and that the durable state follows from the facts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.core.shared_facts import LeaderElected
from plesio.pool.core import facts as f
from plesio.pool.core.failures import BY_RETRIES
from plesio.pool.core.options import QueueSettings, Recipe, task_id
from plesio.pool.core.state import DurablePool, apply, freeze
from plesio.pool.core.transaction import PoolState

encode = msgspec.msgpack.Encoder(order="deterministic").encode


class ReferenceTask(msgspec.Struct):
    """What the committed facts say about a task. `state`: 'waiting', 'leased', 'done', 'dead' or 'cancelled'."""

    id: int
    recipe: Recipe
    order: int
    queued_s: float
    due_s: float
    needs: tuple[int, ...]
    state: str = "waiting"
    slot: str = ""
    kind: str = ""
    result: bytes = b""
    lives: int = 1  # how often the task may end: once, and once more each time that a user retries it
    ends: int = 0
    failures: int = 0
    used_retries: int = 0

    @property
    def line(self) -> tuple[Any, ...]:
        """Tasks with the same line start in the order of submission. Each function has its own line for last retries."""
        recipe = self.recipe
        is_last = 0 < recipe.retries == self.used_retries and not recipe.yields_s
        return recipe.queue, recipe.priority, recipe.requires, recipe.fn if is_last else ""


class PoolReference:
    """The expected state of one pool. Its methods raise AssertionError when the pool breaks a rule.

    `step_s`: if a task's priority is higher by 1, it is ranked as if it had waited this many seconds longer.
    `scarce`: functions that only some nodes can import. Other tasks may overtake a task with such a function.
    """

    def __init__(self, step_s: float, scarce: frozenset[str]) -> None:
        self.step_s = step_s
        self.scarce = scarce
        self.tasks: dict[int, ReferenceTask] = {}
        self.forgotten: dict[int, ReferenceTask] = {}
        self.settings: dict[str, QueueSettings] = {}
        self.tokens: dict[str, tuple[float, float]] = {}  # queue -> (n, time): n tasks could start at this time
        self.slots: dict[str, f.SlotJoined] = {}
        self.failed_s: dict[tuple[str, str], list[float]] = {}  # (node, function) -> its failures since its last success
        self.order = 0
        self.now_s = self.latest_s = 0.0
        self.fold = DurablePool()
        self.copies: set[int] = set()  # the tasks that had a second copy after the last stimulus
        self.counted: Counter[str] = Counter()  # how many facts of each class were committed

    def committed(self, now_s: float, facts: list[f.AnyFact]) -> None:
        """Check the facts of one commit."""
        self._set_time(now_s)
        for fact in facts:
            apply(self.fold, fact)
            self.counted[type(fact).__name__] += 1
            handler: Callable[[PoolReference, Any], None] | None = self._FACTS.get(type(fact))
            if handler is not None:
                handler(self, fact)

    def _set_time(self, now_s: float) -> None:
        if now_s < self.now_s:  # the clock went back: restart the rate limits from the new time
            for queue in self.tokens:
                self.tokens[queue] = (self._tokens(queue), now_s)
        self.now_s, self.latest_s = now_s, max(now_s, self.latest_s)

    def _elected(self, _: LeaderElected) -> None:
        """After a restart of the coordinator, let each queue start one task, whatever its rate limit."""
        self.tokens = {name: (max(1.0, tokens), at_s) for name, (tokens, at_s) in self.tokens.items()}

    def handled(self, now_s: float, state: PoolState) -> None:
        """Check that the schedule lists each slot's leased tasks, and that no waiting task could run on an idle slot."""
        self._set_time(now_s)
        volatile, table = state.volatile, state.durable.tasks
        idle = []
        for name, slot in volatile.slots.items():
            leased = set(table.leases.get(name, ()))
            copies = {id for id, copy in volatile.copies.items() if copy == name}
            assert leased <= set(slot.tasks) <= leased | copies, (
                f"{name} leases {leased}, its schedule has {slot.tasks}"
            )
            assert name in state.durable.slots, f"the schedule has slot {name}, which ended"
            if not slot.tasks and not slot.leaving and slot.node not in volatile.silent_nodes:
                idle.append(slot)
        for ready in list(table.ready_queues.values()) if idle else ():
            head, settings = ready.head(), table.queue(ready.queue).settings
            if head is None or settings.paused or settings.rate_per_s:
                continue
            failed = {node for node, fn in volatile.not_importable if fn == head.recipe.fn}
            able = [slot for slot in idle if slot.offers(ready.requires) and slot.node not in failed]
            able = [slot for slot in able if self._has_resources(slot.name, head.recipe)]
            able = [slot for slot in able if not self._may_avoid(self.tasks[head.id], slot.name)]
            assert not able, f"task {head.id} waits while {able[0].name} is idle"
        self._check_copies(state)

    def _may_avoid(self, task: ReferenceTask, slot: str) -> bool:
        """Is this a last retry whose function keeps failing on the slot's node, and could another node run it?"""
        node, needs = self.slots[slot].node, task.recipe.requires
        times_s = self.failed_s.get((node, task.recipe.fn), [])
        if not (task.line[-1] and len(times_s) >= 3 and self.now_s - times_s[-1] < 60):
            return False
        others = (dict(x.tags) for x in self.slots.values() if x.node != node)
        return any(all(tags.get(tag, 0.0) >= amount for tag, amount in needs) for tags in others)

    def _note_failure(self, fact: f.AttemptFailed | f.TaskDied) -> None:
        if fact.kind in BY_RETRIES and fact.slot in self.slots:
            self.tasks[fact.id].used_retries += 1
            self.failed_s.setdefault((self.slots[fact.slot].node, self.tasks[fact.id].recipe.fn), []).append(self.latest_s)

    def _died(self, fact: f.TaskDied) -> None:
        self._note_failure(fact)
        self._end(fact.id, "dead", fact.kind)

    def _check_copies(self, state: PoolState) -> None:
        """Check new second copies. Beyond the allowed share, only the one task in which a slot hangs may get a copy."""
        volatile = state.volatile
        stalled = (slot for slot in volatile.slots.values() if volatile.ticked_s - slot.progress_s >= 30)
        new = volatile.copies.keys() - self.copies
        of_hung = new & {next(iter(slot.tasks), None) for slot in stalled}
        count, most = len(volatile.copies) - len(of_hung), int(len(volatile.slots) * state.policies.speculation.share)
        assert new == of_hung or count <= most, f"{count} second copies on {len(volatile.slots)} slots"
        self.copies = set(volatile.copies)

    def compare(self, state: DurablePool) -> None:
        """Check that the committed facts, applied in order, give this state."""
        assert encode(freeze(state)) == encode(freeze(self.fold)), "the state differs from the committed facts"

    def _submitted(self, fact: f.TasksSubmitted) -> None:
        queue, settings = fact.recipe.queue, self.settings.get(fact.recipe.queue, QueueSettings())
        waiting = sum(task.state == "waiting" and task.recipe.queue == queue for task in self.tasks.values())
        assert not fact.recipe.fn or waiting + len(fact.args) <= settings.capacity, f"{queue} exceeds its capacity"
        for i in range(len(fact.args)):
            id = task_id(fact.client, fact.first + i)
            assert id not in self.tasks and id not in self.forgotten, f"I3: {id} is submitted twice"
            self.order += 1
            self.tasks[id] = ReferenceTask(id, fact.recipe, self.order, fact.at_s, fact.due_s, fact.needs)

    def _may_start(self, task: ReferenceTask, now_s: float) -> bool:
        """Could the task start now if a slot were free?"""
        done = all((self.tasks.get(need) or self.forgotten[need]).state == "done" for need in task.needs)
        return task.state == "waiting" and task.due_s <= now_s and done and bool(task.recipe.fn)

    def _has_resources(self, slot: str, recipe: Recipe) -> bool:
        """Does the slot's node have enough for one more task of this recipe, beside the tasks that it has leased?"""
        if not recipe.requires:
            return True
        node, free = self.slots[slot].node, dict(self.slots[slot].tags)
        for task in self.tasks.values():
            if task.state == "leased" and self.slots[task.slot].node == node:
                free |= {tag: free.get(tag, 0.0) - amount for tag, amount in task.recipe.requires}
        return all(free.get(tag, 0.0) >= amount for tag, amount in recipe.requires)

    def _leased(self, fact: f.TasksLeased) -> None:
        for id in fact.ids:
            task = self.tasks[id]
            assert self._may_start(task, self.latest_s), f"I3: {task} was leased although it cannot start"
            recipe = task.recipe
            settings = self.settings.get(recipe.queue, QueueSettings())
            assert not settings.paused, f"queue {recipe.queue} is paused"
            assert self._has_resources(fact.slot, recipe), f"the node of {fact.slot} has no resources for {task}"
            self._spend_token(recipe.queue, settings.rate_per_s)
            self._check_order(task, fact.slot)
            task.state, task.slot = "leased", fact.slot

    def _check_order(self, task: ReferenceTask, slot: str) -> None:
        """Check that no other waiting task should have got the slot before `task`."""
        rank = (task.queued_s - task.recipe.priority * self.step_s, task.order)
        heads: dict[tuple[Any, ...], ReferenceTask] = {}
        for other in self.tasks.values():
            if other.state == "waiting" and other is not task and self._may_start(other, self.now_s):
                heads.setdefault(other.line, other)
        for line, other in heads.items():
            if line == task.line and (other.recipe.fn not in self.scarce or other.recipe.fn == task.recipe.fn):
                assert other.order > task.order, f"{task.id} is leased before {other.id}, which was submitted earlier"
            settings = self.settings.get(other.recipe.queue, QueueSettings())
            if settings.paused or settings.rate_per_s or other.recipe.fn in self.scarce:
                continue
            if self._has_resources(slot, other.recipe) and not self._may_avoid(other, slot):
                first = (other.queued_s - other.recipe.priority * self.step_s, other.order)
                assert rank <= first, f"{task.id} overtakes {other.id}: {rank}, {first}"

    def _tokens(self, queue: str) -> float:
        """Return how many tasks of a queue may start now under its rate limit."""
        rate_per_s = self.settings[queue].rate_per_s
        most = max(1.0, 0.1 * rate_per_s)
        tokens, at_s = self.tokens.get(queue, (most, self.now_s))
        return min(most, tokens + (self.now_s - at_s) * rate_per_s)

    def _spend_token(self, queue: str, rate_per_s: float) -> None:
        if rate_per_s:
            tokens = self._tokens(queue) - 1.0
            assert tokens > -1e-6, f"{queue} starts more than {rate_per_s} tasks per second"
            self.tokens[queue] = (tokens, self.now_s)

    def _end(self, id: int, state: str, kind: str = "", result: bytes = b"") -> None:
        task = self.tasks[id]
        assert task.state in ("waiting", "leased"), f"I3: {task} ends again, as {state}"
        task.ends += 1
        assert task.ends == task.lives, "I3: an outcome is recorded more than once"
        task.state, task.slot, task.kind, task.result = state, "", kind, result

    def _done(self, fact: f.TasksDone) -> None:
        assert len(set(fact.ids)) == len(fact.ids)
        for id, result in zip(fact.ids, fact.results, strict=True):
            self._end(id, "done", "", result)
            if fact.slot in self.slots:
                self.failed_s.pop((self.slots[fact.slot].node, self.tasks[id].recipe.fn), None)

    def _cancelled(self, fact: f.TasksCancelled) -> None:
        for id in fact.ids:
            self._end(id, "cancelled", "cancelled")

    def _revived(self, fact: f.TaskRevived) -> None:
        task = self.tasks[fact.id]
        assert task.state == "dead"
        task.state, task.due_s, task.used_retries = "waiting", 0.0, 0
        task.lives += 1

    def _requeue(self, id: int, slot: str, due_s: float = 0.0) -> None:
        task = self.tasks[id]
        assert task.state == "leased" and task.slot == slot, f"{task} is requeued from {slot}"
        task.state, task.slot, task.due_s = "waiting", "", due_s

    def _returned(self, fact: f.TasksReturned) -> None:
        for id in fact.ids:
            self._requeue(id, fact.slot)

    def _failed(self, fact: f.AttemptFailed) -> None:
        self.tasks[fact.id].failures += 1
        self._note_failure(fact)
        self._requeue(fact.id, fact.slot, fact.due_s)

    def _yielded(self, fact: f.TaskYielded) -> None:
        self._requeue(fact.id, fact.slot)
        self.tasks[fact.id].queued_s = fact.at_s

    def _forgotten(self, fact: f.TasksForgotten) -> None:
        for id in fact.ids:
            task = self.forgotten[id] = self.tasks.pop(id)
            assert task.state in ("done", "dead", "cancelled"), "I3: a task is forgotten before it ends"

    def _slot_joined(self, fact: f.SlotJoined) -> None:
        assert fact.slot not in self.slots
        self.slots[fact.slot] = fact

    def _slot_ended(self, fact: f.SlotEnded) -> None:
        del self.slots[fact.slot]
        assert not any(task.slot == fact.slot for task in self.tasks.values()), f"slot {fact.slot} still had tasks"

    def _queue_set(self, fact: f.QueueSet) -> None:
        self.settings[fact.name] = fact.settings
        self.tokens.pop(fact.name, None)

    def _queue_removed(self, fact: f.QueueRemoved) -> None:
        self.settings.pop(fact.name, None)

    _FACTS: dict[type, Callable[[PoolReference, Any], None]] = {
        LeaderElected: _elected,
        f.TasksSubmitted: _submitted,
        f.TasksLeased: _leased,
        f.TasksDone: _done,
        f.TaskDied: _died,
        f.TasksCancelled: _cancelled,
        f.TaskRevived: _revived,
        f.TasksReturned: _returned,
        f.AttemptFailed: _failed,
        f.TaskYielded: _yielded,
        f.TasksForgotten: _forgotten,
        f.SlotJoined: _slot_joined,
        f.SlotEnded: _slot_ended,
        f.QueueSet: _queue_set,
        f.QueueRemoved: _queue_removed,
    }
