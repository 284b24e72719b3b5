"""The tasks of a pool, and the queues in which they wait for a slot. Pure.

The scheduler looks only at the first tasks of each `ReadyQueue`, so that a long queue does not make it slower. A
`ReadyQueue` can contain tasks that are no longer ready, for example cancelled ones. Its methods skip them.
"""

from __future__ import annotations

import heapq
import itertools
import zlib
from collections import Counter, defaultdict, deque

import msgspec

from plesio.core.task_states import TaskState, check_move
from plesio.pool.core.options import LARGE_VALUE, MESSAGE, QueueSettings, Recipe

MAX_MASKED = 16  # `checksum_of` reads the arguments once for each task that they name, so it gives up above this number
FOR_CLIENTS = ((MESSAGE, 0.0),)  # a message is a task with this requirement; the scheduler gives it to no slot
# (queue, priority, requirements, depth, function or ""). The key has the function if only some nodes may run the task, so
# that the task blocks no others: it is a last retry, or a node cannot import the function.
ReadyKey = tuple[str, int, tuple[tuple[str, float], ...], int, str]
PENDING = (TaskState.READY, TaskState.WAITING)
FAILED = (TaskState.DEAD, TaskState.CANCELLED)


class TaskRecord(msgspec.Struct, gc=False):
    """A task of a pool. Only facts change it."""

    id: int
    recipe: Recipe
    args: bytes
    order: int  # position in the order of submission over all clients
    queued_s: float  # when the task was submitted, or last yielded its slot
    due_s: float = 0.0  # the task does not start before this time; 0: it can start at once
    needs: tuple[int, ...] = ()
    key: str = ""
    state: TaskState = TaskState.READY
    owner: str = ""  # name of the slot or client that has leased the task
    failures: int = 0  # how many attempts raised an exception, timed out or were rejected
    crashes: int = 0  # how many processes crashed while they ran the task
    losses: int = 0  # how many workers were lost while they ran the task
    unmet: int = 0  # how many of the tasks in `needs` are not done
    result: bytes = b""
    kind: str = ""  # the kind of the last failure; see failures.py
    message: str = ""
    ended_s: float = 0.0
    attempt: int = 0  # number of the present attempt; the pool ignores reports about earlier attempts
    exception: bytes = b""  # what a dead task raised; see pool/exceptions.py
    checksum: int = 0  # of the arguments of a task with a key, which are deleted when it is done; see `checksum_of`

    @property
    def ended(self) -> bool:
        """Is the task done, dead or cancelled?"""
        return self.state in (TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED)

    @property
    def is_last_retry(self) -> bool:
        """Is the next attempt the last retry? A task that yields does not count, because it needs a slot for long."""
        return 0 < self.recipe.retries == self.failures and not self.recipe.yields_s

    @property
    def may_run(self) -> bool:
        """Is the task unfinished, or a dead letter that a user can retry? Such a task keeps the results that it needs."""
        return not self.ended or (self.state is TaskState.DEAD and bool(self.recipe.fn))


def checksum_of(args: bytes, needs: tuple[int, ...]) -> int:
    """Return a checksum of a task's arguments, without large buffers and task ids; see values/layout.py.

    Its upper bits count the needed tasks; checksums with different counts cannot be compared. 0: there is no checksum.
    """
    if args[:1] == LARGE_VALUE:
        head_bytes, body_bytes = int.from_bytes(args[1:5], "little"), int.from_bytes(args[5:9], "little")
        args = args[9 + head_bytes : 9 + head_bytes + body_bytes]
    if len(needs) > MAX_MASKED:
        return 0
    for id in needs:
        args = args.replace(id.to_bytes(8, "little"), b"")
    return len(needs) << 32 | zlib.crc32(args) if args else 0


class ReadyQueue:
    """Ready tasks in the order of submission. They have the same queue, priority, requirements and depth."""

    def __init__(self, key: ReadyKey) -> None:
        self.queue, self.priority, self.requires, *_ = key
        self.for_slots = self.requires != FOR_CLIENTS
        self._new: deque[TaskRecord] = deque()
        self._requeued: list[tuple[int, TaskRecord]] = []  # a heap of (order, task)

    def __len__(self) -> int:
        """Return an upper bound of the number of ready tasks."""
        return len(self._new) + len(self._requeued)

    def add(self, task: TaskRecord) -> None:
        """Add a new or a requeued task."""
        if not self._new or task.order > self._new[-1].order:
            self._new.append(task)
        else:
            heapq.heappush(self._requeued, (task.order, task))

    def head(self) -> TaskRecord | None:
        """Return the next task and leave it in the queue."""
        new, requeued = self._new, self._requeued
        while new and new[0].state is not TaskState.READY:
            new.popleft()
        while requeued and requeued[0][1].state is not TaskState.READY:
            heapq.heappop(requeued)
        if requeued and (not new or requeued[0][0] < new[0].order):
            return requeued[0][1]
        return new[0] if new else None

    def peek(self, count: int) -> list[TaskRecord]:
        """Return the next tasks in order and leave them in the queue."""
        new = itertools.islice((task for task in self._new if task.state is TaskState.READY), count)
        requeued = (task for _, task in heapq.nsmallest(count, self._requeued) if task.state is TaskState.READY)
        return sorted((*new, *requeued), key=lambda task: task.order)[:count]

    def pop(self) -> TaskRecord | None:
        """Remove the next task and return it."""
        task = self.head()
        if task is not None:
            if self._new and self._new[0] is task:
                self._new.popleft()
            else:
                heapq.heappop(self._requeued)
        return task


class QueueRecord(msgspec.Struct):
    """A named queue. `waiting`: the number of its tasks that are ready or wait for other tasks."""

    settings: QueueSettings
    waiting: int = 0


class TaskTable:
    """All tasks that the pool remembers, and indexes of them."""

    def __init__(self) -> None:
        self.records: dict[int, TaskRecord] = {}  # by id
        self.queues: dict[str, QueueRecord] = {}  # by name
        self.ready_queues: dict[ReadyKey, ReadyQueue] = {}
        # slot or client -> its leased tasks by id, oldest first
        self.leases: defaultdict[str, dict[int, TaskRecord]] = defaultdict(dict)
        self.delayed: list[tuple[float, int]] = []  # a heap of (due_s, id) of the tasks that must not start yet
        self.dependents: dict[int, dict[int, None]] = {}  # by task: ids of the tasks that wait for its result, in order
        self.pins: dict[int, int] = {}  # by task: how many tasks that `may_run` need its result
        self.dead_pins: Counter[int] = Counter()  # by task: how many of these tasks are dead letters
        self.dead_needs: dict[int, tuple[int, ...]] = {}  # by dead letter: the tasks that it needs, if any
        self.keys: dict[tuple[str, str], int] = {}  # (queue, key) -> id of the task that has this key
        self.failed_keys: dict[tuple[str, str], int] = {}  # (queue, key) -> id of a failed task that had this key
        self.order = 0  # the newest task's `order`
        self.counts = dict.fromkeys(TaskState, 0)  # by final state: how many tasks have ever reached it
        self.recipes: dict[Recipe, Recipe] = {}  # maps each recipe to itself, to store equal recipes only once

    def add(self, task: TaskRecord) -> None:
        """Add a new task, or one from a snapshot."""
        self.records[task.id] = task
        if task.key:
            (self.failed_keys if task.state in FAILED else self.keys)[task.recipe.queue, task.key] = task.id
        if task.needs and task.may_run:
            for need in task.needs:
                self.pins[need] = self.pins.get(need, 0) + 1
                if task.state is TaskState.WAITING:
                    self.dependents.setdefault(need, {})[task.id] = None
            self._count_dead_pins(task, 1)
        if task.state in PENDING:
            self.queue(task.recipe.queue).waiting += 1
            if task.state is TaskState.READY:
                self.enqueue(task)
        elif task.state is TaskState.LEASED:
            self.leases[task.owner][task.id] = task

    def queue(self, name: str) -> QueueRecord:
        """Return the queue with this name. Create it with default settings if it does not exist."""
        queue = self.queues.get(name)
        if queue is None:
            queue = self.queues[name] = QueueRecord(QueueSettings())
        return queue

    def room(self, name: str, depth: int = 0) -> int:
        """Return how many more tasks of this `Recipe.depth` a queue can take. Does not create the queue.

        Ready tasks with fewer ancestors do not count. If they filled the queue, running tasks could not submit children.
        """
        if (queue := self.queues.get(name)) is None:
            return QueueSettings().capacity
        outer = depth and sum(len(ready) for key, ready in self.ready_queues.items() if key[0] == name and key[3] < depth)
        return max(0, queue.settings.capacity - queue.waiting + outer)

    def intern(self, recipe: Recipe) -> Recipe:
        """Return the recipe object that all tasks with an equal recipe share."""
        return self.recipes.setdefault(recipe, recipe)

    def enqueue(self, task: TaskRecord) -> None:
        """Add a ready task to its ready queue, or to the delayed tasks if it must not start yet."""
        if task.due_s > 0:
            heapq.heappush(self.delayed, (task.due_s, task.id))
        else:
            self.ready_queue(task).add(task)

    def ready_queue(self, task: TaskRecord, apart: bool = False) -> ReadyQueue:
        """Return the ready queue for this task. `apart`: return the one that has only tasks of the same function."""
        recipe, fn = task.recipe, task.recipe.fn if apart or task.is_last_retry else ""
        key = (recipe.queue, recipe.priority, FOR_CLIENTS if recipe.fn == MESSAGE else recipe.requires, recipe.depth, fn)
        ready = self.ready_queues.get(key)
        if ready is None:
            ready = self.ready_queues[key] = ReadyQueue(key)
        return ready

    def enqueue_due(self, now_s: float) -> None:
        """Move the delayed tasks that may start now to their ready queues."""
        while self.delayed and self.delayed[0][0] <= now_s:
            due_s, id = heapq.heappop(self.delayed)
            task = self.records.get(id)
            if task is not None and task.state is TaskState.READY and task.due_s == due_s:
                self.ready_queue(task).add(task)

    def lease(self, task: TaskRecord, owner: str) -> None:
        """Lease a ready task to a slot or a client."""
        self._move(task, TaskState.LEASED)
        task.owner, task.due_s = owner, 0.0
        self.leases[owner][task.id] = task

    def requeue(self, task: TaskRecord, due_s: float = 0.0) -> None:
        """Make a task ready again, to start at `due_s` or later. It keeps its place in the order of submission."""
        self._move(task, TaskState.READY)
        task.due_s = due_s
        self.enqueue(task)

    def revive(self, task: TaskRecord) -> None:
        """Requeue a task that failed for good, as if it were new. It runs the newest code, which may fix the failure."""
        origin = msgspec.structs.replace(task.recipe.origin, digest="", helpers=b"")
        task.recipe = self.intern(msgspec.structs.replace(task.recipe, origin=origin))
        task.failures = task.crashes = task.losses = 0
        task.attempt += 1
        task.kind, task.message, task.exception = "", "", b""
        self._count_dead_pins(task, -1)
        if task.key:
            self.keys[task.recipe.queue, task.key] = task.id
        unmet = self.unmet_of(task.needs)
        task.unmet, task.due_s = len(unmet), 0.0
        for need in unmet:
            self.dependents.setdefault(need, {})[task.id] = None
        if unmet:
            self._move(task, TaskState.WAITING)
        else:
            self.requeue(task)

    def unmet_of(self, needs: tuple[int, ...]) -> set[int]:
        """Return the ids of those needed tasks that are not done."""
        return {need for need in needs if need in self.records and self.records[need].state is not TaskState.DONE}

    def rebuild_ready_queues(self) -> None:
        """Rebuild the ready queues, because a replay of the journal adds tasks to them but never removes any."""
        self.ready_queues, self.delayed = {}, []
        for task in self.records.values():
            if task.state is TaskState.READY:
                self.enqueue(task)

    def end(self, task: TaskRecord, to: TaskState, at_s: float, kind: str = "", message: str = "") -> None:
        """End a task as done, dead or cancelled. Tasks that waited only for its result become ready."""
        self._move(task, to)
        self.counts[to] += 1
        task.ended_s, task.kind, task.message = at_s, kind, message
        if task.needs and not task.may_run:
            self._unpin(task)
        elif task.needs:
            self._count_dead_pins(task, 1)
        if to in FAILED and task.key:
            self._free_key(task)
            self.failed_keys[task.recipe.queue, task.key] = task.id
        if to is TaskState.DONE:
            for other in self.dependents.pop(task.id, ()):
                dependent = self.records.get(other)
                if dependent is not None and dependent.state is TaskState.WAITING:
                    dependent.unmet -= 1
                    if dependent.unmet == 0 and dependent.recipe.fn:
                        self.requeue(dependent, dependent.due_s)

    def forget(self, task: TaskRecord) -> None:
        """Remove a task that has ended."""
        del self.records[task.id]
        self.dependents.pop(task.id, None)
        self._free_key(task)
        if task.needs and task.may_run:
            self._unpin(task)
            self._count_dead_pins(task, -1)

    def _count_dead_pins(self, task: TaskRecord, change: int) -> None:
        if task.state is not TaskState.DEAD or not task.needs:
            return
        if change > 0:
            self.dead_needs[task.id] = task.needs
        else:
            del self.dead_needs[task.id]
        for need in task.needs:
            self.dead_pins[need] += change
            if not self.dead_pins[need]:
                del self.dead_pins[need]

    def _unpin(self, task: TaskRecord) -> None:
        for need in task.needs:
            self.pins[need] -= 1
            if not self.pins[need]:
                del self.pins[need]

    def _free_key(self, task: TaskRecord) -> None:
        key = (task.recipe.queue, task.key)
        for index in (self.keys, self.failed_keys) if task.key else ():
            if index.get(key) == task.id:
                del index[key]

    def _move(self, task: TaskRecord, to: TaskState) -> None:
        """Change a task's state. No other code may change the state, because the indexes must change with it."""
        state = task.state
        check_move(task.id, state, to)
        if state is TaskState.LEASED:
            del self.leases[task.owner][task.id]
            task.owner = ""
        elif state in PENDING:
            self.queues[task.recipe.queue].waiting -= 1
        if to in PENDING:
            self.queue(task.recipe.queue).waiting += 1
        task.state = to
