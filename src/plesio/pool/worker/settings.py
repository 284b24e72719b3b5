"""The classes for a slot's settings and for a task that waits in a slot's queue."""

from __future__ import annotations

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
