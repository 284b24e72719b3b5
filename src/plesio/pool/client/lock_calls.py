"""Sends a client's requests for locks, counters, barriers and events, and waits for the replies."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary, ref

import msgspec

from plesio.core.late_answers import LateAnswers
from plesio.errors import LeaseLost, UserError, WireError, WouldDeadlock
from plesio.pool.client import notices
from plesio.pool.client.future import Future, in_loop, wait_for_event
from plesio.pool.client.link import Link
from plesio.pool.client.notices import say
from plesio.pool.core import effects as e
from plesio.pool.core.client_locks import ClientLocks, LockRequest, Outcome
from plesio.pool.core.lock_table import BARRIER, HELD
from plesio.pool.core.options import check_timeout, name_of
from plesio.pool.core.stimuli import Acquire
from plesio.pool.protocol import Query, QueryReply
from plesio.pool.worker import context
from plesio.signal_safe import guarded

NOTICE_S = 10.0  # after a request has waited this long, the client asks the pool why, and prints the answer
SILENT_S = 5.0  # the client tells the user if the pool does not even answer this query in this time
CHECK_S = 1.0  # a thread that may hold a lock and waits for a task asks this often whether that is a deadlock
AGAIN_S = 60.0  # seconds between further notices
HOLDERS = -2  # the query about a request has this number, minus the request's number
SILENT = "the pool at {} does not answer, so a call to a lock, counter, event or barrier is waiting; see the pool's output"
TASK_ENDED = "cannot wait at the barrier, because the calling task has already failed, timed out or been cancelled"
CLOSED = "this client was closed during the wait for a lock; join the threads that use a client before you close it"
ERRORS = {e.DEADLOCK: WouldDeadlock, e.LOST: LeaseLost, e.WRONG: UserError, e.BUSY: TimeoutError}

_numbers = itertools.count(1)
_this_thread = threading.local()
_context_number: ContextVar[int] = ContextVar("lock_owner")  # the thread's number, if the thread got it in this context
_task_numbers: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()


def this_thread() -> str:
    """Return the name under which the current thread owns locks. No other thread in any program has this name.

    Each job of a thread pool gets a new name, because another thread may release the locks that an earlier job has left.
    AnyIO and asyncio run each job in a new context. An event loop does that, too, but all its tasks block together.
    """
    thread, job = threading.current_thread(), _executor_job()
    may_be_job = thread is not threading.main_thread() and asyncio._get_running_loop() is None
    if not has_used_locks() or (may_be_job and (_context_number.get(0), job) != (_this_thread.number, _this_thread.job)):
        _this_thread.number, _this_thread.job = next(_numbers), job
        _context_number.set(_this_thread.number)
    return _owner(thread.name, _this_thread.number)


def _executor_job() -> object:
    """Return a weak reference to the job of a ThreadPoolExecutor that this thread runs, or None."""
    for frame in _callers():
        if frame.f_code.co_qualname == "_WorkItem.run" and frame.f_globals.get("__name__") == "concurrent.futures.thread":
            return ref(frame.f_locals["self"])
    return None


def this_generator() -> FrameType | None:
    """Return the frame of the innermost generator among the callers. Another thread may run the generator's next step."""
    return next((frame for frame in _callers() if frame.f_code.co_flags & inspect.CO_GENERATOR), None)


def _callers() -> Iterator[FrameType]:
    """Yield the frames of the current stack that are outside this module, the innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is not globals():
            yield frame
        frame = frame.f_back


def has_used_locks() -> bool:
    """Return whether the current thread may hold a lock."""
    return hasattr(_this_thread, "number")


def this_task() -> str:
    """Return the name under which the current asyncio task owns locks. No other task in any program has this name."""
    task = asyncio.current_task()
    assert task is not None, "only coroutines call this"
    return _owner(task.get_name(), _task_numbers.setdefault(task, next(_numbers)))


def wait_for_task(link: Link, client: int, future: Future) -> None:
    """Wait until a task has ended. Raises WouldDeadlock if the task waits for a lock that the current thread holds."""
    while not link.wait_until(future.done, CHECK_S):
        with contextlib.suppress(TimeoutError):  # the pool may be restarting
            if reason := link.ask("deadlock", f"{name_of(future.id)} {client} {this_thread()}"):
                raise WouldDeadlock(reason)


def _owner(name: str, number: int) -> str:
    return f"{socket.gethostname()[:64]}:{os.getpid()} {name[:64]}#{number}"


def _subject(request: LockRequest) -> str:
    return f"{request.kind} {request.name!r}" if isinstance(request, Acquire) else ""


class LockRequests:
    """The open requests of one client's threads, for locks, counters, barriers and events."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.refuse_in_callback = link.refuse_in_callback

    def begin_session(self, session: str) -> None:
        """Begin without requests. A forked process calls this again, so that its inherited locks and counters work."""
        self._requests = ClientLocks(session)
        self._late = LateAnswers()
        self.lock = guarded(threading.RLock())  # for `_requests`, `_late` and `_wake`; acquire no other lock inside it
        self._wake: dict[int, Callable[[], object]] = {}  # by request number: wakes the coroutine that made the request
        self._unreported: dict[int, tuple[float, LockRequest]] = {}  # by request number: (when its notice is due, request)
        self._asked_s = math.inf  # when the client sent its oldest unanswered query; inf: none, or the user was told
        self._at_barriers: dict[int, context.TaskExecution] = {}  # by request number
        self._interruption = ""  # why the next call must fail; see `interrupt`
        self._closing = False

    @property
    def is_awaited(self) -> bool:
        """Whether a coroutine waits for a reply."""
        return bool(self._wake)

    def calling_task(self, blocks: bool) -> tuple[int, bool, str]:
        """Return the last three fields of an `Acquire`. `blocks`: whether the calling thread waits without a timeout."""
        id, stands_still = context.calling_task() if self._link.address.in_task else (0, False)
        execution = context.execution() if id else None
        return id, blocks and stands_still, f"{execution.number} {context.slot().slot}" if execution else ""

    def call(self, make: Callable[[ClientLocks], LockRequest], timeout: float | None = None) -> Outcome:
        """Send the request that `make` returns. Return the reply. Raises one of ERRORS after a rejection or a timeout."""
        check_timeout(timeout)
        self._link.ensure_open()
        self.refuse_in_callback()  # before the request changes anything
        with self.lock:
            self._link.check()
            request = self._begin(make)
        try:
            self._link.send(request)
            self._link.wait_until(lambda: self._requests.arrived(request.number), timeout)
            if self._left_barrier(request):
                self.call(lambda requests: requests.release(request.number))
            elif extra_s := self._extra_s(request, timeout):
                self._link.requests.round_trip(extra_s, outlasts_delivery=False)
        except BaseException:
            self._give_up(request.number)
            raise
        return self._end(request, timeout)

    async def call_async(self, make: Callable[[ClientLocks], LockRequest], timeout: float | None = None) -> Outcome:
        check_timeout(timeout)
        loop, arrived, began_s = asyncio.get_running_loop(), asyncio.Event(), time.monotonic()
        self._link.ensure_open()
        with self.lock:
            self._link.check()
            request = self._begin(make)
            self._wake[request.number] = lambda: in_loop(loop, arrived.set)
        try:
            self._link.send(request)
            await wait_for_event(arrived, timeout)
            self._link.check()
            if self._left_barrier(request):
                await self.call_async(lambda requests: requests.release(request.number))
            elif extra_s := self._extra_s(request, timeout):
                await self._link.requests.round_trip_async(extra_s, outlasts_delivery=False)
        except BaseException:
            with self.lock:
                self._late.cancel(request.number, _subject(request), began_s, time.monotonic())
            self._give_up(request.number)
            raise
        return self._end(request, timeout)

    def _begin(self, make: Callable[[ClientLocks], LockRequest]) -> LockRequest:
        if self._interruption:
            reason, self._interruption = self._interruption, ""
            raise LeaseLost(reason)
        request = make(self._requests)
        if isinstance(request, Acquire) and request.kind == BARRIER and (execution := context.execution()):
            self._at_barriers[request.number] = execution
        self._unreported[request.number] = time.monotonic() + NOTICE_S, request
        return request

    def _extra_s(self, request: LockRequest, timeout: float | None) -> float:
        subject = _subject(request)
        with self.lock:
            if timeout is not None and not self._requests.arrived(request.number):
                return self._late.expire(request.number, subject, timeout, time.monotonic())
            self._late.add_timely(subject)
        return 0.0

    def _left_barrier(self, request: LockRequest) -> bool:
        """Did a wait at a barrier time out? If so, the caller must tell the pool, or the pool still counts the wait."""
        return isinstance(request, Acquire) and request.kind == BARRIER and not self._requests.arrived(request.number)

    def _end(self, request: LockRequest, timeout: float | None) -> Outcome:
        with self.lock:
            self._wake.pop(request.number, None)
            self._unreported.pop(request.number, None)
            self._at_barriers.pop(request.number, None)
            outcome = self._requests.take(request.number) if self._requests.arrived(request.number) else None
        if outcome is None:
            assert isinstance(request, Acquire) and timeout is not None, "only waits have a timeout"
            self._give_up(request.number)
            raise TimeoutError(f"the wait for {_subject(request)} timed out after {timeout:g} s; `plesio locks` shows why")
        if isinstance(outcome, e.RejectRequest):
            self._link.check()
            raise ERRORS[outcome.code](outcome.reason)
        if self._closing and isinstance(request, Acquire) and request.kind in HELD:
            self.abandon(request.number)
            raise WireError(CLOSED)
        return outcome

    def _give_up(self, number: int) -> None:
        with self.lock:
            self._wake.pop(number, None)
            self._unreported.pop(number, None)
            self._at_barriers.pop(number, None)
            release = self._requests.give_up(number)
        if release is not None:
            self._link.send(release)

    def abandon(self, number: int) -> None:
        """Release the lock of this request, after Ctrl-C has interrupted its acquisition or its release at any point."""
        with self.lock:
            release = self._requests.abandon(number)
            self._unreported.pop(number, None)
        self._link.send(release)

    def _withdraw_failed(self) -> None:
        """End the waits of failed tasks at barriers. Otherwise a thread that runs on could pass in place of the retry."""
        for number in [number for number, execution in self._at_barriers.copy().items() if execution.has_failed]:
            with self.lock:
                release, wake = self._requests.withdraw(number, TASK_ENDED), self._wake.get(number)
            if release is not None:
                self._link.send(release)
            if wake is not None:
                wake()

    def _send(self, messages: Iterable[msgspec.Struct]) -> None:
        for message in messages:
            self._link.send(message)

    # -- called by the connection

    def receive(self, message: Any) -> bool:
        """Handle a message if it is about locks, counters, barriers or events. Return whether it was handled."""
        if isinstance(message, (e.GrantLock, e.SendReply, e.RejectRequest)):
            with self.lock:
                release = self._requests.receive(message)
                wake = self._wake.get(message.number)
                self._unreported.pop(message.number, None)
                starved = self._late.add_answer(message.number, time.monotonic())
            if starved:
                notices.note_starved(starved)
            if wake is not None:
                wake()
            if release is not None:
                self._link.send(release)
        elif isinstance(message, e.ExpireLeases):
            with self.lock:
                waits = self._requests.expire()
            self._send(waits)
        elif isinstance(message, QueryReply) and message.number < HOLDERS:
            with self.lock:
                self._asked_s, is_current = math.inf, self._is_current(HOLDERS - message.number, time.monotonic())
            if is_current and not message.error and (text := msgspec.json.decode(message.body)):
                say(text)
        else:
            return False
        return True

    def _is_current(self, number: int, now_s: float) -> bool:
        """Return whether an answer about this request's holders still explains its wait.

        If the pool has granted the lock meanwhile, the answer names the caller itself. After a late answer, the holder has
        waited for the pool, too, so the client asks again later.
        """
        if number not in self._unreported:
            return False
        due_s, request = self._unreported[number]
        if is_late := now_s > due_s - AGAIN_S + SILENT_S:
            self._unreported[number] = now_s + NOTICE_S, request
        return not is_late

    def _late_requests(self, now_s: float) -> dict[int, LockRequest]:
        return {number: request for number, (at_s, request) in self._unreported.items() if at_s < now_s}

    def renew(self, now_s: float) -> None:
        """Send the periodic messages that are due: they renew the lease of this client's locks, and acknowledge replies."""
        self._withdraw_failed()
        with self.lock:
            due = self._requests.due(now_s)
            late = self._late_requests(now_s)
            self._unreported.update({number: (now_s + AGAIN_S, request) for number, request in late.items()})
            if late:
                self._asked_s = min(self._asked_s, now_s)
            if silent := bool(self._unreported) and now_s - self._asked_s > SILENT_S:
                self._asked_s = math.inf
        if silent:
            say(SILENT.format(self._link.address))
        subjects = {f"{x.kind} {x.name}" if isinstance(x, Acquire) else "": number for number, x in late.items()}
        self._send((*due, *(Query(HOLDERS - number, "holders", subject) for subject, number in subjects.items())))

    def resend(self) -> list[msgspec.Struct]:
        """Return what a new connection sends first: an acknowledgement of replies, and all unanswered requests."""
        with self.lock:
            self._asked_s = math.inf  # the queries were lost with the old connection
            return [*self._requests.resend()]

    def release_all(self, among: set[int] | None = None) -> None:
        """Release all locks that this client holds. `among`: see ClientLocks.release_all."""
        with self.lock:
            releases = self._requests.release_all(among)
        self._send(releases)

    def close(self) -> None:
        """Release all locks. This client's waiting threads get none of them, because their holders may still be inside."""
        self._closing = True
        self.release_all()

    def unsettled(self) -> bool:
        """Return whether the pool must still confirm the release of a lock."""
        with self.lock:
            return self._requests.is_releasing()

    def interrupt(self, reason: str) -> None:
        """Forget all locks. The open calls raise LeaseLost with this reason. If none is open, the next call does."""
        with self.lock:
            self._interruption = reason if self._requests.is_between_calls() else ""
            self._forget(reason)

    def end_all(self, reason: str) -> None:
        """End all open requests with an error that states this reason, because the pool will not reply."""
        with self.lock:
            self._forget(reason)

    def _forget(self, reason: str) -> None:
        self._requests.forget(reason)
        for wake in self._wake.values():
            wake()
