"""Locks, read-write locks and semaphores that all programs of a pool share. See docs/decisions/0010-locks.md.

The pool releases a program's locks if the program sends nothing for 5 seconds, or stays disconnected for 2 seconds. The
program's next call that needs one of these locks raises LeaseLost. To protect data outside the pool, for example in a
database, send `held.token` with each write. Let the database refuse a write if it has already seen a larger token.

The methods `..._async` are for coroutines. For example, `acquire_async` does what `acquire` does, but never blocks the
event loop.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Literal, NoReturn, overload
from weakref import ref

from plesio.errors import LeaseLost, UserError, WireError, WouldDeadlock
from plesio.pool.client import forks
from plesio.pool.client.lock_calls import LockRequests, this_generator, this_task, this_thread
from plesio.pool.core.client_locks import ClientLocks, Outcome
from plesio.pool.core.effects import GrantLock, SendReply
from plesio.pool.core.lock_table import CHECK, RWLOCK
from plesio.pool.core.stimuli import Acquire
from plesio.pool.worker.context import in_coroutine

NEWEST = 8  # so many locks of a thread or an asyncio task are remembered for `held_here`
# The references are weak, because the end of a task releases the locks that its code has dropped.
_acquired: ContextVar[tuple[ref[HeldLock], ...]] = ContextVar("acquired", default=())


def held_here() -> list[HeldLock]:
    """Return the newest locks that the current thread or asyncio task has acquired and not released."""
    return [held for x in _acquired.get() if (held := x()) and not held.released and held.pid == os.getpid()]


class HeldLock:
    """A lock that a thread has acquired. `token`: a number, larger than that of any earlier acquisition in the pool.

    Store the token as a 64-bit integer. Tokens keep growing after a backup is restored, unless a clock is wrong.
    """

    def __init__(self, lock: Lock, owner: str, number: int, token: int, key: object, thread: object) -> None:
        self.token = token
        self.owner = owner
        self.number = number  # the number of the request that acquired the lock
        self.key = key  # the frame of the generator that acquired the lock, or else `owner`
        self.thread = thread  # the thread that acquired the lock; None if an asyncio task is the owner
        self._lock = lock
        self.pid, self.released = os.getpid(), False

    def __repr__(self) -> str:
        return f"<HeldLock {self._lock.kind} {self._lock.name!r} token {self.token}>"

    def own_token(self) -> int:
        # Returns the token. Raises UserError in a fork of the process that acquired the lock.
        if self.pid != os.getpid():
            raise forks.inherited(repr(self), "use and release a lock in the process that acquired it")
        return self.token

    def check(self) -> None:
        """Ask the pool whether this program still holds the lock. Raises LeaseLost if it does not."""
        self._lock.requests.call(lambda requests: requests.access("", "", CHECK, fence=self.own_token()))

    async def check_async(self) -> None:
        await self._lock.requests.call_async(lambda requests: requests.access("", "", CHECK, fence=self.own_token()))

    def release(self) -> None:
        """Release the lock and wait for the pool's confirmation. Raises LeaseLost if the program has lost the lock."""
        self._lock.requests.refuse_in_callback()  # before `forget`, so that another thread can still release the lock
        try:
            self._forget()
            self.send_release()
        except KeyboardInterrupt:
            self._lock.abandon(self.number)
            raise

    async def release_async(self) -> None:
        self._forget()
        await self.send_release_async()

    def _forget(self) -> None:
        self._lock.released_by_call = True
        if not self._lock.forget(self):
            raise UserError(f"{self!r} is already released")

    def send_release(self) -> None:
        self._check_released(self._lock.requests.call(lambda requests: requests.release(self.number)))

    async def send_release_async(self) -> None:
        self._check_released(await self._lock.requests.call_async(lambda requests: requests.release(self.number)))

    def _check_released(self, outcome: Outcome) -> None:
        if not (isinstance(outcome, SendReply) and outcome.ok):
            raise LeaseLost(
                f"{self._lock.kind} {self._lock.name!r} (token {self.token}) was lost before it was released, usually "
                "because the pool heard nothing from this program for too long. Another program may have held the lock in "
                "the meantime; check the data that the lock protects"
            )


class Lock:
    """A lock, one side of a read-write lock, or a semaphore. `with` and `async with` acquire and release it.

    The owner of a lock is one thread, or one asyncio task, of one program. Owners get the lock in the order of their
    requests. A request raises WouldDeadlock if owners would wait for each other's locks, or if its owner already holds the
    lock. Release a lock before you wait for a task, a message or an event that needs it; see the guide to locks.

    Each job of a thread pool is a separate owner. A generator, such as a FastAPI dependency, may acquire a lock in one
    thread and release it in another.
    """

    def __init__(
        self, requests: LockRequests, numbers: set[int], kind: str, name: str, shared: bool, limit: int
    ) -> None:
        self.requests = requests
        self._numbers = numbers  # the request numbers of all locks that the Client holds
        self.kind = kind
        self.name = name
        self.released_by_call = False  # if true, a `with` block may have released its acquisition before its end
        self._shared = shared
        self._limit = limit  # for a shared lock: how many owners may hold it at the same time; 0: any number
        self._held: dict[object, list[HeldLock]] = {}  # by HeldLock.key: the acquisitions of this lock, the newest last

    @overload
    def acquire(self, timeout: float | None = None) -> HeldLock: ...
    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool) -> HeldLock | Literal[False]: ...
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> HeldLock | Literal[False]:
        """Acquire the lock, as soon as it is free. Raises TimeoutError if that takes longer than `timeout` seconds.

        With `blocking=False`, return False if the lock is not free now, as `threading.Lock` does.
        If the pool answers slowly, the call can wait beyond its timeout, as `MessageQueue.get` does.
        """
        owner, (timeout, blocking) = this_thread(), _read_wait(timeout, blocking)
        make, number = self._acquire(owner, timeout, timeout is None), 0

        def make_and_note(requests: ClientLocks) -> Acquire:
            nonlocal number
            number = (request := make(requests)).number
            return request

        try:
            with contextlib.nullcontext() if blocking else contextlib.suppress(TimeoutError):
                outcome = self.requests.call(make_and_note, timeout or None)
                return self._hold(owner, outcome, this_generator() or owner, threading.current_thread())
        except KeyboardInterrupt:
            if number:
                self.abandon(number)
            raise
        except WouldDeadlock as error:
            if not in_coroutine():
                raise
            advice = "In a coroutine, write `async with`; with a plain `with`, all coroutines of a thread count as one owner"
            raise WouldDeadlock(f"{error}. {advice}") from None
        return False

    @overload
    async def acquire_async(self, timeout: float | None = None) -> HeldLock: ...
    @overload
    async def acquire_async(self, timeout: float | None = None, *, blocking: bool) -> HeldLock | Literal[False]: ...
    async def acquire_async(self, timeout: float | None = None, *, blocking: bool = True) -> HeldLock | Literal[False]:
        owner, (timeout, blocking) = this_task(), _read_wait(timeout, blocking)
        with contextlib.nullcontext() if blocking else contextlib.suppress(TimeoutError):
            outcome = await self.requests.call_async(self._acquire(owner, timeout), timeout or None)
            return self._hold(owner, outcome, owner, None)
        return False

    def _acquire(self, owner: str, timeout: float | None, blocks: bool = False) -> Callable[[ClientLocks], Acquire]:
        task = self.requests.calling_task(blocks)
        return lambda requests: requests.acquire(self.kind, self.name, owner, self._shared, self._limit, timeout != 0, task)

    def _hold(self, owner: str, outcome: Outcome, key: object, thread: object) -> HeldLock:
        assert isinstance(outcome, GrantLock)
        held = HeldLock(self, owner, outcome.number, outcome.token, key, thread)
        self._held.setdefault(key, []).append(held)
        self._numbers.add(held.number)
        _acquired.set((*map(ref, held_here()), ref(held))[-NEWEST:])
        return held

    def release(self) -> None:
        """Undo the last `acquire` of this generator or thread; see HeldLock.release. Raises UserError if there is none."""
        self._release(ends_block=False)

    async def release_async(self) -> None:
        await self._take(this_task(), None, None, ends_block=False).send_release_async()

    def _release(self, ends_block: bool) -> None:
        tried: list[HeldLock] = []
        try:
            self.requests.refuse_in_callback()  # before `_take`, so that another thread can still release the lock
            self._take(*_caller(), ends_block, tried.append).send_release()
        except KeyboardInterrupt:
            if held := tried[-1] if tried else next(self._candidates(*_caller(), ends_block), None):
                self.released_by_call |= not ends_block
                self.abandon(held.number)
            raise

    def abandon(self, number: int) -> None:
        # After Ctrl-C, releases the lock of this request without a wait, because a notebook goes on.
        for held in self._all_held():
            if held.number == number:
                self.forget(held)
        self.requests.abandon(number)

    def _take(
        self, owner: str, generator: object, thread: object, ends_block: bool,
        on_try: Callable[[HeldLock], None] = lambda held: None,
    ) -> HeldLock:  # fmt: skip
        """Forget and return the acquisition that the caller means. Raises UserError if there is none."""
        for held in self._candidates(owner, generator, thread, ends_block):
            on_try(held)
            if self.forget(held):  # another thread may have been faster
                self.released_by_call |= not ends_block
                return held
        for held in self._all_held():
            held.own_token()
        advice = (
            "release a lock in the same thread or asyncio task, and with the same Lock object that acquired it; "
            "in another thread or after asyncio.wait_for, call `held.release()` on the result of `acquire`"
        )
        raise UserError(f"{owner} does not hold {self.kind} {self.name!r}; {advice}")

    def _candidates(self, owner: str, generator: object, thread: object, ends_block: bool) -> Iterator[HeldLock]:
        """Yield the acquisitions that the caller may release, the likeliest first."""
        yield from self._held.get(generator or owner, [])[::-1]
        others = [held for held in self._all_held() if held.pid == os.getpid()]
        yield from (held for held in reversed(others) if held.owner == owner)
        yield from (held for held in reversed(others) if thread and held.thread is thread and held.key == held.owner)
        if ends_block and not self.released_by_call:  # the block surely holds the lock, but began in another thread
            yield from others

    def _all_held(self) -> list[HeldLock]:
        return [held for some in tuple(self._held.values()) for held in tuple(some)]

    def forget(self, held: HeldLock) -> bool:
        # Records that the release of `held` begins. Returns False if it is already released.
        held.own_token()
        key = held.key
        mine = self._held.get(key, [])
        try:
            mine.remove(held)
        except ValueError:
            return False
        held.key, held.released = None, True  # a frame would keep the generator's variables alive
        self._numbers.discard(held.number)
        if not mine:
            self._held.pop(key, None)
        return True

    def __enter__(self) -> HeldLock:
        return self.acquire()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            self._release(ends_block=True)
        except (LeaseLost, UserError, WireError):  # for example, a forked process leaves the block through sys.exit
            if error is None:
                raise

    async def __aenter__(self) -> HeldLock:
        return await self.acquire_async()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            await self._take(this_task(), None, None, ends_block=True).send_release_async()
        except (LeaseLost, UserError, WireError):  # for example, a forked process leaves the block through sys.exit
            if error is None:
                raise


def _caller() -> tuple[str, object, object]:
    """Return the owner's name, the generator and the thread of the calling code."""
    return this_thread(), this_generator(), threading.current_thread()


def _read_wait(timeout: float | None, blocking: bool) -> tuple[float | None, bool]:
    """Return the timeout of an `acquire`, and whether it blocks. In `threading`, the first argument is `blocking`."""
    if isinstance(timeout, bool):
        timeout, blocking = None, timeout
    if not blocking and timeout is not None:
        raise UserError("acquire(blocking=False) does not wait, so it takes no timeout; pass only one of the two")
    return (None if timeout == -1 else timeout) if blocking else 0, blocking  # -1: no limit, as in `threading`


class ReadWriteLock:
    """A lock for many readers or one writer. A reader that comes after a waiting writer gets the lock after this writer."""

    def __init__(self, requests: LockRequests, numbers: set[int], name: str) -> None:
        self._sides = [Lock(requests, numbers, RWLOCK, name, shared=shared, limit=0) for shared in (True, False)]

    def read(self) -> Lock:
        """Return the lock for reading. Any number of readers can hold it at the same time."""
        return self._sides[0]

    def write(self) -> Lock:
        """Return the lock for writing. While a writer holds it, there is no other writer and no reader."""
        return self._sides[1]

    def __enter__(self) -> NoReturn:
        raise UserError("a read-write lock has two sides; write `with lock.read():` or `with lock.write():`")

    def __exit__(self, *_: object) -> None:
        """Python needs this method before it calls `__enter__`."""
