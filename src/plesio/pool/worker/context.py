"""Let a task find out which slot and which pool run it.

Each slot's process calls `enter` once. A script that a task starts gets the pool's address in an environment variable.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from plesio.errors import CannotSend, Stopped, UserError
from plesio.pool.core.options import MAX_DEPTH, MAX_PROGRESS_BYTES, TERMS_SEEN, slot_number
from plesio.pool.worker.settings import SlotSettings
from plesio.pool.worker.status import SlotStatus

if TYPE_CHECKING:
    from plesio.wire.tls import Tls

VARIABLE = "PLESIO_POOL"
WORKER_VARIABLE = "PLESIO_WORKER_OF"  # in a worker and in all processes that it starts: a fingerprint of its pool's token


@dataclass(frozen=True)
class PoolAddress:
    """What a script needs to connect to the pool that runs it. `priority`: the priority of the script's training run."""

    url: str
    token_file: str
    tls: str = ""
    priority: int = 0

    def environment(self) -> dict[str, str]:
        """Return the environment variable that passes this address to a script. There, the function `pool` reads it."""
        return {VARIABLE: "\n".join((self.url, self.token_file, self.tls, str(self.priority)))}


def pool() -> PoolAddress | None:
    """Return the address of the pool that runs this script. Return None if no pool runs it."""
    text = os.environ.get(VARIABLE)
    if not text:
        return None
    url, token_file, tls, priority = text.split("\n")
    return PoolAddress(url, token_file, tls, int(priority))


@dataclass
class TaskExecution:
    """One execution of a task in this slot. Its threads can run on after its failure."""

    number: int = field(default_factory=itertools.count(1).__next__)
    has_failed: bool = False  # true also after a timeout or a cancellation
    interruption: type[Stopped] | None = None  # a plain task ends with this exception, even if its code catches it

    def end_with(self, kind: type[Stopped]) -> Stopped:
        """Record that the slot interrupts this execution. Return the exception to raise in it."""
        self.interruption = kind
        return kind()


_slot: SlotSettings | None = None
_tls: Tls | None = None
_status: SlotStatus | None = None
_pid = 0  # the slot's own process, as opposed to its forks
on_progress: Callable[[int, bytes], None] | None = None  # the slot's function that sends the progress of a task
concurrent_task: ContextVar[tuple[int, int]] = ContextVar("task")  # (id, depth) of a coroutine's or thread's task
concurrent_execution: ContextVar[TaskExecution] = ContextVar("execution")
plain_execution = TaskExecution()  # of the slot's latest plain task
plain_task = (0, 0)  # (id, depth) of the slot's latest plain task; the threads that it starts see it, too
slot_loop: object = None  # the event loop of the slot's coroutines, which can also run a plain task
_seen: dict[int, int] = {}  # see SlotUp.seen


def note_seen(term: int, facts: int) -> None:
    """Record a number of facts that the journal is known to have held in this term. Keep the highest number.

    The slot reports it when it connects. If the journal then has fewer facts, the pool knows that it is new or a backup.
    """
    if facts > _seen.get(term, 0):
        _seen[term] = facts


def seen() -> tuple[tuple[int, int], ...]:
    """Return (term, number of facts) for the newest terms that `note_seen` has recorded."""
    return tuple(_seen.copy().items())[-TERMS_SEEN:]


def enter(settings: SlotSettings, tls: Tls | None, status: SlotStatus) -> None:
    """Record that this process is the slot with these settings."""
    global _slot, _tls, _status, _pid
    _slot, _tls, _status, _pid = settings, tls, status, os.getpid()
    mark_as_worker(settings.token)
    if tls is not None:
        from plesio.wire.tls import VARIABLE as TLS_VARIABLE

        os.environ[TLS_VARIABLE] = tls.text  # tasks follow runs with these certificates


def mark_as_worker(token: str) -> None:
    """Record that this process, and all processes that it starts, work for the pool with this token."""
    os.environ[WORKER_VARIABLE] = _fingerprint(token)


def works_for(token: str) -> bool:
    return os.environ.get(WORKER_VARIABLE) == _fingerprint(token)


def _fingerprint(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()[:12]  # HMAC would accept the whole digest instead of a long token


def in_slot() -> bool:
    """Is this process a slot?"""
    return _slot is not None


def child_options() -> dict[str, int]:
    """Return the fields of `Recipe` that show that the calling task has submitted a task."""
    depth = min(MAX_DEPTH, concurrent_task.get(plain_task)[1] + 1)
    return {"depth": depth, "parent_slot": slot_number(_slot.slot) if _slot is not None else 0}


def calling_task() -> tuple[int, bool]:
    """Return the id of the calling task, and whether that task surely stands still while the calling thread blocks."""
    is_main = threading.current_thread() is threading.main_thread() and os.getpid() == _pid
    return concurrent_task.get(plain_task)[0], is_main


def execution() -> TaskExecution | None:
    """Return the calling task's execution; None if the caller belongs to no known task."""
    return concurrent_execution.get(plain_execution if _status is not None and _status.running()[0] else None)


def in_coroutine() -> bool:
    """Return whether an event loop runs in the calling thread.

    One exception: the slot's own loop may call a task's plain (not async) function. In that function, the result is False.
    """
    asyncio = sys.modules.get("asyncio")  # a slot imports it only for coroutines
    loop = asyncio and asyncio._get_running_loop()
    return loop is not None and (loop is not slot_loop or concurrent_task.get(None) is not None)


def refuse_blocking() -> None:
    """Raise UserError in a coroutine task. While it blocks, its slot cannot run the tasks for which it waits."""
    if concurrent_task.get(None) is not None and threading.current_thread() is threading.main_thread():
        raise UserError(
            "an async task must not block while it waits for other tasks; write `await future` instead of result(), "
            "and `await asyncio.gather(*futures)` instead of map or gather"
        )


def progress(value: Any) -> None:
    """Report how far the calling task is, for `Future.progress`. Outside of a task, the value is ignored.

    `value`: a number, a text, or other JSON data of up to 4 KiB. Calls are cheap, because only the newest value is sent.
    """
    try:
        data = msgspec.json.encode(value)
    except TypeError as error:
        raise CannotSend(f"the progress cannot be sent: {error}; use plain numbers, texts, lists and dicts") from None
    if len(data) > MAX_PROGRESS_BYTES:
        raise CannotSend(f"the progress has {len(data)} bytes, but the limit is {MAX_PROGRESS_BYTES}; use a queue instead")
    if on_progress is not None:
        on_progress(concurrent_task.get(plain_task)[0], data)


def asked_to_stop() -> bool:
    """Has the pool asked the calling plain task to stop? If not, `Stopped` means that its worker ends."""
    return _status is not None and _status.to_stop() == plain_task[0]


def note_waiting() -> None:
    """Tell the node that a task waits for the pool, so that a spare slot works meanwhile. Repeat it while waiting."""
    assert _status is not None
    known = _status.is_waiting()
    _status.note_waiting()
    if not known and _status.is_busy():
        os.kill(os.getppid(), signal.SIGCHLD)  # only wakes the node


def slot() -> SlotSettings:
    """Return the settings of this slot. Raises UserError if this process is not a slot."""
    if _slot is None:
        raise UserError(
            "this code can run only in a task of a pool; submit the function as a task instead of calling it"
        )
    return _slot


def tls() -> Tls | None:
    """Return the slot's TLS certificates, or None if the pool does not use TLS."""
    return _tls
