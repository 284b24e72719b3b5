"""The classes for a slot's settings and for a task that waits in a slot's queue."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

import msgspec

from plesio.pool.core.options import CodeOrigin


class SlotSettings(msgspec.Struct, frozen=True):
    """The identity of a slot and the address of its pool."""

    host: str
    port: int
    token: str
    slot: str
    node: str
    incarnation: str
    tags: tuple[tuple[str, float], ...] = ()
    pool: str = ""  # the pool's folder if it is on this machine; then large values go through shared memory
    logs: str = ""  # the folder of the node's log files


class QueuedTask(msgspec.Struct, gc=False):
    """A task that the slot has leased but not yet started."""

    id: int
    fn: str
    timeout_s: float
    args: bytes
    inputs: tuple[tuple[int, bytes], ...]
    attempt: int
    yields: bool = False  # whether the slot interrupts the task with `Stopped` when the slot must end
    origin: CodeOrigin = CodeOrigin()
    depth: int = 0


class ConcurrentCalls(Protocol):
    """The interface through which a slot runs many tasks at a time. ConcurrentTasks implements it."""

    @property
    def active(self) -> Collection[int]:
        """The ids of the running tasks."""

    def run(self, item: QueuedTask) -> None:
        """Run this task and all that arrive meanwhile. They go on while the slot reconnects."""

    def run_idle(self, timeout_s: float) -> None:
        """Run the coroutines that ended tasks have left, until a message arrives or `timeout_s` has passed."""

    def warn_of_unfinished(self) -> None:
        """Name the coroutines that ended tasks have left in the log. The slot calls this when it ends."""

    def cancel(self, ids: set[int]) -> None:
        """Cancel the running tasks whose ids are in `ids`."""

    def on_alarm(self) -> None:
        """Handle SIGALRM: raise OutOfTime if the signal has interrupted a coroutine whose timeout has ended."""
