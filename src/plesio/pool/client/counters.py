"""Counters, barriers and events that all programs of a pool share. They are durable. See docs/decisions/0010-locks.md.

The methods `..._async` are for coroutines. For example, `add_async` does what `add` does, but never blocks the event loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from plesio.errors import UserError
from plesio.pool.client.lock_calls import TASK_ENDED, LockRequests, this_task, this_thread
from plesio.pool.client.locks import HeldLock
from plesio.pool.core.client_locks import ClientLocks, Outcome
from plesio.pool.core.effects import SendReply
from plesio.pool.core.lock_table import ADD, BARRIER, COUNTER, EVENT, GET, PUT
from plesio.pool.core.stimuli import AccessValue, Acquire
from plesio.pool.worker import context


class Counter:
    """A durable integer, which starts at 0. Each change happens exactly once, even if the connection breaks.

    `fence`: a lock that this program holds. If this lock has been lost, the call raises LeaseLost and changes nothing.
    """

    def __init__(self, requests: LockRequests, name: str) -> None:
        self._requests = requests
        self._name = name

    def __eq__(self, other: object) -> bool:
        if isinstance(other, int | float):
            raise UserError("a counter is not its value; compare counter.get()")
        return NotImplemented

    __hash__ = object.__hash__

    def add(self, amount: int = 1, fence: HeldLock | None = None) -> int:
        """Add `amount` to the counter and return the new value."""
        return _value(self._requests.call(self._change(ADD, amount, None, fence)))

    async def add_async(self, amount: int = 1, fence: HeldLock | None = None) -> int:
        return _value(await self._requests.call_async(self._change(ADD, amount, None, fence)))

    def get(self) -> int:
        """Return the counter's value."""
        return _value(self._requests.call(self._change(GET)))

    async def get_async(self) -> int:
        return _value(await self._requests.call_async(self._change(GET)))

    def compare_and_set(self, expected: int, new: int, fence: HeldLock | None = None) -> bool:
        """Set the counter to `new` if its value is `expected`. Return whether it was set."""
        return _reply(self._requests.call(self._change(PUT, new, expected, fence))).ok

    async def compare_and_set_async(self, expected: int, new: int, fence: HeldLock | None = None) -> bool:
        return _reply(await self._requests.call_async(self._change(PUT, new, expected, fence))).ok

    def _change(
        self, how: str, amount: int = 0, expected: int | None = None, fence: HeldLock | None = None
    ) -> Callable[[ClientLocks], AccessValue]:
        if fence is not None and not isinstance(fence, HeldLock):
            raise UserError("fence needs a held lock; write `with client.lock(name) as held:`, and pass fence=held")
        token = fence.own_token() if fence is not None else 0
        return lambda requests: requests.access(COUNTER, self._name, how, amount, expected, token)


class Barrier:
    """A point where threads wait for each other. It opens whenever a fixed number of threads wait at it."""

    def __init__(self, requests: LockRequests, name: str, parties: int) -> None:
        self._requests = requests
        self._name = name
        self._parties = parties

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the barrier opens. Return how many times it had opened before.

        After `timeout` seconds, the call asks the pool to end the wait. It raises TimeoutError when the pool has confirmed
        this. If the connection is broken, the call therefore takes longer than `timeout`.
        """
        return _value(self._requests.call(self._wait(this_thread(), timeout), timeout or None))

    async def wait_async(self, timeout: float | None = None) -> int:
        return _value(await self._requests.call_async(self._wait(this_task(), timeout), timeout or None))

    def _wait(self, owner: str, timeout: float | None) -> Callable[[ClientLocks], Acquire]:
        if (execution := context.execution()) and execution.has_failed:
            raise UserError(TASK_ENDED)
        task = self._requests.calling_task(False)
        return lambda requests: requests.acquire(BARRIER, self._name, owner, True, self._parties, timeout != 0, task)


class Event:
    """A durable flag. If it is set and cleared while a program is disconnected, `wait` in that program goes on waiting."""

    def __init__(self, requests: LockRequests, name: str) -> None:
        self._requests = requests
        self._name = name

    def __bool__(self) -> bool:
        raise UserError(f"event {self._name!r} cannot be used as a condition; write `if event.is_set():`")

    def set(self) -> None:
        """Set the event. This ends `wait` in all programs."""
        self._requests.call(self._change(PUT, 1))

    async def set_async(self) -> None:
        await self._requests.call_async(self._change(PUT, 1))

    def clear(self) -> None:
        """Clear the event. A later call of `wait` then waits until the event is set again."""
        self._requests.call(self._change(PUT, 0))

    async def clear_async(self) -> None:
        await self._requests.call_async(self._change(PUT, 0))

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return _value(self._requests.call(self._change(GET))) == 1

    async def is_set_async(self) -> bool:
        return _value(await self._requests.call_async(self._change(GET))) == 1

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the event is set. Return False if that takes longer than `timeout` seconds.

        If the pool answers slowly, the call can wait beyond its timeout, as `MessageQueue.get` does.
        """
        with contextlib.suppress(TimeoutError):
            self._requests.call(self._wait(this_thread(), timeout), timeout or None)
            return True
        return False

    async def wait_async(self, timeout: float | None = None) -> bool:
        with contextlib.suppress(TimeoutError):
            await self._requests.call_async(self._wait(this_task(), timeout), timeout or None)
            return True
        return False

    def _change(self, how: str, amount: int = 0) -> Callable[[ClientLocks], AccessValue]:
        return lambda requests: requests.access(EVENT, self._name, how, amount)

    def _wait(self, owner: str, timeout: float | None) -> Callable[[ClientLocks], Acquire]:
        return lambda requests: requests.acquire(EVENT, self._name, owner, True, 1, timeout != 0)


def _reply(outcome: Outcome) -> SendReply:
    assert isinstance(outcome, SendReply)
    return outcome


def _value(outcome: Outcome) -> int:
    return _reply(outcome).value
