"""The node: a process on each worker machine that starts the slots' processes and restarts them. It runs no tasks itself.

The node tells the coordinator why a slot's process ended, and which task the slot was running. It kills the process of
a slot if a task does not stop when asked to, or if the process uses too much memory. While a task waits for the
pool, the node runs a spare slot; see core/spares.py.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import select
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from plesio.errors import AccessRefused, PlesioError, TokenRefused, UserError, WireError
from plesio.pool import protocol as m
from plesio.pool.core import effects as e
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import SPARE, name_of
from plesio.pool.worker import context, open_files, spawned
from plesio.pool.worker.concurrent import REPLACED, ConcurrentTasks
from plesio.pool.worker.settings import SlotSettings
from plesio.pool.worker.slot import WorkerSlot
from plesio.pool.worker.slot_process import SlotProcess, end_all
from plesio.processes import logs
from plesio.wire.addresses import describe
from plesio.wire.blocking import BlockingChannel, connect
from plesio.wire.reconnect import ReconnectPauses, is_final
from plesio.wire.tls import Tls, load
from plesio.wire.token_file import read_again

HOST_TAG = (("@host", 1.0),)  # the tag of the slot that `NodeSettings.own` adds
HEARTBEAT_S = 0.5
CHECK_S = 0.1  # time between two checks of the slots' timeouts and memory
SPARE_S = 10.0  # a spare slot ends when it was not needed for this long
MAX_NESTING = 50  # how many levels deep tasks may wait for each other; each level needs a spare slot
DRAIN_S = 30.0  # how long a node waits for running tasks before it ends
BLOCKED_S, SAY_BLOCKED_S = 1.0, 30.0  # when a slot with a blocked event loop gets no more tasks, and when the user hears
UNBLOCK = "run blocking calls with asyncio.to_thread; if the task hangs, cancel it, and give it a timeout_s"
NAME_TAKEN = "a worker on {} has joined under the name {!r}, so this one ends; give each worker its own --name, or none"
SECOND_SIGNAL_S = 0.5  # a second SIGINT or SIGTERM is ignored if it comes this soon after the first
FLAP_S, FLAPS = 2.0, 5  # the node warns the user after FLAPS connections in a row that each lasted less than FLAP_S
# The timeouts of successive attempts to connect to the coordinator. Meanwhile the node cannot watch its slots,
# so most attempts are short. A slow link needs the long one.
ANSWER_S = (1.0, 5.0, 1.0)


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a node. `host`, `port`: the coordinator's address. `memory_bytes`: limit of each slot; 0: no limit."""

    host: str
    port: int
    token: str
    name: str
    slots: int
    folder: str  # the folder for log files
    tags: tuple[tuple[str, float], ...] = ()
    memory_bytes: int = 0
    tls: str = ""
    pool: str = ""  # the pool's folder, see SlotSettings
    own: bool = False  # whether to add a slot that runs only tasks that manage training runs
    token_file: str = ""  # the node reads this file again when the pool refuses its token


class WorkerNode:
    """The node of a machine. It owns the slots' processes and a connection to the coordinator.

    The node ends after a signal, or when `other_ended` says so.
    `other_ended`: called with the pid and exit code of a child that is not a slot; returns whether the node must end.
    `in_child`: called at the start of each slot's process. `say`: prints a message for the user.
    `on_check`: called with the time at most every CHECK_S, to check the other children.
    """

    def __init__(
        self,
        settings: NodeSettings,
        tls: Tls | None,
        other_ended: Callable[[int, int], bool] | None = None,
        in_child: Callable[[], None] | None = None,
        say: Callable[[str], None] | None = None,
        on_check: Callable[[float], None] = lambda now_s: None,
    ) -> None:
        self.settings = settings
        self.tls = tls
        self._where: Callable[[], str] = lambda: describe(settings.host, settings.port)
        self.other_ended = other_ended
        self.in_child = in_child
        self.on_check = on_check
        self.say = say or (lambda text: None)
        self.slots = [self._slot(str(i), settings.tags, settings.memory_bytes) for i in range(settings.slots)]
        if settings.own:
            self.slots.append(self._slot("own", HOST_TAG, 0))
        self.channel: BlockingChannel | None = None
        self.unsent: list[s.SlotExited] = []
        self.leaving = False
        self.hurry = False  # whether the node ends without waiting for running tasks, for example after a second signal
        self.pool_ended = False  # whether this is the node of an embedded pool that has ended
        self.is_deleted: Callable[[], bool] = lambda: False  # whether the pool's folder is gone, so that no task is wanted
        self.quiet_until_s = 0.0  # before this time, the node does not report that the pool is unreachable
        self._leaving_s = 0.0
        self._waiting: dict[str, int] = {}  # slot -> its task that waits for the pool
        self._slow: tuple[int, ...] = ()  # the slow tasks in the last heartbeat
        self._blocked: set[str] = set()  # the blocked slots that the user knows of
        self._pauses, self._answers_s = ReconnectPauses(), itertools.cycle(ANSWER_S)
        self._joined_s, self._flaps = -FLAP_S, 0
        self._told = ""  # what the user was told since the last connection failed
        self._accepted = False  # whether the node has ever been connected
        self._refused: Exception | None = None
        self._incarnation = secrets.token_hex(8)

    def _slot(self, name: str, tags: tuple[tuple[str, float], ...], memory_bytes: int) -> SlotProcess:
        name = f"{self.settings.name}.{name}"
        return SlotProcess(name, tags, memory_bytes, Path(self.settings.folder) / f"{name}.log", self._run_slot)

    def run(self) -> None:
        """Run the slots until the node must end; see the class. Raises an error if it was refused, or has lost its name."""
        wake, waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(waker, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        self.handle_signals()
        heartbeat_s = check_s = retry_s = 0.0
        try:
            while not self.leaving:
                self._reap()
                now_s = time.monotonic()
                if self.channel is None and heartbeat_s:
                    heartbeat_s, retry_s = 0.0, now_s + self._pauses.next_s()  # reconnect later: the pool may be ending
                elif self.channel is None and now_s >= retry_s:
                    self._connect()
                    retry_s = now_s + self._pauses.next_s()
                self._adjust_spares(now_s)
                for slot in self.slots:
                    if not slot.alive and not self.leaving:
                        slot.start()
                if now_s - check_s >= CHECK_S:
                    check_s = now_s
                    self.on_check(now_s)
                    self._check_slots(now_s)
                if self.channel is not None and (now_s - heartbeat_s >= HEARTBEAT_S or self._has_new_slow_task()):
                    heartbeat_s = now_s
                    self._send_heartbeat()
                self._wait(wake, CHECK_S if self.channel is not None else min(CHECK_S, max(0.01, retry_s - now_s)))
        finally:
            self._end()
        if self._refused is not None:
            raise self._refused

    def handle_signals(self) -> None:
        """From now on, SIGINT and SIGTERM make the node leave."""
        signal.signal(signal.SIGTERM, self._on_term)
        signal.signal(signal.SIGINT, self._on_term)

    def _on_term(self, *_: Any) -> None:
        if not self.leaving:
            self.leaving, self._leaving_s = True, time.monotonic()
        elif time.monotonic() - self._leaving_s > SECOND_SIGNAL_S:
            self.hurry = True

    # -- the connection

    def _connect(self) -> None:
        known = self.settings
        # A host must reap its coordinator soon. Otherwise one that crashes at its start seems to have been healthy.
        answer_s = next(self._answers_s) if self.other_ended is None else min(ANSWER_S)
        try:
            self.channel = connect(known.host, known.port, known.token, "node", self.tls, answer_s)
            self._answers_s = itertools.cycle(ANSWER_S)
            self._send_heartbeat()
            for message in self.unsent:
                self._send(message)
            self.unsent.clear()
            self._accepted, self._told = True, ""
            self._pauses.reset()
            self._say_joined()
        except (OSError, WireError, AccessRefused) as error:
            self.channel = None
            if is_final(error, self._accepted):
                self._refused, self.leaving = error, True
            elif isinstance(error, AccessRefused):
                self._on_refused(error)
            elif not self._told and time.monotonic() >= self.quiet_until_s:
                self.say(f"no pool answers at {self._where()} ({error}); trying again")
                self._told = "no answer"

    def _on_refused(self, error: AccessRefused) -> None:
        """Use the token that the file has now. If the token is the same, tell the user once why the node waits."""
        token, plan = self.settings.token, "trying again, in case this worker's pool comes back"
        if isinstance(error, TokenRefused):
            token, advice = read_again(self.settings.token_file, token)
            plan += f"; {advice}"
        if token != self.settings.token:
            self.say(f"using the new token in {self.settings.token_file}")
            self.settings, self._told = msgspec.structs.replace(self.settings, token=token), ""
            for slot in self.slots:  # their tasks have the old token, and their results may be for another pool
                if slot.alive:
                    slot.kill(failures.LOST, "the pool's token has changed")
        elif plan not in self._told:
            self.say(f"{self._where()} now refuses this worker ({error}); {plan}")
            self._told += plan

    def _say_joined(self) -> None:
        """Tell the user that the node has joined the pool. If its connections keep breaking, print one warning instead."""
        known, now_s = self.settings, time.monotonic()
        self._flaps = self._flaps + 1 if now_s - self._joined_s < FLAP_S else 0
        self._joined_s = now_s
        if self._flaps == 0:
            self.say(f"joined the pool at {self._where()} with {known.slots} slot{'s' * (known.slots != 1)}")
        elif self._flaps == FLAPS:
            self.say("the connection to the pool keeps breaking; if this is a training run's address, use `plesio join`")

    def _send(self, message: msgspec.Struct) -> None:
        """Send a message. Without a connection, the message is lost."""
        if self.channel is None:
            return
        try:
            self.channel.send(m.encode(message))
        except WireError:
            self.channel = None

    def _send_heartbeat(self) -> None:
        alive = [slot for slot in self.slots if slot.alive and not slot.is_unkillable]
        slots = tuple((slot.name, slot.incarnation) for slot in alive)
        waiting = tuple(slot.name for slot in alive if slot.waiting)
        self._slow = tuple(slot.status.slow_task() for slot in alive)
        running, blocked = tuple(slot.running for slot in alive), tuple(x.name for x in alive if x.blocked_s() > BLOCKED_S)
        writing = tuple(slot.name for slot in alive if slot.is_writing())
        self._send(s.NodeUp(self.settings.name, slots, running, waiting, self._slow, blocked, self._incarnation, writing))
        told, self._blocked = self._blocked, {slot.name for slot in alive if slot.blocked_s() > SAY_BLOCKED_S}
        for name in self._blocked - told:
            self.say(f"a task has blocked all async and thread tasks of {name} for {SAY_BLOCKED_S:g} s; {UNBLOCK}")

    def _has_new_slow_task(self) -> bool:
        return not {x.status.slow_task() for x in self.slots if x.alive and not x.is_unkillable} <= {0, *self._slow}

    def _wait(self, wake: int, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a signal or messages, and handle the messages. `wake`: a pipe that signals write to."""
        files: list[Any] = [wake] if self.channel is None else [wake, self.channel.sock]
        try:
            ready, _, _ = select.select(files, [], [], timeout_s)
        except (OSError, ValueError):
            self.channel = None
            return
        if wake in ready:
            with contextlib.suppress(BlockingIOError):
                os.read(wake, 4096)
        if self.channel is not None and self.channel.sock in ready:
            try:
                for body in self.channel.receive():
                    message = m.decode("from", body)
                    if isinstance(message, e.StopTask):
                        self._stop_task(message)
                    elif isinstance(message, m.NameTaken) and self.other_ended is None:  # a pool's host keeps its name
                        self._refused = UserError(NAME_TAKEN.format(message.peer, self.settings.name))
                        self.leaving = self.hurry = True  # the slots of both would keep replacing each other
            except WireError:
                self.channel.close()
                self.channel = None

    def _stop_task(self, order: e.StopTask) -> None:
        for slot in self.slots:
            if slot.alive and (slot.name, slot.incarnation) == (order.slot, order.incarnation):
                slot.stop_task(order.id, order.grace_s)

    # -- processes

    def _check_slots(self, now_s: float) -> None:
        for slot in [slot for slot in self.slots if slot.alive]:
            slot.enforce_limits(now_s)
            if end := slot.check_unkillable(now_s):
                self._report_end(slot, *end)

    def _adjust_spares(self, now_s: float) -> None:
        """Add a spare slot for each waiting slot, and end unused ones. Tell the pool when the waiting tasks change."""
        slots = {slot.name: slot for slot in self.slots}
        waiting = {name: slot.running for name, slot in slots.items() if slot.waiting}
        for name, slot in slots.items():
            if name in waiting and name.endswith(SPARE * MAX_NESTING):
                reason = f"tasks wait for each other more than {MAX_NESTING} levels deep; check that the recursion ends"
                slot.kill(failures.RAISED, reason)
            elif name in waiting and name + SPARE not in slots:
                self.slots.append(self._slot(name.rpartition(".")[2] + SPARE, slot.tags, slot.memory_bytes))
                self.slots[-1].needed_s = now_s
            if not name.endswith(SPARE):
                continue
            if name.removesuffix(SPARE) in waiting or (slot.alive and slot.status.is_busy()):
                slot.needed_s = now_s
            elif not slot.alive:
                self.slots.remove(slot)
            elif now_s - slot.needed_s > SPARE_S:
                # Send SIGTERM at most once a second. Each signal makes the slot wait anew for a message before it ends.
                slot.needed_s = now_s - SPARE_S + 1.0
                slot.signal(signal.SIGTERM)
        if waiting != self._waiting:
            self._waiting = waiting
            self._send_heartbeat()

    def _run_slot(self, slot: SlotProcess) -> None:
        """Run a slot until it ends. Called in the slot's new process."""
        if self.channel is not None:
            self.channel.sock.close()
        if self.in_child is not None:
            self.in_child()
        known = self.settings
        settings = SlotSettings(
            known.host, known.port, known.token, slot.name, known.name, slot.incarnation, slot.tags, known.pool,
            known.folder,
        )  # fmt: skip
        slot.stack.enable()
        signal.signal(open_files.END_SIGNAL, open_files.flush_and_exit)
        context.enter(settings, self.tls, slot.status)
        try:
            spawned.begin()
            WorkerSlot(settings, slot.status, self.tls, ConcurrentTasks).serve()
        finally:
            open_files.close_all()

    def _reap(self) -> None:
        """Handle the end of each child process that has ended since the last call."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            code = os.waitstatus_to_exitcode(status)
            slot = next((slot for slot in self.slots if slot.process.pid == pid), None)
            if slot is not None:
                self._slot_ended(slot, code)
            elif self.other_ended is not None and self.other_ended(pid, code):
                self.leaving = True

    def _slot_ended(self, slot: SlotProcess, code: int) -> None:
        end = slot.ended(code)
        if not slot.is_unkillable:
            self._report_end(slot, *end)

    def _report_end(self, slot: SlotProcess, kind: str, reason: str) -> None:
        running = slot.running
        if running:
            self.say(f"{slot.name} failed while it ran task {name_of(running)}: {reason}")
        elif kind == failures.LOST or (kind != failures.LEFT and slot.status.is_busy()):
            self.say(f"the process of {slot.name} was replaced: {reason}")
        elif slot.status.is_replaced():
            self.say(f"the process of {slot.name} was replaced: {REPLACED}")
        message = s.SlotExited(slot.name, slot.incarnation, running, kind, reason)
        if self.channel is None:
            self.unsent.append(message)
        self._send(message)

    def _end(self) -> None:
        """End the slots: they finish or interrupt running tasks, and return queued ones. After DRAIN_S, kill them."""
        until_s, asked_s = time.monotonic() + DRAIN_S, 0.0
        self.slots = [slot for slot in self.slots if not (slot.alive and slot.is_unkillable)]
        busy = sum(slot.alive and slot.status.is_busy() for slot in self.slots)
        if busy and not self.hurry:
            self.say(f"waiting up to {DRAIN_S:.0f} s for running tasks ({busy}); press Ctrl-C again to end them now")
        while any(slot.alive for slot in self.slots) and time.monotonic() < until_s and not self.hurry:
            if time.monotonic() - asked_s > 1.0:  # repeat SIGTERM: a process that was starting may have missed it
                asked_s = time.monotonic()
                for slot in self.slots:
                    if slot.alive:
                        slot.signal(signal.SIGTERM)
            for slot in self.slots:
                if slot.waiting and self.channel is None:  # the pool has ended, so the task would wait in vain
                    slot.end(unwind=self.pool_ended)
            self._reap()
            self._send_heartbeat()
            time.sleep(0.02)
            self.hurry |= self.is_deleted()
        end_all([slot for slot in self.slots if slot.alive], unwind=self.pool_ended)
        if self.channel is not None:
            self.channel.close()


def main() -> None:
    """Run a node as a separate program. It reads its settings from stdin, so that other users cannot see the token."""
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=NodeSettings)
    logs.redirect_output(Path(settings.folder) / f"{settings.name}.log")
    try:
        WorkerNode(settings, load(settings.tls) if settings.tls else None).run()
    except PlesioError as error:
        print(f"{settings.name}: {error}", file=sys.stderr, flush=True)
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
