"""The clients that tasks get from `plesio.connect()`."""

from __future__ import annotations

import threading

from plesio.pool.client.client import Client
from plesio.pool.client.connection import PoolConnection
from plesio.pool.client.dial import Address
from plesio.pool.segments import shares_in
from plesio.pool.worker import context

_lock = threading.Lock()  # guards the next two variables
_shared: PoolConnection | None = None
_clients = 0  # how many open clients use `_shared`


class TaskClient(Client):
    """A client in a task. All clients in a slot share one connection, so unclosed clients do not use up sockets."""

    _open = True

    def close(self, *, keep_results: bool = False) -> None:
        """Disconnect if this is the slot's last open client."""
        global _clients
        self._stop_schedules()
        with _lock:
            if not self._open:
                return
            self._open = False
            _clients -= 1
            last = _clients == 0
        if last:
            super().close(keep_results=keep_results)
        else:
            self._connection.flush()


def connect_task() -> Client:
    """Return a client of the pool that runs the calling task."""
    global _shared, _clients
    with _lock:
        if _shared is None or not _clients:
            slot = context.slot()
            address = Address(slot.host, slot.port, slot.token, context.tls(), in_task=True)
            _shared = PoolConnection(address, shares_in(slot.pool) if slot.pool else None)
            _shared.open()
        _clients += 1
        return TaskClient(_shared)
