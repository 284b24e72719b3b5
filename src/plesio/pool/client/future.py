"""The result of a task that may not have ended yet."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import sys
import threading
from _thread import RLock  # `threading.RLock` is a slower wrapper
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

import msgspec

from plesio.deferred import check_ran, check_will_run
from plesio.errors import PlesioError, TaskCancelled, TaskFailed, UserError
from plesio.pool import exceptions
from plesio.pool.client.refusals import UnreadRefusals
from plesio.pool.client.unread_failures import UnreadFailures
from plesio.pool.core.options import LARGE_VALUE, check_timeout, client_of, name_of
from plesio.signal_safe import CALL_ON_DROP, NOTHING, guarded
from plesio.values import Ref, SegmentStore, decode

_MISSING = object()
_this_thread = threading.local()  # `in_callback`: see the function of this name


class FutureOwner(Protocol):
    """The methods of TaskSubmitter that a Future calls."""

    shares: SegmentStore
    named: set[int]
    first_term: int
    refusals: UnreadRefusals
    failures: UnreadFailures
    inherited: UserError | None

    @property
    def token(self) -> str: ...
    def ask(self, what: str, argument: str) -> Any: ...

    def wait(self, future: Future, timeout: float | None) -> None: ...
    def cancel(self, ids: Sequence[int]) -> None: ...
    def add_callback(self, future: Future, callback: Callable[[Future], object]) -> None: ...
    def remove_callbacks(self, future: Future, matches: Callable[[object], bool]) -> None: ...
    def note_waiting(self) -> None: ...
    def releaser(self, id: int, large: bool) -> Callable[[], None]: ...


class Future(concurrent.futures.Future[Any]):
    """The result of one task. `Client.submit` makes it; any thread may use it, and any coroutine may await it.

    It also works with `as_completed` and `wait` of `concurrent.futures`, and with `gather` and `wait` of `asyncio`.
    """

    __del__, _on_drop = CALL_ON_DROP, NOTHING

    def __init__(self, owner: FutureOwner, id: int, fn: str = "") -> None:
        # `as_completed` and `wait` use these three attributes. The base class would make a Condition, which is slow.
        self._condition = RLock()  # type: ignore[assignment]
        self._state = "PENDING"
        self._waiters = []
        self.id = id
        self.thread = threading.get_ident()  # the submitting thread; 0 after a request to cancel the task
        self.callbacks: tuple[Callable[[Future], object], ...] = ()
        self.submitted_by: object = None  # the Client; None for a message, or for a task that is only followed
        self.inputs: Sequence[Future] = ()  # keeps the results in the task's arguments alive until the task ends
        self._owner, self._first_term = owner, owner.first_term
        self._unread_fn = fn  # the task's function; '' if the client need not report the task's failure
        self._data: bytes | None = None
        self._value: Any = _MISSING
        self._error: PlesioError | None = None
        self._failure: tuple[str, str, bytes] | None = None  # the arguments of `fail`, until the program reads the error

    def __repr__(self) -> str:
        state = "failed" if self._error is not None else "done" if self.done() else "pending"
        return f"<Future {self.name} {state}>"

    def __copy__(self) -> Future:
        return self  # the pool would delete the result when the copy is dropped

    @property
    def name(self) -> str:
        """The task's name in `plesio tasks`, for example '3-17'. Once you have read it, the pool keeps the result longer."""
        self._owner.named.add(self.id)
        return name_of(self.id)

    @property
    def large(self) -> bool:
        """Whether the result has 1 MiB or more, or contains an array of more than 4 KiB."""
        return self._data is not None and self._data[:1] == LARGE_VALUE

    @property
    def size_bytes(self) -> int:
        """The size of the encoded result, without its parts in shared memory. 0 if the task has not ended, or has failed."""
        return 0 if self._data is None else len(self._data)

    def done(self) -> bool:
        """Return whether the task has ended, successfully or not."""
        if self._state == "PENDING":
            self._owner.note_waiting()
            return False
        return True

    def running(self) -> bool:
        """Ask the pool whether a worker has the task."""
        return not self.done() and self._owner.ask("progress", name_of(self.id))[0]

    def progress(self) -> Any:
        """Return what the task last passed to `plesio.progress`; None if it has passed nothing, or is not running."""
        return None if self.done() else msgspec.json.decode(self._owner.ask("progress", name_of(self.id))[1])

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the task's end and return its result. Raises TaskFailed, TaskCancelled, or TimeoutError.

        If the function raised an exception, the TaskFailed is also an instance of that exception's class.
        Without a timeout, the call raises WouldDeadlock if the task surely needs a lock that the calling thread holds.
        """
        check_timeout(timeout)
        if self._state == "PENDING":
            self._owner.wait(self, timeout)
        if self._error is not None:
            self._note_read()
            raise self._error
        if self._value is _MISSING:
            assert self._data is not None
            self._value = decode(self._data)
        return self._value

    def _refuse_get(self) -> NoReturn:  # not `__getattr__`, which would slow down every attribute
        raise AttributeError("a Future has no method get; write future.result(), or `await future` in a coroutine")

    if not TYPE_CHECKING:
        get = property(_refuse_get, doc="Does not exist; use `result`.")

    def exception(self, timeout: float | None = None) -> PlesioError | None:
        """Wait for the task's end and return its error, or None if it succeeded. Raises TimeoutError or WouldDeadlock."""
        check_timeout(timeout)
        if self._state == "PENDING":
            self._owner.wait(self, timeout)
        if self._error is not None:
            self._note_read()
        return self._error

    def mark_handled(self) -> None:
        # The program learns of this task's failure, even a later one, so the client does not report it at the end.
        self._unread_fn = ""
        self._owner.failures.forget(self.id)

    def _note_read(self) -> None:
        self.mark_handled()
        if (failure := self._failure) is not None:  # not in `fail`, because an import must not block the socket
            exceptions.import_lazy(failure[2])
            if type(error := exceptions.unpack(*failure)) is not type(self._error):  # its class was imported meanwhile
                self._error = error
            self._failure = None
        if self._owner.inherited is None:  # after a fork, a lost thread may hold the lock of the refusals
            self._owner.refusals.forget((self.id,))

    def cancel(self) -> bool:
        """Ask the pool to cancel the task, even if it is running. Return False if it has already succeeded or failed.

        `result` then raises TaskCancelled, unless the task ends before the pool gets the request.
        A function with `run="thread"` that has started runs on, because Python cannot stop a thread.
        """
        if self.done():
            return self.cancelled()
        self._owner.cancel((self.id,))
        return True

    def cancelled(self) -> bool:
        """Return whether the task was cancelled."""
        return isinstance(self._error, TaskCancelled)

    def add_done_callback(self, callback: Callable[[Future], object]) -> None:
        """Call `callback(future)` when the task ends, or immediately if it has ended.

        The callback runs in the thread that receives the pool's messages, so it should return quickly. There, a call
        that waits for the pool, such as `counter.add`, raises UserError. `submit`, `put` and `ack` do not wait.
        """
        check_will_run("a callback", callback)
        self.mark_handled()
        if getattr(callback, "__module__", None) == "asyncio.tasks":  # `asyncio.wait` expects the thread of its loop
            callback = functools.partial(in_loop, asyncio.get_running_loop(), callback)
        self._owner.add_callback(self, callback)

    def remove_done_callback(self, callback: Callable[[Future], object]) -> None:
        """Undo `add_done_callback`, unless the task has ended."""
        self._owner.remove_callbacks(self, lambda added: added == callback or _wraps(added, callback))

    def __await__(self) -> Generator[Any, None, Any]:
        if not self.done():
            loop = asyncio.get_running_loop()
            waiter: asyncio.Future[None] = loop.create_future()
            self.add_done_callback(lambda _: in_loop(loop, _wake, waiter))
            yield from waiter.__await__()
        return self.result()

    # -- called by the owner

    def succeed(self, data: bytes) -> None:
        # Set the encoded result. Decode a large result now, because the pool may soon delete its shared memory.
        if data[:1] == LARGE_VALUE:
            try:
                self._value = decode(data, self._owner.shares)
            except PlesioError as error:
                self._error = error
        self._data = data
        self._finish()

    def fail(self, kind: str, message: str, exception: bytes = b"") -> None:
        # Set the failure that the pool reported.
        if self.thread and (fn := self._unread_fn):
            self._owner.failures.add(self.id, self, fn, kind, message)
            if not self._unread_fn:  # another thread has called `mark_handled` meanwhile
                self.mark_handled()
        self._failure = kind, message, exception
        self.end(exceptions.unpack(kind, message, exception))

    def end(self, error: PlesioError) -> None:
        # Set an error that the task itself did not cause, for example QueueFull or a lost connection.
        self._error = error
        self._finish()

    def leave_to_parent(self, error: UserError) -> None:
        # Ends the future in a forked process. The parent's threads and callbacks must not learn of this.
        self._condition, self._waiters, self.callbacks = RLock(), [], ()  # type: ignore[assignment]
        self.end(error)

    def _finish(self) -> None:
        self.inputs = ()
        self._on_drop = self._owner.releaser(self.id, self.large)  # the pool may delete only a result that has arrived
        with guarded(self._condition):
            self._state = "FINISHED"
            for waiter in self._waiters:
                (waiter.add_result if self._error is None or self.cancelled() else waiter.add_exception)(self)

    def drop_result(self) -> None:
        # Frees the memory of a future that only exists so that the pool keeps its task's key.
        self._data, self._value, self._error, self._failure = None, _MISSING, PlesioError("the result was dropped"), None

    def has_waiters(self) -> bool:
        return bool(self.callbacks or self._waiters)

    def is_of_journal(self, first_term: int) -> bool:
        return self._first_term in (0, first_term)  # another journal may have another task with this name

    def check_journal(self, first_term: int) -> None:
        if not self.is_of_journal(first_term):
            raise TaskFailed("lost", f"the pool has lost task {self.name} with its journal; submit the task again")

    def reference(self, token: str) -> Ref:
        if self._owner.token != token:  # each pool has a task with this name
            raise UserError(f"task {self.name} belongs to another pool; pass future.result() instead of the future")
        if (error := self._owner.inherited) is not None and self._error is error:  # the pool may not have the task yet
            raise error
        self.mark_handled()  # the task that needs this result fails with this task's error
        return Ref(self.id)


class DueCallbacks(deque[deque[Callable[[], object]]]):
    """The callbacks that a client must still call. If Ctrl-C interrupts one, the next `run` calls the others.

    One thread calls all callbacks of an entry, in order. So those of one future never overlap.
    """

    def take_from(self, future: Future) -> None:
        """Add the callbacks of a future that has ended. Hold the owner's lock."""
        if future.callbacks:
            calls = deque[Callable[[], object]](functools.partial(callback, future) for callback in future.callbacks)
            future.callbacks = ()
            self.append(calls)

    def run(self) -> None:
        """Call the callbacks. Any thread may do this, but it must hold no lock."""
        while self:
            try:
                calls = self.popleft()
            except IndexError:  # another thread has taken the last entry
                return
            try:
                while calls:
                    _run_callback(calls.popleft())
            except BaseException:
                self.appendleft(calls)
                raise


class _SecondFuture(Future):
    """A further Future of one of the client's own tasks. The first Future alone decides how long the result is needed."""

    __del__ = NOTHING


def followed(owner: FutureOwner, id: int, client: int) -> Future:
    """Return a new Future for a task that was submitted earlier. `client`: the number of the owner's client."""
    return (_SecondFuture if client_of(id) == client else Future)(owner, id)


def _run_callback(callback: Callable[[], object]) -> None:
    """Call a user's function. If it raises an exception, print the exception and continue."""
    outer, _this_thread.in_callback = in_callback(), True
    try:
        check_ran("a callback", callback())
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        _this_thread.in_callback = outer


def in_callback() -> bool:
    """Return whether this thread runs a callback. It must then not wait for the pool, because it blocks the socket."""
    return getattr(_this_thread, "in_callback", False)


def in_loop(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *args: object) -> None:
    """Call a function in the thread of an event loop. Do nothing if the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Wait until the event is set. Set it after `timeout` seconds."""
    timer = None if timeout is None else asyncio.get_running_loop().call_later(timeout, event.set)
    try:
        await event.wait()
    finally:
        if timer is not None:
            timer.cancel()


def _wraps(added: object, callback: object) -> bool:
    return isinstance(added, functools.partial) and added.func is in_loop and added.args[1] is callback


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
