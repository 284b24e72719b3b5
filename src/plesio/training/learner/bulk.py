"""The learner's connection to the synchronizer for bulk data: it sends pushes and state files, and receives versions.

After a reconnection, a broken transfer continues where it stopped. Used on the connection's event loop only.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from plesio.errors import WireError
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.tracing import Kind, SpanRecorder
from plesio.wire import channel as wire
from plesio.wire.resumable import Assembler, MessagePart, OutgoingMessage, PartialMessage

POLL_S = 0.005  # seconds between two checks whether the synchronizer's machine has received a message
STABLE_S = 45.0  # a connection counts as working when it has delivered a payload, or has lasted this long
STORING_S = 10.0  # before a learner repeats an upload, it waits as long as the upload took, but at most this long
STATE_BYTES = 64 << 30  # the largest state file that a learner accepts
# Tries to deliver a payload in another way. Returns the message to send instead, without a payload; None if it has failed.
Detour = Callable[[], Awaitable[msgspec.Struct | None]]


class BulkTransfer:
    """Sends each message until it is acknowledged, and assembles incoming messages from their parts.

    `subscribe`: returns the first message for a new connection. It gets the received part of an unfinished version.
    """

    def __init__(
        self,
        on_message: Callable[[Any, memoryview | None], None],
        subscribe: Callable[[PartialMessage], m.SubscribeVersions],
        spans: SpanRecorder,
    ) -> None:
        self.on_message = on_message
        self.spans = spans
        self.subscribe = subscribe
        self.channel: wire.Channel | None = None
        self._lost_s = math.inf  # when the connection broke; inf: it works, or it was never made
        self._connected_s = -math.inf
        self._losses = 0, 0.0  # how many connections have broken since one has worked, and when the first of them did
        self.unacknowledged: dict[str, OutgoingMessage] = {}  # key: the message's id; in the order of sending
        self.queue: list[str] = []  # ids of the messages that were not sent on this connection yet
        self._sending = ""  # the id of the message that is being sent now
        self._upload = "", Version(0, 0)  # the id and the version of the newest state file
        self._stored_s = 0.0  # when the synchronizer will probably have stored the state file that was sent last
        self._upload_end = 0  # the channel's `bytes_sent` after that file
        self.have: PartialMessage | None = None  # how much of an unfinished message the synchronizer has; None: unknown
        self.incoming = Assembler(STATE_BYTES)
        self.wake = asyncio.Event()
        self._detours: dict[str, Detour] = {}
        self.bytes_per_s = 0.0  # smoothed speed of the link; 0: not measured yet
        self._measuring: asyncio.Task[None] | None = None

    def on_connected(self, channel: wire.Channel) -> None:
        """Subscribe to versions. Send nothing else until the synchronizer has answered which messages it already has."""
        self.channel, self.have, self._lost_s = channel, None, math.inf
        self._connected_s, self._upload_end = time.monotonic(), 0
        channel.receive_into(self.incoming.buffer_for)
        channel.send(m.encode(self.subscribe(self.incoming.arrived)))

    def on_lost(self) -> None:
        if self.channel is not None:
            self.channel, self._lost_s = None, time.monotonic()
            count, first_s = self._losses
            self._losses = (count + 1, first_s) if count and self._is_new() else (1, self._lost_s)

    def _is_new(self) -> bool:
        return time.monotonic() - self._connected_s < STABLE_S

    def cut_s(self) -> float:
        """Return for how long the connection has been broken. Any thread may call this.

        A link that drops all large packets breaks each new connection. From the third loss on, that counts as one cut.
        """
        count, first_s = self._losses
        return max(0.0, time.monotonic() - (first_s if count >= 3 and self._is_new() else self._lost_s))

    def send(self, id: str, message: msgspec.Struct, payload: bytes, detour: Detour | None = None) -> None:
        """Send a message, and resend it on each new connection until it is acknowledged. id: different for each message.

        `detour`: is used for the first attempt only, unless there is no payload.
        """
        self._detours |= {} if detour is None else {id: detour}
        self.unacknowledged[id] = OutgoingMessage(id, m.encode(message), payload)
        self.queue.append(id)
        self.wake.set()

    def upload(self, message: m.StateUpload, payload: bytes) -> None:
        """Send a state file, and drop older ones. Ignore a repeated request while the same file is being sent."""
        id = m.upload_id(message.generation, message.version)
        if not (id in self.unacknowledged and (id in self.queue or self.is_uploading())):
            self.acknowledge(list(filter(m.is_upload, self.unacknowledged)))
            self.send(id, message, payload)
            self._upload = id, message.version

    def is_uploading(self) -> bool:
        """Return whether a state file is being sent, or has just been sent."""
        is_buffered = bool(self._upload_end and (channel := self.channel) and channel.bytes_moved()[0] < self._upload_end)
        return m.is_upload(self._sending) or is_buffered or time.monotonic() < self._stored_s

    def acknowledge(self, ids: list[str]) -> None:
        """Do not send these messages again."""
        for id in ids:
            self.unacknowledged.pop(id, None)
            self._detours.pop(id, None)

    def reset(self) -> None:
        """Drop all outgoing messages, and connect again."""
        self.unacknowledged.clear()
        self._detours.clear()
        self.queue.clear()
        self.reconnect()

    def reconnect(self) -> None:
        self._losses = 0, 0.0  # the link is not to blame
        if self.channel is not None:
            self.channel.abort()

    def tell(self, message: msgspec.Struct) -> None:
        """Send a small message. It is lost if there is no connection."""
        if self.channel is not None:
            with contextlib.suppress(WireError):
                self.channel.send(m.encode(message))

    def on_frame(self, channel: wire.Channel, body: bytes, payload: memoryview | None) -> None:
        if channel is not self.channel:
            return
        message = m.decode("bulk", body)
        if payload:
            self._losses = 0, 0.0
        if isinstance(message, MessagePart):
            whole = self.incoming.add(message, payload)
            if whole is not None:
                self._deliver(m.decode("bulk", whole[0]), whole[1])
        elif isinstance(message, m.Subscribed):
            self.have = have = message.have
            missing = [id for id in self.unacknowledged if id not in message.known]
            self.queue = sorted(missing, key=lambda id: id != have.id)  # send the unfinished message first
            self.wake.set()
        else:
            self._deliver(message, payload)

    def _deliver(self, message: Any, payload: memoryview | None) -> None:
        """Pass a message to `on_message`. On `VersionMade`, stop uploading version 0 of that lineage: it delays pushes."""
        id, version = self._upload
        if isinstance(message, m.VersionMade) and version == Version(message.version.lineage, 0):
            self.acknowledge([id])
            self._sending = "" if self._sending == id else self._sending
        self.on_message(message, payload)

    async def send_queued(self) -> None:
        """Send the queued messages in order, whenever there is a connection, until cancelled."""
        while True:
            await self.wake.wait()
            self.wake.clear()
            while self.queue and self.channel is not None and self.have is not None:
                outgoing = self.unacknowledged.get(self.queue.pop(0))
                if outgoing is not None:
                    have, self.have = self.have, PartialMessage()  # only a connection's first message can resume
                    self._sending = outgoing.id
                    with contextlib.suppress(WireError, OSError):
                        await self._send(self.channel, outgoing, have)
                    self._sending = ""

    async def _send(self, channel: wire.Channel, outgoing: OutgoingMessage, have: PartialMessage) -> None:
        began_s, before_bytes = time.monotonic(), channel.bytes_sent
        detour = self._detours.pop(outgoing.id, None) if outgoing.payload else self._detours.get(outgoing.id)
        if detour is not None and (short := await detour()) is not None:
            outgoing = OutgoingMessage(outgoing.id, m.encode(short), b"")
        for part, piece in outgoing.parts(have):
            if self._sending != outgoing.id:
                return
            await channel.send_bulk(m.encode(part), piece)
        if outgoing.payload and (self._measuring is None or self._measuring.done()):
            self._measuring = asyncio.create_task(self._measure(channel, began_s, before_bytes))
        seq = 0 if m.is_upload(outgoing.id) else int(outgoing.id.rpartition(".")[2])
        self.spans.add(Kind.SEND, began_s, took_s := time.monotonic() - began_s, seq)
        if m.is_upload(outgoing.id):
            self._stored_s = began_s + took_s + min(took_s, STORING_S)
            self._upload_end = channel.bytes_sent if channel is self.channel else 0

    async def _measure(self, channel: wire.Channel, began_s: float, before_bytes: int) -> None:
        """Measure the link's speed: a message's bytes, divided by the time until the synchronizer's machine has them.

        The end of `send_bulk` is too early for this: some bytes can still be in this machine's buffers.
        `began_s`, `before_bytes`: the time and the channel's `bytes_sent` when the sending began.
        """
        end_bytes = channel.bytes_sent
        while channel.bytes_sent - channel.undelivered_bytes() < end_bytes:
            await asyncio.sleep(POLL_S)
        found = (end_bytes - before_bytes) / max(time.monotonic() - began_s, 1e-6)
        self.bytes_per_s = (self.bytes_per_s + found) / 2 if self.bytes_per_s else found
