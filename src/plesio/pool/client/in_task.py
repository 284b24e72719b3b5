"""The clients that tasks get from `plesio.connect()`."""

from __future__ import annotations

import os
import threading

from plesio.pool.client.client import Client
from plesio.pool.client.connection import PoolConnection
from plesio.pool.client.dial import Address
from plesio.pool.client.last_waits import wait_confirmed, wait_settled
from plesio.pool.client.notices import note_unacked
from plesio.pool.segments import shares_in
from plesio.pool.worker import context
from plesio.signal_safe import guarded

_lock = guarded(threading.Lock())  # guards the next two variables
_shared: PoolConnection | None = None
_clients = 0  # how many open clients use `_shared`


class TaskClient(Client):
    """A client in a task. All clients in a slot share one connection, which stays open until the slot ends."""

    _open = True

    def close(self, *, keep_results: bool = False) -> None:
        """Release this client's locks, and requeue its unsettled messages. Its futures still get their results."""
        global _clients
        self._stop_schedules()
        with _lock:
            if not self._open:
                return
            self._open = False
            _clients -= not self._connection.is_inherited
            last = _clients == 0 or self._connection.is_inherited
        self._connection.flush()
        self._connection.locks.release_all(self._held)
        if self._unsettled:
            note_unacked(len(self._unsettled))
            self._connection.consumer.settle(sorted(self._unsettled), False)
        waits = last or self._held or self._unsettled
        self._held.clear()  # so that the task's end does not free them again
        self._unsettled.clear()
        if not waits:
            return
        if context.in_coroutine():  # a full queue must not block the event loop; the task's end waits for its messages
            wait_settled(self._connection)
        else:
            wait_confirmed(self._connection)

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        self.__exit__(kind)


def connect_task() -> Client:
    """Return a client of the pool that runs the calling task."""
    global _shared, _clients
    with _lock:
        if _shared is None or not _shared.is_usable:
            slot = context.slot()
            address = Address(slot.host, slot.port, slot.token, context.tls(), in_task=True)
            connection = PoolConnection(address, shares_in(slot.pool) if slot.pool else None)
            connection.open()
            _shared = connection
        _clients += 1
        return TaskClient(_shared)


def _forget_connection() -> None:
    """Make a forked process open its own connection."""
    global _lock, _shared, _clients
    _lock, _shared, _clients = guarded(threading.Lock()), None, 0


os.register_at_fork(after_in_child=_forget_connection)
