"""A learner's links to the synchronizers of its region. If one fails, the learner uses the run's synchronizer instead."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from plesio.core.refusals import REASON_LENGTH, printable
from plesio.errors import CodecError, WireError
from plesio.records import Version
from plesio.training import protocol
from plesio.training.regions import messages as m
from plesio.training.regions import sums
from plesio.training.regions.topology import CHUNK_BYTES
from plesio.training.synchronizer.snapshots import digest
from plesio.wire import calls
from plesio.wire.calls import Buffer, CallLink
from plesio.wire.tls import Tls

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.2, 60.0


class RegionalShift(NamedTuple):
    """An event for the learner's main thread: the reply to ShareWork."""

    base: Version
    packet: Buffer


class RegionClient:
    """Owned by the event loop of the learner's connection.

    `deliver`: gets each version with its payload, in order. `tell`: sends a message to the run's synchronizer.
    `reconnect`: makes the run's synchronizer send the missing versions itself.
    """

    def __init__(
        self, token: str, tls: Tls | None, deliver: Callable[[Any, Any], None], tell: Callable[[msgspec.Struct], None],
        reconnect: Callable[[], None],
    ) -> None:  # fmt: skip
        self.token, self.tls, self.deliver, self.tell, self.reconnect = token, tls, deliver, tell, reconnect
        self.root_host = ""  # the host of the run's synchronizer
        self.links: dict[str, CallLink] = {}
        self.shares = False  # whether a ShareWork is unanswered; the main thread sets it
        self._warned = False  # whether the user knows that shared work was ignored
        self._keepers: dict[m.Site, asyncio.Task[None]] = {}
        self._versions: deque[tuple[Any, Any]] = deque()  # the first one is being fetched
        self._tasks: set[asyncio.Task[None]] = set()

    def on_message(self, message: Any, payload: memoryview | None) -> None:
        """Handle a message of the run's synchronizer."""
        if isinstance(message, protocol.RegionSites):
            for site in self._keepers.keys() - set(message.sites):
                self._keepers.pop(site).cancel()
            for site in set(message.sites) - self._keepers.keys():
                self._keepers[site] = asyncio.create_task(self._keep(site))
            self._report()
        elif self._versions or isinstance(message, protocol.VersionInRegion):
            self._versions.append((message, payload))
            if len(self._versions) == 1:
                self._spawn(self._fetch_all())
        else:
            self.deliver(message, payload)

    async def store(self, push: protocol.Push, data: bytes, fragment: int) -> protocol.Push | None:
        """Leave a push's payload with the owner of its fragment. Return the push without it; None if that has failed."""
        if link := self._owner(fragment):
            with contextlib.suppress(WireError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                reply = await link.call(m.StorePush(push.contribution.contributor), data)
                return msgspec.structs.replace(push, stored=msgspec.msgpack.decode(reply, type=m.StoredPush))
        return None

    def share(self, request: m.ShareWork, data: bytes) -> None:
        async def share() -> None:
            if link := self._owner(0):
                with contextlib.suppress(WireError, RuntimeError):  # after the script's end, Python starts no thread
                    if await asyncio.to_thread(self._is_usable, reply := await link.call(request, data), data):
                        self.deliver(RegionalShift(request.base, reply), None)
            self.shares = False

        self._spawn(share())

    def _is_usable(self, reply: Buffer, work: bytes) -> bool:
        try:
            sums.check_shift(reply, work)
        except CodecError as error:
            if not self._warned:
                self._warned, reason = True, printable(str(error), REASON_LENGTH)
                print(f"plesio: this learner ignores the shared work of its region: {reason}", file=sys.stderr)
            return False
        return True

    def _owner(self, fragment: int) -> CallLink | None:
        return self.links[sorted(self.links)[fragment % len(self.links)]] if self.links else None

    def _spawn(self, work: Any) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    def _report(self) -> None:
        self.tell(protocol.SitesReached(tuple(sorted(self.links))))

    async def _keep(self, site: m.Site) -> None:
        """Stay connected to a regional synchronizer. The pauses grow, because each failure delays the learner."""
        pause_s, told = FIRST_PAUSE_S, False
        while True:
            try:
                address = site.address(self.root_host)
                link = self.links[site.name] = await calls.connect(*address, self.token, self.tls, m.CALLS)
            except WireError as error:
                if pause_s > 2.0 and not told:
                    told, advice = True, "so this learner sends to the run's synchronizer; check its --listen and --tls"
                    reason = printable(str(error), REASON_LENGTH)  # any learner can answer at that address
                    print(f"plesio: the synchronizer of region {site.region} at {reason}, {advice}", file=sys.stderr)
            else:
                try:
                    self._report()
                    await link.closed.wait()
                finally:
                    link.channel.abort()
                    if self.links.get(site.name) is link:
                        del self.links[site.name]
                        self._report()
            await asyncio.sleep(pause_s := min(LONGEST_PAUSE_S, 2 * pause_s))

    async def _fetch_all(self) -> None:
        while self._versions:
            message, payload = self._versions[0]
            if isinstance(message, protocol.VersionInRegion):
                payload, message = await self._fetch(message.stored), message.made
                if payload is None:
                    self._versions.clear()
                    self.reconnect()
                    return
            self.deliver(message, payload)
            self._versions.popleft()

    async def _fetch(self, stored: m.StoredVersion) -> memoryview | None:
        """Download a version, and check it, because a regional synchronizer must not be able to change it."""
        if (link := self.links.get(stored.path[0].name)) is None:
            return None
        with contextlib.suppress(WireError):
            requests = (m.FetchChunk(stored.digest, at, stored.path[1:]) for at in range(0, stored.size_bytes, CHUNK_BYTES))
            data = memoryview(bytearray().join(await calls.in_window(link.call, requests)))
            if digest(data) == stored.digest:
                return data
        link.channel.abort()
        return None
