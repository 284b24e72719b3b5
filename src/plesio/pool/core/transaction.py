"""The whole state of a pool, and the transaction that collects the facts and effects of a batch of stimuli. Pure."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from itertools import chain

import msgspec

from plesio.core.failure_detector import Heartbeats
from plesio.core.refusals import Refusals
from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core.lock_table import ReplyLog
from plesio.pool.core.options import MESSAGE, RESERVED, SPARE, Recipe, client_of
from plesio.pool.core.postponed import PostponedGroups, RoomClaims
from plesio.pool.core.state import ClientRecord, DurablePool, apply
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.wait_queues import WaitQueues
from plesio.pool.policies.aging import Aging
from plesio.pool.policies.base import OrderingPolicy, PlacementPolicy
from plesio.pool.policies.rate_aware import RateAware
from plesio.pool.policies.speculation import Speculation
from plesio.pool.policies.stealing import Stealing

UNKNOWN_HOLD_S = 3600.0  # how long a client may hold messages if the pool has no measurement for their queue
MESSAGE_BYTES = 16 << 20  # one message carries at most this many bytes of values, unless a single value is larger


class Policies(msgspec.Struct, frozen=True):
    """The scheduling policies of a pool."""

    order: OrderingPolicy = Aging()
    placement: PlacementPolicy = RateAware()
    stealing: Stealing = Stealing()
    speculation: Speculation = Speculation()


class SlotSchedule:
    """What the scheduler knows about a connected slot. `tasks`: task id -> expected seconds, in the order of execution."""

    __slots__ = (
        "asked", "backlog_s", "blocked", "copied_in_vain", "exit_message", "exited", "failed", "leaving", "name", "node",
        "progress_s", "reported_s", "reports", "reserved", "slow", "spare", "speed", "tags", "tasks", "writing",
    )  # fmt: skip

    def __init__(self, name: str, node: str, tags: tuple[tuple[str, float], ...], now_s: float) -> None:
        self.name = name
        self.node = node
        self.tags = dict(tags)
        self.reserved = any(tag.startswith(RESERVED) for tag in self.tags)  # see RESERVED
        self.spare = name.endswith(SPARE)
        self.tasks: dict[int, float] = {}
        self.reports: dict[int, bytes] = {}  # task id -> the task's newest progress report
        self.reported_s = now_s  # when the newest of these reports arrived
        self.backlog_s = 0.0  # expected seconds of all tasks together
        self.copied_in_vain = 0  # id of this slot's task whose second copy hung, too
        self.asked: set[str] = set()  # the functions about which the pool has asked this slot; see hangs.py
        self.slow = 0  # the task that occupies the slot, as its node has reported; see NodeUp
        self.blocked = self.writing = False  # see NodeUp
        self.failed: deque[int] = deque(maxlen=256)  # the newest tasks with `retries` that have raised here
        self.speed = 1.0  # 1.0: as fast as an average slot
        self.leaving = False  # whether the slot is about to end and accepts no more tasks
        self.exited = ""  # how the slot's process has ended, although its connection is still open; see failures.py
        self.exit_message = ""  # likewise, the reason
        self.progress_s = now_s  # when the slot last finished a task, or received one while it was idle

    def offers(self, requires: tuple[tuple[str, float], ...]) -> bool:
        """Do the slot's tags meet this requirement? A reserved slot is only for tasks that require a reserved tag."""
        if self.reserved and not any(tag.startswith(RESERVED) for tag, _ in requires):
            return False
        return all(self.tags.get(tag, 0.0) >= amount for tag, amount in requires)

    def drop(self, id: int) -> None:
        """Remove a task from the slot's tasks, if it is one of them."""
        cost_s = self.tasks.pop(id, 0.0)
        self.reports.pop(id, None)
        if id == self.slow:
            self.slow = 0
        self.backlog_s = self.backlog_s - cost_s if self.tasks else 0.0


class TokenBucket(msgspec.Struct):
    """The rate limit of a queue. `tokens`: how many tasks could start at the time `at_s`."""

    tokens: float
    at_s: float


class ReceiverActivity(msgspec.Struct):
    """When a client last requested, received or settled messages of a queue. `hold_s`: see TakeMessages."""

    at_s: float
    hold_s: float = UNKNOWN_HOLD_S


class ResultSizes:
    """The sizes of results that clients no longer need, by task id, oldest first. Owned by VolatilePool."""

    def __init__(self) -> None:
        self._sizes: OrderedDict[int, int] = OrderedDict()
        self._total_bytes = 0

    def __contains__(self, id: int) -> bool:
        return id in self._sizes

    def add(self, id: int, size_bytes: int) -> None:
        """Record this result's size as the newest entry, which replaces any earlier entry for `id`."""
        self.discard(id)
        self._sizes[id] = size_bytes
        self._total_bytes += size_bytes

    def discard(self, id: int) -> None:
        """Remove this result, if it is here."""
        self._total_bytes -= self._sizes.pop(id, 0)

    def trim(self, limit_bytes: int) -> list[int]:
        """Remove the oldest results until the others fit into the limit. Return their ids. The newest one always stays."""
        removed = []
        while self._total_bytes > limit_bytes and len(self._sizes) > 1:
            removed.append(next(iter(self._sizes)))
            self.discard(removed[-1])
        return removed


class VolatilePool:
    """The part of a pool's state that is never journaled, for example connections. The handlers of stimuli change it."""

    def __init__(self) -> None:
        self.slots: dict[str, SlotSchedule] = {}  # slot name -> schedule, for connected slots
        self.absent: dict[str, SlotSchedule] = {}  # slots that run a task, and reconnect only after it; see hangs.py
        self.node_heartbeats: dict[str, Heartbeats] = {}  # node name -> heartbeats, for connected nodes
        self.silent_nodes: set[str] = set()  # their slots get no tasks, because the pool would soon remove them again
        self.slot_heartbeats: dict[str, Heartbeats] = {}  # slot name -> heartbeats
        self.online: set[str] = set()  # session ids of connected clients
        self.postponed: dict[str, PostponedGroups] = {}  # by session, for connected clients that have such groups
        self.room_claims = RoomClaims()
        self.left_s: dict[int, float] = {}  # client number -> when this client last disconnected
        self.never_resubmit: set[str] = set()  # sessions of the connected clients that drop a declined group
        self.watchers: dict[int, set[str]] = {}  # task -> sessions of the clients that await its outcome
        self.costs_s: dict[str, float] = {}  # function -> estimated seconds of one task on an average slot
        self.longest_task_s: dict[str, float] = {}  # function -> its highest measured cost
        self.unsubscribed: set[str] = set()  # the queues of recently removed subscriptions
        self.longest_hold_s: dict[str, float] = {}  # queue -> the longest time that a client needed to settle a message
        self.receivers: dict[str, dict[str, ReceiverActivity]] = {}  # session -> queue -> activity, for connected clients
        self.measurements: dict[str, int] = {}  # function -> how often its cost was measured
        self.measured_calls: dict[str, int] = {}  # function -> how many calls these measurements have covered
        self.not_importable: dict[tuple[str, str], tuple[int, float, str]] = {}  # (node, function) -> (task, when, error)
        # function -> node -> (how many different tasks have failed there since a success, when any attempt last failed)
        self.failure_streaks: dict[str, dict[str, tuple[int, float]]] = {}
        self.concurrent: set[str] = set()  # functions whose tasks can run concurrently in one slot
        # slot -> (id of the task that was asked to free the slot, time of this request)
        self.yield_requests: dict[str, tuple[int, float]] = {}
        self.waiting: dict[str, int] = {}  # slot -> id of its task that waits for the pool; 0: a concurrent task
        self.unblocked: set[str] = set()  # names of the spare slots that are unblocked; see spares.py
        self.active_s = 0.0  # when a task last ran without waiting
        self.unblocked_for_nested: set[str] = set()  # like `unblocked`, but only for tasks that other tasks have submitted
        self.nested_active_s = 0.0  # like `active_s`, for these tasks
        self.waiting_since_s: dict[str, float] = {}  # for each slot in `waiting`
        self.unleased: dict[str, dict[str, Recipe]] = {}  # node -> a removed slot -> the task that it still works on
        self.copies: dict[int, str] = {}  # task -> the slot that runs a second copy of it
        self.use_barriers: set[str] = set()  # functions whose tasks have waited at a barrier; they get no second copies
        self.buckets: dict[str, TokenBucket] = {}  # queue -> its rate limit, if it has one
        # queue -> (session, request number) -> how many messages the client requests
        self.message_requests: dict[str, dict[tuple[str, int], int]] = {}
        self.delivered_for: dict[str, dict[int, int]] = {}  # session -> unsettled message -> the number of its request
        self.disconnected_s: dict[str, float] = {}  # session -> when a client that has leased messages disconnected
        self.waits = WaitQueues()  # requests that wait for locks, events and barriers
        self.lease_ends_s: dict[int, float] = {}  # client number -> when the lease on the client's locks ends
        self.replies: dict[str, ReplyLog] = {}  # session -> replies to requests that changed no durable state
        self.delivered: deque[int] = deque()  # ids of ended tasks whose clients no longer need the outcome
        self.named_results = ResultSizes()  # of those tasks in `delivered` whose names a program knows
        self.unnamed_results = ResultSizes()
        self.old_letters = ResultSizes()  # dead letters that have left `delivered`, and the results that they need
        self.old_large_letters = ResultSizes()  # likewise, but with a value in a segment
        self.lost_nodes: set[str] = set()  # the nodes that were lost since the coordinator last looked
        self.for_host: deque[str] = deque(maxlen=20)  # warnings about tasks; the coordinator prints and removes them
        self.unimportable = ""  # the function of the newest task that has failed because no worker can import it
        self.displaced_letters = False  # whether the pool has deleted a dead letter for lack of room
        self.freed_inputs = False  # whether it has freed a dead letter's large input since the last warning
        self.delivered_large: set[int] = set()  # ids of tasks to forget as soon as no unfinished task needs their results
        self.task_offset = 0  # new clients give their tasks the numbers above this one; see clients.py
        self.newest_copy = 0  # this leader's next copy of a message to a topic gets the number above this one
        self.standbys = 0  # only for queries; the coordinator sets it
        self.placements = 0  # how often the scheduler has chosen a slot
        self.refusals = Refusals()
        self.ticked_s = 0.0  # when the last `Tick` was handled
        self.resumed_s = 0.0  # when the coordinator last went on after a stall, such as an outage of its database
        self.swept_s = 0.0  # when the pool last searched for old tasks and barriers
        self.first_sweep_s = 0.0  # when this leader first did so


class PoolState:
    """The whole state of a pool's coordinator."""

    def __init__(self, durable: DurablePool | None = None, policies: Policies | None = None) -> None:
        self.durable = durable or DurablePool()
        self.policies = policies or Policies()
        self.volatile = VolatilePool()

    def heartbeats(self) -> Iterable[Heartbeats]:
        """Return the heartbeats of all slots and nodes."""
        return chain(self.volatile.slot_heartbeats.values(), self.volatile.node_heartbeats.values())


class PoolTransaction:
    """Handles one batch of stimuli. Applies each fact at once, and collects facts and effects for the caller."""

    def __init__(self, state: PoolState, now_s: float) -> None:
        self.durable = state.durable
        self.tasks = state.durable.tasks
        self.volatile = state.volatile
        self.policies = state.policies
        self.now_s = max(now_s, state.durable.latest_s)  # so that the times in the journal never decrease
        self.facts: list[f.AnyFact] = []
        self.effects: list[e.Effect] = []
        self.results: dict[str, tuple[list[int], list[bytes]]] = {}  # session -> (task ids, results) to send
        self.to_run: dict[str, list[TaskRecord]] = {}  # slot -> tasks to send

    def emit(self, fact: f.AnyFact) -> None:
        """Apply a fact and record it for the journal."""
        apply(self.durable, fact)
        self.facts.append(fact)

    def order(self, effect: e.Effect) -> None:
        """Collect an effect. It is carried out as soon as the facts are durable."""
        self.effects.append(effect)

    def refuse(self, who: str, reason: str) -> None:
        """Record that the pool refused a peer or its request. Repeated refusals are counted, not journaled one by one."""
        fact = self.volatile.refusals.add(self.now_s, who, reason)
        if fact is not None:
            self.emit(fact)

    def connected_client(self, session: str) -> ClientRecord | None:
        """Return the client with this session id, or None if it is not connected."""
        return self.durable.clients.get(session) if session in self.volatile.online else None

    def heartbeats(self, slot: str) -> Heartbeats:
        """Return the heartbeats of a slot."""
        return self.volatile.slot_heartbeats.setdefault(slot, Heartbeats(self.now_s))

    def report_end(self, task: TaskRecord) -> None:
        """Send a task's outcome to its client and to all clients that await it. A message has no outcome to send."""
        if task.recipe.fn == MESSAGE:
            self.volatile.delivered.append(task.id)
            return
        session = self.durable.sessions.get(client_of(task.id), "")
        watchers = self.volatile.watchers.pop(task.id, ())
        if session not in watchers:
            self.send_outcome(session, task)
        for watcher in watchers:
            self.send_outcome(watcher, task)

    def send_outcome(self, session: str, task: TaskRecord) -> None:
        """Send a task's outcome to a client, if it is connected."""
        if session not in self.volatile.online:
            return
        if task.state is TaskState.DONE:
            ids, results = self.results.setdefault(session, ([], []))
            ids.append(task.id)
            results.append(task.result)
        else:
            self.order(e.SendFailure(session, task.id, task.kind, task.message, task.exception))

    def drop_moved_tasks(self) -> None:
        """Remove duplicates from `to_run`, and also tasks that their slots have lost because of a later stimulus."""
        copies = self.volatile.copies
        for slot, tasks in self.to_run.items():
            leased = {task.id: task for task in tasks if task.state is TaskState.LEASED}.values()
            self.to_run[slot] = [task for task in leased if slot in (task.owner, copies.get(task.id))]

    def finish(self) -> None:
        """Create the effects that send the collected results and tasks. Divide them into messages of limited size."""
        for session, (ids, results) in self.results.items():
            for start, stop in _split([len(result) for result in results]):
                self.order(e.SendResults(session, tuple(ids[start:stop]), tuple(results[start:stop])))
        for slot, tasks in self.to_run.items():
            for start, stop in _split([self._size_bytes(task) if task.needs else len(task.args) for task in tasks]):
                self.order(e.RunTasks(slot, self._batches(tasks[start:stop])))

    def _size_bytes(self, task: TaskRecord) -> int:
        return len(task.args) + sum(len(self.tasks.records[need].result) for need in task.needs)

    def _batches(self, tasks: list[TaskRecord]) -> tuple[e.TaskBatch, ...]:
        """Group consecutive tasks with the same recipe and attempt number. A task with `needs` is a batch by itself."""
        groups: list[list[TaskRecord]] = []
        for task in tasks:
            last = groups[-1][0] if groups else task
            alike = last.recipe is task.recipe and last.attempt == task.attempt and not task.needs and not last.needs
            if groups and alike:
                groups[-1].append(task)
            else:
                groups.append([task])
        return tuple(self._batch(group) for group in groups)

    def _batch(self, group: list[TaskRecord]) -> e.TaskBatch:
        recipe, records = group[0].recipe, self.tasks.records
        inputs = tuple((need, records[need].result) for need in group[0].needs)
        ids, args = tuple(task.id for task in group), tuple(task.args for task in group)
        return e.TaskBatch(
            recipe.fn, recipe.timeout_s, ids, args, (inputs,) if inputs else (), group[0].attempt, recipe.yields_s > 0,
            recipe.origin, recipe.depth,
        )  # fmt: skip


def _split(sizes: list[int]) -> Iterator[tuple[int, int]]:
    """Divide values of these sizes into messages of up to MESSAGE_BYTES. Yield the range (start, stop) of each message."""
    if sum(sizes) <= MESSAGE_BYTES:
        yield from [(0, len(sizes))] if sizes else ()
        return
    start = total = 0
    for at, size in enumerate(sizes):
        if total + size > MESSAGE_BYTES and at > start:
            yield start, at
            start, total = at, 0
        total += size
    yield start, len(sizes)
