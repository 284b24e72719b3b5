"""Simulated clients, nodes and slots of a pool. They send the same messages as real ones."""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

import msgspec

from plesio.pool.core import effects as e
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.client_submissions import ClientSubmissions
from plesio.pool.core.options import Recipe
from plesio.sim.pool.connection import SimPoolConnection
from plesio.sim.world import World

HEARTBEAT_S, RESTART_S, OVERTIME_S, PAUSE_S = 0.5, 0.2, 2.0, 0.001  # the same times as in pool/worker
RESULTS_PER_ACK = 3
ONE_NODE = "one node"  # an entry of `TaskScript.ends`: the task succeeds on n0; other nodes cannot import its function
DECLINED = "declined"  # the outcome of a task that the pool did not accept


class SimPoolAccess(Protocol):
    """The part of `SimPool` that simulated clients, nodes and slots use."""

    world: World
    scripts: dict[bytes, TaskScript]
    coordinator: Any  # None after it was killed, until it starts again

    def connection(self, peer: SimPeer) -> SimPoolConnection:
        """Connect a client, node or slot to the coordinator."""


class SimPeer:
    """A simulated client, node or slot. It reconnects whenever its connection breaks."""

    role = ""

    def __init__(self, pool: SimPoolAccess) -> None:
        self.pool, self.world = pool, pool.world
        self.alive = True
        self.connection: SimPoolConnection | None = None

    def connect(self) -> None:
        """Connect to the coordinator. If it is not running, try again later."""
        if self.alive and self.connection is None:
            if self.pool.coordinator is None:
                self.world.at(self.world.rng.uniform(0.05, 0.5), self.connect)
                return
            self.connection = self.pool.connection(self)
            self.greet()

    def greet(self) -> None:
        """Send the messages with which each new connection begins."""

    def send(self, message: Any) -> None:
        """Send a message. It is lost if there is no connection."""
        if self.connection is not None:
            self.connection.send_to_coordinator(message)

    def lost(self, connection: SimPoolConnection) -> None:
        """Connect again a little later, because the connection broke."""
        if self.connection is connection:
            self.connection = None
            self.world.at(self.world.rng.uniform(0.01, 0.3), self.connect)

    def end(self) -> None:
        """End this process and its connection."""
        self.alive = False
        if self.connection is not None:
            self.connection.cut()


class TaskScript(msgspec.Struct):
    """What a simulated task does. `ends`: how each attempt ends: a kind of failure, or '' for success.

    If there are more attempts than entries, the last entry applies to the remaining attempts.
    """

    seconds: float = 0.001
    ends: tuple[str, ...] = ("",)
    stubborn: bool = False  # the task ignores the signal to stop
    attempts: int = 0


class SimSlot(SimPeer):
    """A simulated process of a slot. Like a real slot, it reads messages only between two tasks."""

    role = "slot"

    def __init__(self, node: SimNode, name: str, incarnation: str) -> None:
        super().__init__(node.pool)
        self.node, self.name, self.incarnation = node, name, incarnation
        self.todo: deque[tuple[int, float, bytes, int]] = deque()  # (id, timeout_s, args, attempt)
        self.done: list[tuple[int, bytes]] = []  # pairs (task id, result) that are not sent yet
        self.busy_s = 0.0
        self.sent: deque[Any] = deque(maxlen=512)  # messages to repeat after a reconnection
        self.unread: list[Any] = []
        self.current = 0  # id of the running task; 0: none
        self.attempt = 0
        self.started = 0  # how many tasks the slot has started
        self.script = TaskScript()  # what the newest task does
        self.read_s = 0.0  # when the slot last read its messages
        self.disconnected = False  # did the connection break while a task ran?

    def greet(self) -> None:
        holds = [item[0] for item in self.todo]
        for message in self.sent:
            holds += message.ids if isinstance(message, s.Finished) else [message.id]
        holds += [id for id, _ in self.done]
        self.send(s.SlotUp(self.name, self.node.name, self.incarnation, self.node.tags, tuple(holds)))
        for message in self.sent:
            self.send(message)
        self.unread.clear()
        self._run_next()

    def lost(self, connection: SimPoolConnection) -> None:
        if self.current:
            self.disconnected = True
        else:
            super().lost(connection)

    def receive(self, connection: SimPoolConnection, message: Any) -> None:
        self.unread.append(message)
        if not self.current:
            self._run_next()

    def _read(self) -> None:
        self.read_s = self.world.now_s
        messages, self.unread = self.unread, []
        for message in messages:
            if isinstance(message, e.RunTasks):
                known = {item[0] for item in self.todo}
                for batch in message.batches:
                    for id, args in zip(batch.ids, batch.args, strict=True):
                        if id not in known:
                            self.todo.append((id, batch.timeout_s, args, batch.attempt))
            elif isinstance(message, e.Revoke):
                returned = tuple(item[0] for item in self.todo if item[0] in message.ids)
                self.todo = deque(item for item in self.todo if item[0] not in message.ids)
                if returned:
                    self.send(s.ReturnTasks(self.name, self.incarnation, returned))

    def _run_next(self) -> None:
        if not self.alive or self.current:
            return
        if self.disconnected:
            self.disconnected = False
            if self.connection is not None and not self.connection.open:
                super().lost(self.connection)
        if self.connection is None:
            return
        if not self.todo or self.world.now_s - self.read_s > PAUSE_S:
            self._flush()
            self._read()
        if self.todo:
            self._start(*self.todo.popleft())

    def _start(self, id: int, timeout_s: float, args: bytes, attempt: int) -> None:
        script = self.script = self.pool.scripts[args]
        end = script.ends[min(script.attempts, len(script.ends) - 1)]
        script.attempts += 1
        self.current, self.attempt = id, attempt
        self.started += 1
        seconds = script.seconds / self.node.speed
        if 0 < timeout_s < seconds:
            seconds, end = timeout_s, failures.TIMED_OUT
        if end == failures.NOT_FOUND:
            seconds = 0.0
        self.world.at(seconds, self._end_task, self.started, id, end, args)
        self.busy_s += seconds if seconds < 1e3 else 0.0

    def _end_task(self, started: int, id: int, end: str, args: bytes) -> None:
        if not self.alive or self.started != started or self.current != id:
            return
        if end in (failures.CRASHED, failures.MEMORY, failures.LOST):
            self.node.slot_died(self, end)
            return
        if end == ONE_NODE:
            end = "" if self.node.name == "n0" else failures.NOT_FOUND
        self.current = 0
        if end:
            self.fail(id, end)
        else:
            self.done.append((id, b"result of " + args))
        self._run_next()

    def stop(self, id: int) -> None:
        """Stop task `id`, if it is running."""
        if self.current == id:
            self.current = 0
            self.fail(id, failures.CANCELLED)
            self._run_next()

    def fail(self, id: int, kind: str) -> None:
        """Report to the coordinator that a task failed."""
        self._flush()
        self._report(s.Failed(self.name, self.incarnation, id, kind, f"it {kind}", self.attempt))

    def _flush(self) -> None:
        if self.done:
            ids, results = zip(*self.done, strict=True)
            busy_s, self.done, self.busy_s = self.busy_s, [], 0.0
            self._report(s.Finished(self.name, self.incarnation, ids, results, busy_s))

    def _report(self, message: Any) -> None:
        self.sent.append(message)
        self.send(message)


class SimNode(SimPeer):
    """A simulated node. Like a real node, it starts slots, reports why they ended, and stops tasks."""

    role = "node"

    def __init__(self, pool: SimPoolAccess, name: str, slots: int, tags: tuple[tuple[str, float], ...]) -> None:
        super().__init__(pool)
        self.name, self.tags = name, tags
        self.speed = 1.0
        self.unsent: list[s.SlotExited] = []
        self.silent_until_s = 0.0  # the node sends no heartbeats before this time
        self.slots: dict[str, SimSlot | None] = {}
        for i in range(slots):
            self._start_slot(f"{name}.{i}")
        self.connect()
        self._send_heartbeats()

    def _start_slot(self, name: str) -> None:
        if self.alive:
            slot = self.slots[name] = SimSlot(self, name, f"started by event {self.world.events}")
            self.world.at(self.world.rng.uniform(0.0, 0.02), slot.connect)

    def greet(self) -> None:
        self._heartbeat()
        for message in self.unsent:
            self.send(message)
        self.unsent.clear()

    def _heartbeat(self) -> None:
        alive = [slot for slot in self.slots.values() if slot is not None]
        slots = tuple((slot.name, slot.incarnation) for slot in alive)
        running = tuple(slot.current for slot in alive)
        self.send(s.NodeUp(self.name, slots, running, slow=running))

    def _send_heartbeats(self) -> None:
        if self.alive:
            if self.world.now_s >= self.silent_until_s:
                self._heartbeat()
            self.world.at(HEARTBEAT_S, self._send_heartbeats)

    def receive(self, connection: SimPoolConnection, message: Any) -> None:
        assert isinstance(message, e.StopTask), "a node gets no other messages"
        slot = self.slots.get(message.slot)
        if slot is None or slot.incarnation != message.incarnation or slot.current != message.id:
            return
        if slot.script.stubborn:
            self.world.at(OVERTIME_S, self._kill_if_running, slot, message.id, slot.started)
        else:
            slot.stop(message.id)

    def _kill_if_running(self, slot: SimSlot, id: int, started: int) -> None:
        if slot.current == id and slot.started == started:
            self.slot_died(slot, failures.CANCELLED)

    def slot_died(self, slot: SimSlot, kind: str) -> None:
        """End a slot's process, report this to the coordinator, and start a new process later."""
        if not slot.alive or not self.alive:
            return
        slot.end()
        self.slots[slot.name] = None
        message = s.SlotExited(slot.name, slot.incarnation, slot.current, kind, f"it {kind}")
        if self.connection is None:
            self.unsent.append(message)
        self.send(message)
        self.world.at(RESTART_S, self._start_slot, slot.name)

    def end(self) -> None:
        super().end()
        for slot in self.slots.values():
            if slot is not None:
                slot.end()


class SimClient(SimPeer):
    """A simulated client. After a reconnection it repeats unconfirmed submissions and asks for missing results."""

    role = "client"

    def __init__(self, pool: SimPoolAccess, session: str) -> None:
        super().__init__(pool)
        self.session = session
        self.submissions = ClientSubmissions(session)
        self.open: set[int] = set()  # ids of the tasks that have not ended
        self.accepted: set[int] = set()
        self.outcomes: dict[int, tuple[str, bytes]] = {}  # by task id: (kind of failure, result)
        self.unacknowledged: list[int] = []
        self.welcome = False

    def greet(self) -> None:
        self.welcome = False
        self.send(s.ClientUp(self.session))

    def submit(self, recipe: Recipe, args: tuple[bytes, ...], **more: Any) -> list[int]:
        """Submit one task for each entry of `args`, and return their ids. `WelcomeClient` must have arrived before."""
        ids = [self.submissions.add(recipe, each, **more) for each in args]
        self.open.update(ids)
        self._flush()
        return ids

    def _flush(self) -> None:
        if self.welcome and self.connection is not None:
            for group in self.submissions.take_unsent():
                self.send(group)
            if len(self.unacknowledged) >= RESULTS_PER_ACK:
                self.send(s.AckResults(self.session, tuple(self.unacknowledged)))
                self.unacknowledged = []

    def receive(self, connection: SimPoolConnection, message: Any) -> None:
        if isinstance(message, e.WelcomeClient):
            assert self.submissions.number in (0, message.client), "a client got a new number after a reconnection"
            self.submissions.number, self.welcome = message.client, True
            for group in self.submissions.resend():
                self.send(group)
            unknown = self.open.difference(self.submissions.unconfirmed_ids())
            if unknown:
                self.send(s.AwaitTasks(self.session, tuple(sorted(unknown))))
        elif isinstance(message, e.SendResults):
            for id, result in zip(message.ids, message.results, strict=True):
                self._end_task(id, "", result)
        elif isinstance(message, e.SendFailure):
            self._end_task(message.id, message.kind, b"")
        elif isinstance(message, e.AcceptTasks):
            durable = self.submissions.confirm(message.first, message.count)
            if durable is not None:
                self.accepted.update(self.submissions.task_ids(durable.first, len(durable.args)))
        elif isinstance(message, e.InviteRetry):
            self.submissions.retry_now(message.first)
            self._send_due()
        elif isinstance(message, e.DeclineTasks) and message.retry_s > 0:
            self.submissions.postpone(message.first, self.world.now_s + message.retry_s)
            self.world.at(message.retry_s, self._send_due)
        elif isinstance(message, e.DeclineTasks):
            self.submissions.confirm(message.first, message.count)
            for id in self.submissions.task_ids(message.first, message.count):
                self._end_task(id, DECLINED, b"")
        self._flush()

    def _send_due(self) -> None:
        if self.connection is not None and self.welcome:
            for group in self.submissions.take_due(self.world.now_s):
                self.send(group)

    def _end_task(self, id: int, kind: str, result: bytes) -> None:
        self.outcomes.setdefault(id, (kind, result))
        self.open.discard(id)
        self.unacknowledged.append(id)
