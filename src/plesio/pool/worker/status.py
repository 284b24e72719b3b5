"""Shared memory that tells a node which task its slot runs, and tells the slot which task must stop."""

from __future__ import annotations

import mmap
import struct
import time

_RUNNING = struct.Struct("<Qd")  # id of the running task (0: none), its deadline on the monotonic clock (0.0: none)
_STOP = struct.Struct("<Q")  # id of the task that must stop
_STOP_OFFSET = 32
_WAITING = struct.Struct("<Qd")  # id of the task that last waited for the pool (0: a concurrent one), and when
_WAITING_OFFSET, _CONCURRENT_OFFSET, _REPLACED_OFFSET = 40, 56, 57
_TURN = struct.Struct("<dd")  # see `last_turn`
_TURN_OFFSET = 64
_TAKEN = struct.Struct("<Qd")  # see `note_taken`
_TAKEN_OFFSET = 16
STUCK_S = 0.025  # after a task of this length, the pool may take back the tasks that the slot has queued
WAITING_S = 0.6  # a task counts as waiting for this long after its last `note_waiting`


class SlotStatus:
    """The id of the running task, written by the slot, and the id of the task that must stop, written by the node.

    The node creates this object before it forks the slot's process, so that both share its memory.
    """

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, _TURN_OFFSET + _TURN.size)

    def begin(self, id: int, deadline_s: float = 0.0) -> None:
        """Record which task the slot runs now; 0: none. `deadline_s`: when its timeout ends; 0.0: it has no timeout."""
        _RUNNING.pack_into(self._memory, 0, id, deadline_s)

    def running(self) -> tuple[int, float]:
        """Return the id of the running task and its deadline, or (0, 0.0) if the slot is idle."""
        id, deadline_s = _RUNNING.unpack_from(self._memory, 0)
        return id, deadline_s

    def note_taken(self, id: int, at_s: float) -> None:
        """Record which task occupies the slot, and since when; 0: none. This includes its import and its result."""
        _TAKEN.pack_into(self._memory, _TAKEN_OFFSET, id, at_s)

    def taken_s(self) -> float:
        """Return since when a task occupies the slot, on the monotonic clock; 0.0: none does."""
        return float(_TAKEN.unpack_from(self._memory, _TAKEN_OFFSET)[1])

    def slow_task(self) -> int:
        """Return the task that has occupied the slot for more than STUCK_S; 0: none."""
        now_s = time.monotonic()  # first, because the task may end before the next line
        id, at_s = _TAKEN.unpack_from(self._memory, _TAKEN_OFFSET)
        return id if 0.0 < at_s < now_s - STUCK_S else 0

    def set_concurrent(self, active: bool) -> None:
        """Record whether the slot runs concurrent tasks. `running` does not show these."""
        self._memory[_CONCURRENT_OFFSET] = active

    def note_turn(self, first_deadline_s: float) -> None:
        """Record that the event loop of the concurrent tasks runs, and their first deadline, which may be math.inf."""
        _TURN.pack_into(self._memory, _TURN_OFFSET, time.monotonic(), first_deadline_s)

    def last_turn(self) -> tuple[float, float] | None:
        """Return the time and the argument of the last `note_turn`; None unless the slot runs only concurrent tasks."""
        only_concurrent = self._memory[_CONCURRENT_OFFSET] and not self.running()[0]
        return _TURN.unpack_from(self._memory, _TURN_OFFSET) if only_concurrent else None

    def set_replaced(self, replaced: bool) -> None:
        """Record whether the slot's process ends because it has too many abandoned threads."""
        self._memory[_REPLACED_OFFSET] = replaced

    def is_replaced(self) -> bool:
        """Does the slot's process end because it has too many abandoned threads?"""
        return bool(self._memory[_REPLACED_OFFSET])

    def is_busy(self) -> bool:
        """Does the slot run any task?"""
        return bool(self.running()[0] or self._memory[_CONCURRENT_OFFSET])

    def note_waiting(self) -> None:
        """Record that the running task waits for the pool. The slot repeats this while the task waits."""
        _WAITING.pack_into(self._memory, _WAITING_OFFSET, self.running()[0], time.monotonic())

    def waited_s(self) -> float:
        """Return the time of the last `note_waiting`, on the monotonic clock."""
        return float(_WAITING.unpack_from(self._memory, _WAITING_OFFSET)[1])

    def is_waiting(self) -> bool:
        """Does a task of the slot wait for the pool?"""
        id, at_s = _WAITING.unpack_from(self._memory, _WAITING_OFFSET)
        return bool(id == self.running()[0] and time.monotonic() - at_s < WAITING_S and self.is_busy())

    def ask_to_stop(self, id: int) -> None:
        """Record which task must stop. The node then sends the slot a signal, so that the slot reads this id."""
        _STOP.pack_into(self._memory, _STOP_OFFSET, id)

    def to_stop(self) -> int:
        """Return the id of the task that must stop."""
        (id,) = _STOP.unpack_from(self._memory, _STOP_OFFSET)
        return int(id)
