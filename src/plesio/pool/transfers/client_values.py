"""The large values of one client: fetches results in a thread, and tells the pool which segments it no longer needs.

A Future is done only when its result is on the client's machine. Meanwhile the client handles all other messages.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from plesio.errors import PlesioError
from plesio.pool.core.effects import SendResults
from plesio.pool.protocol import ReleaseSegments
from plesio.pool.segments import segments_of
from plesio.pool.transfers.remote import PoolPort, RemoteShares
from plesio.signal_safe import guarded
from plesio.values.layout import SegmentPart, SegmentStore, head_of
from plesio.wire.tls import Tls


class ClientValues:
    """Owned by the client's connection. `local`: the pool's segments if the pool runs on this machine.

    `on_fetched`: gets a result whose segment has arrived, and must decode it before it returns.
    `on_wait`: called in a thread that waits for a transfer, with the seconds that it has waited.
    """

    def __init__(
        self, pool: PoolPort, tls: Tls | None, local: SegmentStore | None, on_fetched: Callable[[SendResults], None],
        on_wait: Callable[[float], None],
    ) -> None:  # fmt: skip
        self._remote = _FetchedShares(pool, tls, lambda: self._closed, on_wait)
        self.same_host = local is not None
        self.shares: SegmentStore = local or self._remote
        self.received: set[int] = set()  # ids of tasks whose large results have arrived, and which the pool still keeps
        self.released: deque[str] = deque()  # names for the next ReleaseSegments
        self._on_fetched = on_fetched
        self._lock = guarded(threading.Lock())  # guards `_wanted`
        self._wanted: dict[int, SendResults] = {}  # by task id; one thread runs while this is not empty
        self._used = False  # whether this client has sent or received a segment
        self._closed = False

    def release(self, values: Iterable[bytes]) -> None:
        """Record that the client will not submit these encoded values again."""
        if names := segments_of(values):
            self._used = True
            self.released.extend(names)

    def unsent(self, acknowledged: Sequence[int]) -> list[ReleaseSegments]:
        """Return the messages to send. `acknowledged`: ids of the tasks whose results the client releases now."""
        self.received.difference_update(acknowledged)
        names = tuple([self.released.popleft() for _ in range(len(self.released))])
        return [ReleaseSegments(names)] if names else []

    def receive(self, message: Any) -> Any:
        """Start to fetch the large results in `message`. Return the message with only the results that are ready."""
        if type(message) is not SendResults or not segments_of(message.results):
            return message
        self._used = True
        ready = dict(zip(message.ids, message.results, strict=True))
        for id in [id for id, data in ready.items() if segments_of([data])]:
            if self.same_host:
                self.received.add(id)
                continue
            with self._lock:
                if not self._wanted:
                    threading.Thread(target=self._fetch_all, name="plesio-results", daemon=True).start()
                self._wanted[id] = SendResults(message.session, (id,), (ready.pop(id),))
        return SendResults(message.session, tuple(ready), tuple(ready.values()))

    def close(self, round_trip: Callable[[], object]) -> None:
        """Wait until the pool has handled the last releases, and close the bulk channels. `round_trip`: asks the pool."""
        if self._used:
            with contextlib.suppress(PlesioError, TimeoutError):
                round_trip()
        self._closed = True
        self._remote.close()

    def _fetch_all(self) -> None:
        more = True
        while more and not self._closed:
            with self._lock:
                if not self._wanted:  # Ctrl-C has interrupted `receive`
                    return
                id, result = next(iter(self._wanted.items()))
            if self._remote.fetch(result.results[0]):
                self.received.add(id)
            with self._lock:
                self._wanted.pop(id, None)
                more = bool(self._wanted)
            self._on_fetched(result)
            self._remote.forget()


class _FetchedShares(RemoteShares):
    """Lets a thread download a segment first, so that it can later decode the value without waiting."""

    def __init__(
        self, pool: PoolPort, tls: Tls | None, ending: Callable[[], bool], on_wait: Callable[[float], None]
    ) -> None:
        super().__init__(pool, "client", tls, ending, lambda since_s: on_wait(time.monotonic() - since_s))
        self._on_wait = on_wait
        self._own = threading.local()  # one attribute per segment: its buffers, or the error of its download

    def put(self, buffers: Sequence[memoryview]) -> str:
        began_s = time.monotonic()
        name = super().put(buffers)
        self._on_wait(time.monotonic() - began_s)
        return name

    def fetch(self, data: bytes) -> bool:
        """Download a large value's file, and keep it for this thread's next `read`. Return whether it has arrived."""
        head = head_of(data)
        try:
            vars(self._own)[head.segment] = super().read(head.segment, head.shared_parts(), head.checksum)
        except PlesioError as error:
            vars(self._own)[head.segment] = error
            return False
        return True

    def forget(self) -> None:
        """Free what this thread has fetched and not read."""
        vars(self._own).clear()

    def read(self, name: str, parts: Sequence[SegmentPart], checksum: int | None = None) -> list[bytes | memoryview]:
        fetched = vars(self._own).pop(name, None)
        if isinstance(fetched, PlesioError):
            raise fetched
        return fetched or super().read(name, parts, checksum)
