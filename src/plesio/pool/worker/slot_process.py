"""How a node starts, watches and kills the process of one slot."""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import signal
import time
from collections.abc import Callable
from pathlib import Path

from plesio.pool.core import failures
from plesio.pool.worker import culprits, open_files
from plesio.pool.worker.status import SlotStatus
from plesio.pool.worker.writing import WriteWatch
from plesio.processes.forked import ForkedProcess, resident_bytes
from plesio.processes.frozen import STOPPED, FreezeWatch
from plesio.processes.launcher import UNKILLABLE_S
from plesio.processes.logs import open_private
from plesio.processes.restarts import RestartPolicy, describe_exit

OVERTIME_S = 2.0  # a task has at least this many seconds to stop when asked to; then the node kills the slot's process
BLOCKED_S = 5.0  # like OVERTIME_S, for a concurrent task that blocks the event loop; a kill also hits the slot's other tasks
LEFTOVER_S = 60.0  # likewise, for what an ended task has left behind
UNWIND_S = 5.0  # when its pool has ended, an interrupted task has this many seconds for its clean-up
FLUSH_S = 5.0  # when the node ends, a busy slot has this many seconds to flush its files
BLOCKS = "all async and thread tasks of its slot were blocked, so the slot's process was replaced"
STOPPED_S = 60  # the node kills a slot's process that a signal has stopped for this many seconds


class SlotProcess:
    """The process of one slot. Owned by the node, which starts a new process whenever the old one ends."""

    def __init__(
        self, name: str, tags: tuple[tuple[str, float], ...], memory_bytes: int, log: Path,
        run: Callable[[SlotProcess], None],
    ) -> None:  # fmt: skip
        self.name = name
        self.tags = tags
        self.memory_bytes = memory_bytes  # how much memory the process may use; 0: no limit
        self.status = SlotStatus()
        self.incarnation = ""
        self.needed_s = 0.0  # for a spare slot: when it last worked, or the slot that it replaces last waited
        self.process = ForkedProcess(lambda: run(self), log, RestartPolicy(factor=1.0))
        self._killed = ("", "")  # (kind of failure, reason) if the node killed the process
        self._killed_s = 0.0
        self._flush_s: float | None = None  # after `end`: when the process must flush its files and exit
        self.is_unkillable = False  # see UNKILLABLE_S; the slot gets no new process until this one has ended
        self._stopping = (0, 0.0)  # (id of the task that must stop, when to kill its process)
        self.stack = culprits.StackFile()
        self._culprit = 0  # the concurrent task that has crashed or blocked the process; 0: none is known
        self._cancelled: dict[int, tuple[float, float]] = {}  # concurrent task -> (when it had to stop, when to kill it)
        self._unanswered = 0  # how many probes in a row, one a second, have got no stack
        self._probed = False  # whether the last check has asked for a stack
        self._freeze, self._freeze_checked_s = FreezeWatch(), 0.0
        self._writes = WriteWatch()

    @property
    def alive(self) -> bool:
        """Does the slot's process run?"""
        return self.process.pid != 0

    @property
    def running(self) -> int:
        """The id of the plain task that the slot runs, or of the concurrent task that is blamed for its end; 0: none."""
        return self._culprit or self.status.running()[0]

    @property
    def waiting(self) -> bool:
        """Whether a running task of this slot waits for the pool, for example for another task's result."""
        return self.alive and self.status.is_waiting()

    def is_writing(self) -> bool:
        """Return whether the running plain task has recently written to a file that it keeps open. Call it regularly."""
        return self._writes.has_written(self.process.pid, self.status.running()[0], time.monotonic())

    def blocked_s(self) -> float:
        """Return for how long the event loop of the slot's concurrent tasks has not run; 0.0 if it has no such tasks."""
        turn = self.status.last_turn()
        return 0.0 if turn is None else time.monotonic() - turn[0]

    def start(self) -> None:
        """Fork a new process for the slot. It gets a new `incarnation`, a secret id."""
        self.incarnation, self.is_unkillable = secrets.token_hex(8), False
        self._killed, self._stopping, self._culprit, self._cancelled = ("", ""), (0, 0.0), 0, {}
        self.status.begin(0)
        self.status.note_taken(0, 0.0)
        self.status.set_concurrent(False)
        self.status.set_replaced(False)
        self.process.start()

    def ended(self, code: int) -> tuple[str, str]:
        """Record that the process ended. Return the kind of failure (see core/failures.py) and the reason."""
        self.process.ended()
        stack = self.stack.take()
        if self._killed[0]:
            return self._killed
        if -code in culprits.FATAL and (start := stack.rfind("Fatal Python error")) >= 0:
            stack = stack[start:]  # without the answers to earlier probes
            self._culprit = (culprits.task_in(stack) or (0,))[0]
            self._log(stack)
        if code == 0 and not self.running:
            return failures.LEFT, ""
        return failures.CRASHED, f"its process ended with {describe_exit(code)} while the task ran"

    def check_unkillable(self, now_s: float) -> tuple[str, str] | None:
        """If the process has outlived SIGKILL for too long, return once what `ended` would return."""
        if self.is_unkillable or not self._killed[0] or now_s < self._killed_s + UNKILLABLE_S:
            return None
        self.is_unkillable = True
        return self._killed[0], f"{self._killed[1]}; its process cannot be killed, so check that machine's disks and GPUs"

    def stop_task(self, id: int, grace_s: float) -> None:
        """Ask a task to stop, if the slot runs it. If it does not stop in time, `enforce_limits` kills the process.

        `grace_s`: how many seconds the task has to stop. If it is less than OVERTIME_S, OVERTIME_S counts.
        """
        if self.running == id != self._stopping[0]:
            self.status.ask_to_stop(id)
            self._stopping = (id, time.monotonic() + max(grace_s, OVERTIME_S))
            self.signal(signal.SIGUSR1)
        elif self.status.last_turn() is not None:
            self._cancelled.setdefault(id, (time.monotonic(), time.monotonic() + max(grace_s, BLOCKED_S)))

    def enforce_limits(self, now_s: float) -> None:
        """Kill the process when its task does not stop in time, when it uses too much memory, or when it stays stopped."""
        running, deadline_s = self.status.running()
        if not running == self._stopping[0] == self.status.to_stop():
            self._stopping = (0, 0.0)
        if running and deadline_s and now_s > deadline_s + OVERTIME_S:
            self.kill(failures.TIMED_OUT, "the task ran for longer than its timeout, and did not stop when asked to")
        elif running and running == self._stopping[0] and now_s > self._stopping[1]:
            self.kill(failures.CANCELLED, "the task did not stop when asked to")
        elif self.memory_bytes and (used := resident_bytes(self.process.pid)) > self.memory_bytes:
            reason = f"its process used {used >> 20} MiB, and the limit of a slot is {self.memory_bytes >> 20} MiB"
            self.kill(failures.MEMORY, reason)
        elif now_s - self._freeze_checked_s >= 1.0:
            self._freeze_checked_s = now_s
            self._check_loop(now_s)
            if self._freeze.check(self.process.pid) == STOPPED and self._freeze.checks >= STOPPED_S:
                self.kill(failures.LOST, f"a signal had stopped its process for {STOPPED_S} s")

    def _check_loop(self, now_s: float) -> None:
        """Kill the process if a concurrent task blocks the event loop long after its timeout, or after it was cancelled."""
        turn_s, first_deadline_s = self.status.last_turn() or (now_s, math.inf)
        self._cancelled = {id: times for id, times in self._cancelled.items() if times[0] > turn_s - BLOCKED_S}
        probed = self._probed
        self._probed = now_s > turn_s + OVERTIME_S and (now_s > first_deadline_s or bool(self._cancelled))
        if not self._probed:
            return
        stack = self.stack.take()
        self._unanswered = self._unanswered + 1 if probed and not (stack or self.running) else 0
        if self._unanswered > STOPPED_S:
            return self.kill(failures.LOST, f"its process has not reacted for {STOPPED_S} s after a task had to stop")
        if probed and now_s > turn_s + BLOCKED_S and (found := culprits.task_in(stack)):
            id, deadline_s = found
            has_ended = deadline_s < first_deadline_s - 0.01  # the task has left a coroutine or a thread behind
            if 0.0 < deadline_s < now_s - BLOCKED_S and (not has_ended or now_s > turn_s + LEFTOVER_S):
                return self._kill_for(id, stack, failures.TIMED_OUT, "the task ran for longer than its timeout")
            if id in self._cancelled and now_s > self._cancelled[id][1]:
                return self._kill_for(id, stack, failures.CANCELLED, "the task did not stop when asked to")
        self.stack.probe(self.process.pid)

    def _kill_for(self, id: int, stack: str, kind: str, reason: str) -> None:
        self._culprit = id
        self._log(stack)
        self.kill(kind, f"{reason}; {BLOCKS}")

    def _log(self, stack: str) -> None:
        with contextlib.suppress(OSError), open_private(self.process.log) as log:
            log.write(stack.encode(errors="backslashreplace"))

    def kill(self, kind: str, reason: str) -> None:
        """Kill the process. `ended` then returns this kind of failure and this reason."""
        if not self._killed[0]:
            self._killed, self._killed_s = (kind, reason), time.monotonic()
            self.signal(signal.SIGKILL)

    def end(self, *, unwind: bool) -> None:
        """End the process in the middle of its tasks. Call this again and again until the process has ended.

        `unwind`: first raise Stopped in a plain task. Unless it is stuck in compiled code, the process flushes its files,
        because they may buffer what finished tasks have written.
        """
        now_s = time.monotonic()
        if self._flush_s is None:
            self._flush_s = now_s + UNWIND_S * unwind
            if unwind:
                self.signal(signal.SIGTERM)
        if now_s < self._flush_s:
            if id := self.running:
                self.stop_task(id, UNWIND_S)
                self.signal(signal.SIGUSR1)  # again: while SIGTERM is pending, Linux gives this signal to another thread
        elif not self._killed[0]:
            self._killed, self._killed_s = (failures.LOST, "its worker ended"), now_s
            self.signal(open_files.END_SIGNAL)
        elif now_s > self._killed_s + FLUSH_S:
            self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        """Send signal `number` to the process."""
        os.kill(self.process.pid, number)


def end_all(slots: list[SlotProcess], *, unwind: bool) -> None:
    """End these slots' processes, and wait for them. See `SlotProcess.end`."""
    while slots := [slot for slot in slots if not _has_ended(slot.process.pid)]:
        for slot in slots:
            slot.end(unwind=unwind)
        time.sleep(0.02)


def _has_ended(child: int) -> bool:
    try:
        return os.waitpid(child, os.WNOHANG)[0] != 0
    except ChildProcessError:
        return True
