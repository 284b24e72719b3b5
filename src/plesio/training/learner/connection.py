"""A learner's connections to the coordinator (control) and to the synchronizer (bulk), on a thread that runs no torch.

Both reconnect by themselves. Then they repeat each unacknowledged push or upload, and each request that still needs an
answer. Other control messages, such as metrics, are lost while there is no connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec

from plesio.errors import PlesioError, WireError
from plesio.processes import logs
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import hangs
from plesio.training.core import stimuli as s
from plesio.training.failover.coordinators import CoordinatorList
from plesio.training.learner.background import EventLoopThread
from plesio.training.learner.bulk import BulkTransfer
from plesio.training.learner.heartbeat import HeartbeatThread
from plesio.training.learner.meter import Meter
from plesio.training.learner.sharing import SharedClient
from plesio.training.regions.client import RegionClient
from plesio.training.regions.messages import ShareWork
from plesio.training.tracing import SpanRecorder
from plesio.wire import channel as wire
from plesio.wire.handshake import Ticket
from plesio.wire.reconnect import keep_connected
from plesio.wire.resumable import PartialMessage
from plesio.wire.tls import Tls

METRICS_S = 1.0  # seconds between two Metrics messages
# Without its link to the synchronizer, a learner can deliver nothing. So this share of such a time counts as a pause of its
# script, and the run goes on without it; see core/hangs.py.
CUT_SHARE = 0.5
CUT = "link to the run's synchronizer is broken; check it with `plesio doctor` on the learner's machine"


class Settings(msgspec.Struct, frozen=True):
    """The run's address, and the identity of this learner."""

    coordinator: tuple[str, int]
    token: str
    name: str
    incarnation: str
    slowdown: float = 1.0  # how many times longer each step takes, for experiments
    tls: Tls | None = None
    region: str = ""
    proof: str = ""  # see core/names.py
    ticket: str = ""  # see TICKET_VARIABLE in core/names.py


class LearnerIdentity(msgspec.Struct):
    """What a learner tells about itself when it connects. The main thread changes it, other threads read it."""

    name: str
    incarnation: str  # the random id of this process; it proves that a message comes from this learner
    signature: str  # a digest of the names, shapes and dtypes of the model's tensors
    parameters: int  # how many numbers the model's parameters have
    generation: int = 0  # 0: the coordinator has not admitted the learner yet
    base: Version | None = None  # the newest version that the learner has
    created: str = ""  # before the first version: the digest of the state that the script has created
    region: str = ""
    proof: str = ""  # proves that the name is this learner's own
    ticket: str = ""  # see Settings
    leased: int = 0  # this field and the next: see ReportBase
    merged: int = 0
    optimizers: str = ""  # see Join
    frozen: str = ""  # see SubscribeVersions


class LearnerConnection:
    """The control and bulk connections, and their thread. Any thread may call the public methods.

    `on_event`: called on the thread with each message and its payload, or with an error and None.
    `metrics`: returns the metrics to report now.
    """

    def __init__(
        self,
        coordinator: tuple[str, int],
        token: str,
        identity: LearnerIdentity,
        on_event: Callable[[Any, memoryview | None], None],
        metrics: Callable[[], m.Metrics],
        tls: Tls | None,
        meter: Meter,
    ) -> None:
        self.meter = meter
        ticket = Ticket(*identity.ticket.split()) if identity.ticket else None
        self.coordinators = CoordinatorList(coordinator, token, tls, ticket)
        self.token = token
        self.tls = tls
        self.identity = identity
        self.on_event = on_event
        self.metrics = metrics
        self.open_request: s.AskUnits | None = None  # repeated after each reconnection until it is None
        self.spans = SpanRecorder()  # timed spans of sending bulk messages
        self.shared = SharedClient(self.send, lambda: (self.identity.name, self.identity.generation))
        self._heartbeats = HeartbeatThread(coordinator, token, self._heartbeat, tls, ticket)
        self._bulk = BulkTransfer(lambda *message: self.region.on_message(*message), self._subscription, self.spans)
        self.region: RegionClient = RegionClient(token, tls, self._on_version, self._bulk.tell, self._bulk.reconnect)
        self._thread = EventLoopThread(
            "plesio-connection", self._on_error, self._connect_control, self._report_metrics, self._bulk.send_queued
        )
        self._control: wire.Channel | None = None
        self._bulk_task: asyncio.Task[None] | None = None
        self.listens_everywhere = False  # whether the run listens on all addresses of its machine
        self._synchronizer: tuple[str, int] | None = None
        self._bulk_ticket: Ticket | None = None
        self._leave: s.Leave | None = None
        self._hung = False  # whether the bulk connection is closed until the script continues

    def start(self) -> None:
        """Connect in the background."""
        self._thread.start()
        self._heartbeats.start()

    def stop(self) -> None:
        """Report the metrics once more, and end the connections' thread and the heartbeat thread."""
        self._thread.call(self._send_metrics)
        self._thread.stop()
        self._heartbeats.stop()

    def send(self, message: msgspec.Struct) -> None:
        """Send a control message. It is lost if there is no connection."""
        self._thread.call(self._send, message)

    def request_units(self, request: s.AskUnits) -> None:
        """Ask the coordinator for units. The request stays in `open_request`, and is sent again after a reconnection."""
        self.open_request = request
        self.send(request)

    def cap_request(self) -> None:
        """If a request for units is open, send it again with `capped` set."""
        if self.open_request is not None:
            self.request_units(msgspec.structs.replace(self.open_request, capped=True))

    def leave(self, message: s.Leave) -> None:
        """Tell the coordinator that this learner wants to leave. Repeat this after each reconnection."""

        def leave() -> None:
            self._leave = message
            self._send(message)

        self._thread.call(leave)

    def rejoin(self, identity: LearnerIdentity) -> None:
        """Join the run again under a new identity, and drop all messages that are not acknowledged."""

        def rejoin() -> None:
            self.identity = identity
            self._bulk.reset()
            self._introduce()

        self.open_request = None
        self._thread.call(rejoin)

    def connect_bulk(self) -> None:
        """Connect to the synchronizer. The learner calls this when the coordinator has let it join the run."""
        self._thread.call(self._connect_bulk)

    def push(self, push: m.Push, data: bytes, fragment: int | None = None) -> None:
        """Send a push. Send it again on every new bulk connection until it is acknowledged.

        `fragment`: the push may go to the regional synchronizer that owns this fragment; None: it may not.
        """
        id = m.push_id(push.contribution.generation, push.contribution.seq)
        detour = None if fragment is None else functools.partial(self.region.store, push, data, fragment)
        self._thread.call(self._bulk.send, id, push, data, detour)

    def share(self, request: ShareWork, data: bytes) -> None:
        """Send work to the regional synchronizer. Its answer, if there is one, becomes the event RegionalShift."""
        self._thread.call(self.region.share, request, data)

    def acknowledge(self, seqs: list[int]) -> None:
        """Do not send these pushes again: they were merged, refused or rolled back."""
        generation = self.identity.generation
        self._thread.call(self._bulk.acknowledge, [m.push_id(generation, seq) for seq in seqs])

    def upload(self, version: Version, data: bytes) -> None:
        """Send this learner's state file; see `BulkTransfer.upload`."""
        self._thread.call(
            lambda: self._bulk.upload(m.StateUpload(self.identity.name, self.identity.generation, version), data)
        )

    def is_uploading(self) -> bool:
        """Return whether a state file is on its way to the synchronizer. Any thread may call this."""
        return self._bulk.is_uploading()

    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes (sent, received) on the present connections to synchronizers."""
        channels = list(filter(None, [self._bulk.channel, *(link.channel for link in list(self.region.links.values()))]))
        return sum(x.bytes_moved()[0] for x in channels), sum(x.bytes_received for x in channels)

    def standstill(self) -> tuple[float, str]:
        """Return for how long the learner has made no progress. If that is too long, also return the end of a message."""
        pauses, cut_s = self.meter.pauses, self._bulk.cut_s()
        return (cut_s, CUT) if CUT_SHARE * cut_s >= hangs.SHORTEST_S else (pauses.current_s(), pauses.stack())

    def bytes_per_s(self) -> float:
        """Return the measured speed of the link to the synchronizer; 0 if it is unknown."""
        return self._bulk.bytes_per_s

    def _on_error(self, error: PlesioError) -> None:
        self.on_event(error, None)

    def _heartbeat(self) -> s.Beat | None:
        me = self.identity  # read once, because the main thread can replace it at any time
        pause_s, longest_s = self.meter.pause()
        cut_s = CUT_SHARE * self._bulk.cut_s()
        pause_s, is_cut = max(pause_s, cut_s), cut_s >= hangs.SHORTEST_S
        beat = s.Beat(me.name, me.generation, me.incarnation, pause_s, longest_s, me.proof, is_cut)
        return beat if me.generation else None

    def _connect_control(self) -> Coroutine[Any, Any, None]:
        return keep_connected(
            *self.coordinators.address(), self.token, "learner", self._on_connected, self._on_control,
            on_lost=self._on_lost, tls=self.tls, address=self.coordinators.address, ticket=self.coordinators.ticket,
            say=logs.warn,
        )  # fmt: skip

    def _on_connected(self, channel: wire.Channel) -> None:
        self._control = channel
        self._introduce()

    def _on_lost(self) -> None:
        self._control = None

    def _introduce(self) -> None:
        """Send Join, or ReportBase if the learner already has a version. Then repeat all unanswered requests."""
        me = self.identity
        if me.base is None:
            self._send(s.Join(me.name, me.incarnation, me.signature, me.parameters, me.proof, me.optimizers))
        else:
            self._send(s.ReportBase(me.name, me.generation, me.base, me.incarnation, me.proof, me.leased, me.merged))
        if self.open_request is not None and self.open_request.generation == me.generation:
            self._send(self.open_request)
        if self._leave is not None:
            self._send(self._leave)

    def _send(self, message: msgspec.Struct) -> None:
        if self._control is not None:
            with contextlib.suppress(WireError):
                self._control.send(m.encode(message))

    def _on_control(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        message = m.decode("from", body)
        if isinstance(message, m.SynchronizerAt):
            same_host = message.host in ("0.0.0.0", "::")  # noqa: S104  the coordinator's host
            self.listens_everywhere = same_host
            address = (channel.peer if same_host else message.host, message.port)
            if address != self._synchronizer:  # after a take-over, the run has a synchronizer on another machine
                self._close_bulk()
            self._synchronizer, self.region.root_host, self._bulk_ticket = address, address[0], message.ticket
            self._connect_bulk()
        elif isinstance(message, m.Standbys):
            self.coordinators.learn(channel, message)
        elif isinstance(message, e.AnswerShared | e.PassOnShared):
            self.shared.on_answer(message)
        else:
            me = self.identity  # read once, because the main thread can replace it at any time
            if isinstance(message, e.GrantUnits) and message.spans and message.generation == me.generation:
                me.leased = max(me.leased, message.request)
            self.shared.run_over |= isinstance(message, e.EndRun)
            self.on_event(message, None)

    def _connect_bulk(self) -> None:
        if self._synchronizer is None or not self.identity.generation or self._bulk_task is not None or self._hung:
            return
        bulk = self._bulk
        connection = keep_connected(
            *self._synchronizer, self.token, "learner", bulk.on_connected, bulk.on_frame, "bulk", bulk.on_lost, self.tls,
            ticket=lambda: self._bulk_ticket, accepted=not self.identity.ticket, say=logs.warn,
        )  # fmt: skip
        self._bulk_task = asyncio.create_task(connection)
        self._bulk_task.add_done_callback(self._on_bulk_ended)

    def _close_bulk(self) -> None:
        if self._bulk_task is not None:
            self._bulk_task.cancel()
        if self._bulk.channel is not None:
            self._bulk.channel.abort()  # a push may wait for a peer that reads no more
        self._bulk.on_lost()
        self._bulk_task = None

    def _on_version(self, message: Any, payload: memoryview | None) -> None:
        """Pass a version on. If the script hangs, receive no further ones, because they would fill the memory."""
        self.on_event(message, payload)
        if self._bulk_task is not None and self.meter.pauses.is_overdue():
            self._close_bulk()
            self._hung = True

    def _on_bulk_ended(self, task: asyncio.Task[None]) -> None:
        """Tell the main thread if an error ended the bulk connection, e.g. because its messages cannot be read."""
        if not task.cancelled() and isinstance(error := task.exception(), PlesioError):
            self._on_error(error)

    def _subscription(self, have: PartialMessage) -> m.SubscribeVersions:
        me = self.identity
        created = me.created if me.base is None else ""
        return m.SubscribeVersions(me.name, me.generation, me.base, me.incarnation, have, created, me.region, me.frozen)

    async def _report_metrics(self) -> None:
        while True:
            await asyncio.sleep(METRICS_S)
            self._send_metrics()
            self.shared.gossip()
            if self._hung and not self.meter.pauses.is_overdue():
                self._hung = False
                self._connect_bulk()

    def _send_metrics(self) -> None:
        if self.identity.generation and self._control is not None:  # otherwise, `metrics` would delete unsent spans
            self._send(self.metrics())
