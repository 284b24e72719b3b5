"""The base class of Client: its connection, locks, messages and schedules, and its `async with` block."""

from __future__ import annotations

import abc
import asyncio
import concurrent.futures
import functools
from typing import Any, Self

from plesio.errors import UserError
from plesio.pool.client import forks, reloads
from plesio.pool.client.connection import PoolConnection
from plesio.pool.client.map_results import MappedTasks
from plesio.pool.client.notices import say
from plesio.pool.client.periodic import PeriodicTask
from plesio.pool.client.submitter import TaskSubmitter
from plesio.pool.core.options import Recipe
from plesio.pool.worker import context, leftovers


class AsyncExecutor(concurrent.futures.Executor, abc.ABC):
    """The base class of Client. `async with` does what `with` does, but the event loop goes on while the client closes."""

    def __init__(self, connection: PoolConnection) -> None:
        if not isinstance(connection, PoolConnection):
            raise UserError("a Client is not created directly; write plesio.connect(), or plesio.connect('HOST:PORT', ...)")
        self._connection = connection
        self._recipes: dict[Any, Recipe] = {}  # by function: its name and its default options
        self._unread: dict[MappedTasks, None] = {}  # see MappedTasks
        self._schedules: list[PeriodicTask] = []
        self._closing = False  # whether `shutdown(wait=False)` has left a thread to close this client
        self._held: set[int] = set()  # the request numbers of the locks that this client holds
        self._unsettled: set[int] = set()  # ids of the messages that this client must still ack or nack
        if context.in_slot():
            self._held = leftovers.TakenItems(functools.partial(_release_locks, connection))
            self._unsettled = leftovers.TakenItems(functools.partial(_requeue_messages, connection))
        forks.reset_in_child(self, AsyncExecutor._leave_to_parent)
        reloads.on_reload(self, self._recipes.clear)

    def _leave_to_parent(self) -> None:
        for work in (self._unread, self._schedules, self._held, self._unsettled):
            work.clear()

    @property
    def _submitter(self) -> TaskSubmitter:
        return self._connection.submitter  # a forked process has a new one

    def _stop_schedules(self) -> None:
        for schedule in self._schedules:
            schedule.end_with_client()

    @abc.abstractmethod
    def close(self) -> None:
        """Disconnect without waiting for tasks."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        ended = False
        try:
            if kind is None:
                await asyncio.to_thread(self.__exit__, None, None, None)
                ended = True
        finally:
            if not ended:  # the block has raised an exception, or the coroutine was cancelled
                self._connection.block_has_failed = True
                await asyncio.to_thread(self.close)


def _release_locks(connection: PoolConnection, numbers: list[int]) -> None:
    if connection.is_usable:
        say(f"a task has ended with held locks ({len(numbers)}); its worker releases them")
        connection.locks.release_all(set(numbers))


def _requeue_messages(connection: PoolConnection, ids: list[int]) -> None:
    if connection.is_usable:
        say(f"a task has ended with unacked messages ({len(ids)}); its worker requeues them")
        connection.consumer.settle(ids, False)
