"""Sends versions to the learners, in order. An interrupted transfer continues on the learner's next connection."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from types import MappingProxyType

import msgspec

from plesio.errors import WireError
from plesio.training import protocol as m
from plesio.training.core.versions import Offer, Versions
from plesio.training.regions.messages import Site, StoredVersion
from plesio.training.tracing import Kind, SpanRecorder
from plesio.wire import channel as wire
from plesio.wire.resumable import OutgoingMessage, PartialMessage

LARGE_BYTES = 32 << 20


class InPieces(msgspec.Struct, frozen=True):
    """Replaces the payload of a version that fragment synchronizers have; see VersionInPieces."""

    key: tuple[str, int, int]
    size_bytes: int

    def __len__(self) -> int:
        return self.size_bytes


class Subscriber:
    """The connection to one learner, and the versions that wait to be sent on it. Used only on the event loop.

    source: the synchronizer's incarnation. have: the part of an interrupted message that the learner already has.
    sent: the versions that were sent last on the learner's former connection.
    """

    def __init__(
        self, channel: wire.Channel, source: str, have: PartialMessage, sends: SpanRecorder, sent: Iterable[Offer] = ()
    ) -> None:
        self.channel = channel
        self.source = source
        self.have = have
        self.sends = sends
        self.queue: deque[Offer] = deque()
        self.sent: deque[Offer] = deque(maxlen=2)  # the last two versions sent; the learner may not have them yet
        self.begun = next((o for o in sent if self.id(o[0]) == have.id), None)  # the version that was partly sent
        self.wake = asyncio.Event()
        self.sends_now = False
        self.region = self.frozen = ""  # see SubscribeVersions
        self.reached: tuple[str, ...] = ()  # see SitesReached

    def offer(self, made: m.VersionMade, payload: bytes | StoredVersion | InPieces) -> None:
        """Queue a version. If its kind is 'params', it replaces queued 'params' versions whose transfer has not begun."""
        while made.kind == "params" and self.queue and self._replaceable(self.queue[-1][0]):
            made = made.replacing(self.queue.pop()[0])
        self.queue.append((made, payload))
        self.wake.set()

    @property
    def queued_bytes(self) -> int:
        """The size of all queued versions."""
        return sum(len(payload) for _, payload in self.queue if not isinstance(payload, StoredVersion))

    def drop_delivered(self) -> None:
        """Free the versions that the learner's machine has received, if one of them is large."""
        large = any(isinstance(payload, bytes) and len(payload) > LARGE_BYTES for _, payload in self.sent)
        if large and not self.sends_now and not self.channel.undelivered_bytes():
            self.sent.clear()

    def _replaceable(self, made: m.VersionMade) -> bool:
        return made.kind == "params" and self.id(made) != self.have.id

    def id(self, made: m.VersionMade) -> str:
        """Return an id for the bytes of a version, so that an interrupted transfer continues with the same bytes."""
        return f"{self.source}.{made.kind}{made.omitted}.{made.version.lineage}.{made.version.number}"

    async def pump(self) -> None:
        """Send queued versions, in order, until the channel closes."""
        with contextlib.suppress(WireError, OSError):
            while True:
                await self.wake.wait()
                self.wake.clear()
                while self.queue:
                    self.sent.append(self.queue.popleft())
                    self.sends_now = True
                    await self._send(*self.sent[-1])
                    self.sends_now = False

    async def _send(self, made: m.VersionMade, payload: bytes | StoredVersion | InPieces) -> None:
        began_s = time.monotonic()
        if isinstance(payload, StoredVersion):
            outgoing = OutgoingMessage(f"{self.id(made)}.stored", m.encode(m.VersionInRegion(made, payload)), b"")
        elif isinstance(payload, InPieces):
            outgoing = OutgoingMessage(self.id(made), m.encode(m.VersionInPieces(made, payload.key)), b"")
        else:
            outgoing = OutgoingMessage(self.id(made), m.encode(made), payload)
        for part, piece in outgoing.parts(self.have):
            await self.channel.send_bulk(m.encode(part), piece)
        self.have = PartialMessage()
        self.sends.add(Kind.SEND, began_s, time.monotonic() - began_s, made.version.number)


class Subscribers:
    """All connected learners, by name. `Versions` decides which versions each receives. Owned by the event loop."""

    def __init__(self, versions: Versions, sends: SpanRecorder) -> None:
        self.versions = versions
        self.sends = sends
        self.connected: dict[str, Subscriber] = {}
        self._pumps: dict[str, asyncio.Task[None]] = {}
        self._sent: dict[str, Iterable[Offer]] = {}  # learner -> the last versions sent before its connection broke
        self.left_s: dict[str, float] = {}  # learner that is not connected -> when its connection broke

    def add(self, channel: wire.Channel, message: m.SubscribeVersions, parameter_bytes: int) -> None:
        """Start to send versions to a learner on a new connection, which replaces its former one."""
        name = message.name
        if name in self.connected:
            self.connected[name].channel.abort()
            self.remove(name)
        subscriber = Subscriber(channel, self.versions.incarnation, message.have, self.sends, self._sent.pop(name, ()))
        self.connected[name], subscriber.region, subscriber.frozen = subscriber, message.region, message.frozen
        self.left_s.pop(name, None)
        self._pumps[name] = asyncio.create_task(subscriber.pump())
        missed = self.versions.catch_up(name, message.base, parameter_bytes, message.created)
        begun = subscriber.begun if subscriber.begun is not None and subscriber.begun[0].kind == "params" else None
        if begun is not None and missed and message.base and message.base < begun[0].version < missed[0][0].version:
            missed.insert(0, begun)  # sent first; else a slow connection might never receive a complete version
        for offer in missed or ():
            subscriber.offer(*offer)

    def remove(self, name: str) -> None:
        """Remove a learner whose connection is closed, but remember the versions whose transfer may have to continue."""
        self._sent[name] = self.connected.pop(name).sent
        self.left_s[name] = time.monotonic()
        self._pumps.pop(name).cancel()
        self.versions.waiting.discard(name)

    def closed(self, channel: wire.Channel) -> None:
        """Remove the learner of a closed connection, if there is one."""
        for name in [name for name, subscriber in self.connected.items() if subscriber.channel is channel]:
            self.remove(name)

    def disconnect(self, names: set[str]) -> None:
        """Break the connections of these learners. Each learner reconnects, and repeats its open pushes and uploads."""
        for name in names & self.connected.keys():
            self.connected[name].channel.abort()

    def forget(self, name: str) -> None:
        """Forget a learner that has left: delete the versions that are kept to continue its transfer."""
        self._sent.pop(name, None)
        self.left_s.pop(name, None)

    def start_lineage(self) -> None:
        """Drop all queued versions, because a roll-back has removed them from the run."""
        self._sent.clear()
        for subscriber in self.connected.values():
            subscriber.queue.clear()

    def on_reached(self, learner: str, sites: tuple[str, ...]) -> None:
        if learner in self.connected:
            self.connected[learner].reached = sites

    def tell_sites(self, usable: Callable[[str, str], tuple[Site, ...]], *names: str) -> None:
        """Tell these learners, or all, which regional synchronizers they may use; see `Regions.usable`."""
        for name in names or self.connected:
            subscriber = self.connected[name]
            sites = usable(name, subscriber.region)
            subscriber.reached = tuple(x for x in subscriber.reached if any(site.name == x for site in sites))
            if subscriber.region:
                with contextlib.suppress(WireError):
                    subscriber.channel.send(m.encode(m.RegionSites(sites)))

    def offer(
        self, made: m.VersionMade, payload: bytes | InPieces, parameter_bytes: int,
        stored: Mapping[str, StoredVersion] = MappingProxyType({}),
    ) -> None:  # fmt: skip
        """Send a new version to every learner that does not wait for a state file. `stored`: see VersionInRegion."""
        for name, subscriber in self.connected.items():
            if self.versions.receives(name, made, subscriber.queued_bytes, parameter_bytes):
                subscriber.offer(made, stored.get(name, payload))
            else:
                subscriber.queue.clear()

    async def send_state(
        self, dump: Callable[[bool], Awaitable[bytes | InPieces]], parameter_bytes: int, frozen: str = ""
    ) -> None:
        """Send the newest version as a state file to the learners that wait for it.

        If a learner's initial model already equals this version, the learner gets only a header that says so.
        `dump`: returns the file's bytes, with or without the frozen parameters. `frozen`: the digest of these.
        """
        made = self.versions.whole_state()
        if made is None:
            return
        for name in filter(self.versions.has_created, self._waiting()):
            self.connected[name].offer(msgspec.structs.replace(made, kind="same"), b"")
            self.versions.waiting.discard(name)
        for omitted in (frozen, "") if frozen else ("",):
            if self._waiting(omitted):
                self._offer_state(msgspec.structs.replace(made, omitted=omitted), await dump(not omitted), parameter_bytes)

    def _offer_state(self, made: m.VersionMade, payload: bytes | InPieces, parameter_bytes: int) -> None:
        for name in self._waiting(made.omitted):
            subscriber, since = self.connected[name], None
            begun = subscriber.begun
            if begun is not None and begun[0].kind == "state" and begun[0].version.lineage == made.version.lineage:
                since = self.versions.since(begun[0].version, parameter_bytes)
            # if the transfer of an older state file was interrupted, finish it, and then send the versions after it
            for offer in ((made, payload),) if begun is None or since is None else (begun, *since):
                subscriber.offer(*offer)
            self.versions.waiting.discard(name)

    def _waiting(self, frozen: str = "") -> list[str]:
        """Return the connected learners that wait for a state file. `frozen`: only those that have sent this digest."""
        return sorted(x for x in self.versions.waiting & self.connected.keys() if frozen in ("", self.connected[x].frozen))

    def close(self) -> None:
        for pump in self._pumps.values():
            pump.cancel()
