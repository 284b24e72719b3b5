"""The coordinator process of a pool. It receives messages, lets the code in pool/core decide, and carries out the decisions.

All messages that arrive in one turn of the event loop are handled as one batch, with one commit to the journal.
A commit to a database takes longer. The messages that arrive meanwhile are the next batch.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Literal

from msgspec.structs import replace

from plesio.clock import Clock, ContinuedClock
from plesio.errors import WireError
from plesio.journal.driver import CoreDriver, run_inline, run_until
from plesio.journal.journal import Compaction, Journal
from plesio.journal.lease import Candidate
from plesio.journal.urls import store_of
from plesio.pool import protocol as m
from plesio.pool.address import Programs
from plesio.pool.core import coordinator as core
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.clients import TOKENS_PER_S
from plesio.pool.core.state import POOL, DurablePool
from plesio.pool.core.transaction import Policies, PoolState
from plesio.pool.host_warnings import HostWarnings
from plesio.pool.outbox import Outbox
from plesio.pool.queries import answer
from plesio.pool.segments import Segments, shares_in
from plesio.pool.standby import STANDBYS_S, id_of_journal, record_token
from plesio.pool.transfers.service import SegmentService
from plesio.pool.transfers.stored import StoredShares
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.addresses import stop_listening
from plesio.wire.tls import Tls

COMPACTION = Compaction(history=3)  # keeps old facts for `plesio log` until 3 more snapshots are written
SWEEP_S = 60.0  # seconds between two searches for segments that nothing needs
BATCH_BYTES = 16 << 20  # while the database is busy, a new batch begins after messages of this size
IDLE_S = 1.0  # an embedded pool ends this long after its last client has disconnected
NO_LISTS = (
    "this pool has no database, so any other address in the client's list is another pool; start this host with "
    "--store or PLESIO_STORE in an empty folder, or give the client only this address"
)


class PoolCoordinator:
    """The coordinator of a pool. It owns the pool's state and journal, and the channels of clients, nodes and slots.

    `embedded`: whether the coordinator ends by itself after its last client has disconnected.
    """

    def __init__(
        self,
        folder: Path,
        token: str,
        clock: Clock,
        tls: Tls | None,
        sync: Literal["normal", "full"],
        embedded: bool,
        policies: Policies | None = None,
    ) -> None:
        self.token = token
        self.tls = tls
        self.sync = sync
        self.embedded = embedded
        self.clock = ContinuedClock(clock)
        self.state = PoolState(policies=policies)
        self.journal = Journal(store_of(folder, sync), POOL, COMPACTION)
        self.driver: CoreDriver[DurablePool, s.Stimulus, f.AnyFact, e.Effect]
        self.driver = CoreDriver(core.handle, core.wake_s, self.state, self.journal, self.clock.now_s)
        self.peers: dict[str, dict[str, wire.Channel]] = {role: {} for role in m.LIMITS}  # by role, then by name
        self.identities: dict[wire.Channel, tuple[str, str]] = {}  # (name, incarnation) of each channel's peer
        self.shared = self.journal.store.shared  # whether the journal is in a database
        self.journal_id = ""  # only a journal in a database has one
        self.stored = StoredShares(shares_in(folder), self.journal) if self.shared else None
        self.segments = Segments(self.stored or shares_in(folder))
        self.programs = Programs(folder if embedded else None)  # channels of the clients that are not tasks of this pool
        self.transfers = SegmentService(self.segments.shares, sync == "full")
        self.inbox: list[s.Stimulus] = []
        self.questions: list[tuple[wire.Channel, m.Query]] = []
        self.released: list[str] = []  # names from ReleaseSegments
        self.received_bytes: dict[str, int] = {}  # at the last tick, by session of a client with a lease
        # The next five are for a journal in a database.
        self.earlier: deque[tuple[list[s.Stimulus], wire.Channel]] = deque()  # see `_end_batch`
        self.muted: set[wire.Channel] = set()  # new channels; they must not get what the core decided for older ones
        self.inbox_bytes = 0
        self.must_tick = False
        self.listed = False  # whether a client was refused with NO_LISTS
        self.host_warnings = HostWarnings()
        self.arrived = asyncio.Event()
        self.outbox = Outbox(self._on_too_large)
        self.failure: Exception | None = None
        self.stopping = asyncio.Event()
        self.say: Callable[[str], None] = lambda text: None  # prints a message for the user

    async def run(
        self, listener: socket.socket, local: socket.socket | None = None, candidate: Candidate | None = None
    ) -> None:
        """Become the leader, then serve peers until `stopping` is set. `local`: the pool's Unix socket.

        Raises Fenced when a standby has taken over.
        """
        try:
            await run_until(self.stopping, self._open(listener, candidate))
            await run_until(self.stopping, self._recover(), self.journal.keep_lease())
            if self.stopping.is_set():
                return
            server = await serving.serve(
                listener, token=self.token, on_channel=self._on_channel, on_message=self._on_message,
                on_close=self._on_close, on_refused=self._on_refused, tls=self.tls, epoch=self.journal.epoch,
                no_lists="" if self.shared else NO_LISTS, journal_id=self.journal_id,
            )  # fmt: skip
            if local is not None:
                await server.listen_also(local)
            loops = [self._consume(), self.stored.delete_dropped(), self.journal.keep_lease()] if self.stored else []
            loops += [self._count_standbys()] if self.shared else []
            try:
                await run_until(self.stopping, self._tick(), self._sweep(), *loops)
            finally:
                await server.close()
        finally:
            await self.journal.close()
        if self.failure is not None:
            raise self.failure
        self.segments.sweep()

    async def _open(self, listener: socket.socket, candidate: Candidate | None) -> None:
        gc.set_threshold(50_000, 20, 100)
        if self.shared:
            stop_listening(listener)
        else:
            gc.disable()  # loading creates up to millions of records and no garbage, so collections would only take time
        await self.driver.open(time.time(), candidate, history=False)
        gc.freeze()
        gc.enable()

    async def _recover(self) -> None:
        if self.stopping.is_set():
            return
        if self.stored is not None:
            await record_token(self.journal, self.token)
            self.journal_id = await id_of_journal(self.journal)
            await self.stored.recover()
        # All hosts share the database's clock. With its own clock, a standby could start delayed tasks days early.
        date_s = await self.journal.store.now_s() if self.shared else 0.0
        self.clock.continue_from(max(self.state.durable.latest_s, date_s))
        core.recover(self.state, self.clock.now_s())
        self.segments.recover(self.state.durable)
        # An empty journal is no backup. An embedded pool starts anew with each program, and keeps the short names.
        skips_tasks = self.state.durable.facts > 0 and not self.embedded
        numbers = s.StartNumbers(secrets.randbits(62) + 1, date_s or time.time(), skips_tasks)
        if (ahead_s := self.state.durable.locks.token / TOKENS_PER_S - numbers.date_s) > 0:
            self.say(
                f"warning: the pool's lock tokens are {ahead_s:.0f} s ahead of the clock, so a clock is or was wrong. "
                "If the pool was or will be restored from a backup, the tokens since that backup can repeat"
            )
        await self._handle([s.TakeLead(self.journal.epoch), numbers])

    async def _count_standbys(self) -> None:
        while True:
            self.state.volatile.standbys = len(await self.journal.store.standbys())
            await asyncio.sleep(STANDBYS_S)

    async def _sweep(self) -> None:
        while True:
            # Sleep first, so that after a restart peers have time to repeat their messages.
            await asyncio.sleep(SWEEP_S)
            if self.failure is None:
                self.segments.sweep()

    async def _tick(self) -> None:
        last_client_s = self.clock.now_s()
        while True:
            await asyncio.sleep(self.driver.pause_s())
            if self.driver.tick_due():
                self._renew_for_senders()
                if self.shared:
                    self.must_tick = True
                    self.arrived.set()
                else:
                    self._receive(s.Tick())
            now_s = self.clock.now_s()
            if self.programs:
                last_client_s = now_s
            elif self.embedded and now_s - last_client_s > IDLE_S:
                self.stopping.set()

    def _renew_for_senders(self) -> None:
        """Renew the leases of clients whose bytes keep arriving. Their own renewals may wait behind a long message."""
        sessions = (self.state.durable.sessions.get(client, "") for client in self.state.volatile.lease_ends_s)
        channels, before = self.peers["client"], self.received_bytes
        self.received_bytes = {session: channels[session].bytes_received for session in sessions if session in channels}
        for session, size_bytes in self.received_bytes.items():
            if size_bytes > before.get(session, size_bytes):
                self._receive(s.RenewLeases(session))

    def _receive(self, stimulus: s.Stimulus) -> None:
        """Put a stimulus into the inbox. Used for stimuli that no peer sends, such as a tick or the end of a connection."""
        if not self.inbox:
            asyncio.get_running_loop().call_soon(self._handle_inbox)
        self.inbox.append(stimulus)

    def _handle_inbox(self) -> None:
        """Handle all messages that have arrived. After an error the process ends: its state may differ from the journal."""
        if self.shared:
            self.arrived.set()
        elif self.failure is None:
            try:
                run_inline(self._handle_next())
            except Exception as error:  # asyncio would only log the error and go on
                self.failure = error
                self.stopping.set()

    async def _consume(self) -> None:
        while await self.arrived.wait():
            await self.driver.confirm_lead()
            if self.earlier:
                batch, channel = self.earlier.popleft()
                await self._handle(batch)
                self.muted.discard(channel)
                continue
            self.arrived.clear()
            if self.must_tick:  # the Tick comes last, so that the core first sees all heartbeats that have arrived
                self.must_tick = False
                self.inbox.append(s.Tick())
            await self._handle_next()

    def _end_batch(self, channel: wire.Channel) -> None:
        """Queue the inbox as a finished batch, and empty it. If `channel` is muted, it is unmuted after that batch."""
        self.earlier.append((self.inbox, channel))
        self.inbox, self.inbox_bytes = [], 0

    async def _handle_next(self) -> None:
        batch, questions, released = self.inbox, self.questions, self.released
        self.inbox, self.questions, self.released, self.inbox_bytes = [], [], [], 0
        if batch:
            await self._handle(batch)
        if released:
            self.segments.release(released)
        for channel, question in questions:  # after the commit, so that answers show only durable facts
            programs = self.programs.count_for(channel, (question.what, question.argument) == ("stranded", m.LEAVING))
            self.outbox.put(channel, answer(self.state, question, self.embedded, self.shared, programs))
        self.outbox.send()

    async def _handle(self, batch: Sequence[s.Stimulus]) -> None:
        if self.sync == "full" and not self.shared:
            self.segments.sync(batch)
        facts, effects = await self.driver.handle(batch, time.time())
        self.segments.update(self.state.durable, batch, facts, effects)
        for warning in (*self.host_warnings.take(self.state.volatile), *self.host_warnings.of_stuck_slots(self.state)):
            self.say(f"warning: {warning}")
        for effect in effects:
            self._carry_out(effect)
        self.outbox.send()
        if facts:
            with self.driver.waiting():
                await self.journal.compact(self.state.durable)

    def _carry_out(self, effect: e.Effect) -> None:
        if isinstance(effect, e.TO_CLIENT):
            channel = self.peers["client"].get(effect.session)
        elif isinstance(effect, (e.RunTasks, e.Revoke, e.Disconnect)):
            channel = self.peers["slot"].get(effect.slot)
        else:
            assert isinstance(effect, e.StopTask)
            channel = self.peers["node"].get(effect.node)
        if channel is None or channel in self.muted:
            return
        if isinstance(effect, e.CONFIRMATIONS):
            effect = replace(effect, facts=self.state.durable.facts)
        elif isinstance(effect, e.RunTasks) and (terms := self.state.durable.terms):
            effect = replace(effect, seen=(terms[-1][0], self.state.durable.facts))
        if isinstance(effect, e.Disconnect):
            channel.abort()
        elif isinstance(effect, e.AcceptTasks) and not effect.soon:
            self.outbox.put_delayed(channel, effect)
        else:
            self.outbox.put(channel, effect)

    def _on_too_large(self, channel: wire.Channel, message: Any, problem: str) -> Any:
        """Refuse the task or query whose message the peer would not accept. Return the message to send instead."""
        if isinstance(message, m.QueryReply):
            return m.QueryReply(message.number, b"", f"the answer has {problem}; ask for less")
        if not isinstance(message, e.RunTasks) or channel not in self.identities:
            raise WireError(f"a message has {problem}")
        reason = (
            f"the small results that the task needs have {problem}; combine them in several steps, as `reduce` does"
        )
        for batch in message.batches:
            for id in batch.ids:
                self._receive(s.Failed(*self.identities[channel], id, failures.UNSENDABLE, reason, batch.attempt))
        return e.RunTasks(message.slot, ())

    def _on_channel(self, channel: wire.Channel) -> None:
        if channel.role not in m.LIMITS:
            raise WireError(
                f"unexpected role {channel.role!r} on a pool's port; learners connect to the port of their run"
            )
        if channel.kind == "bulk" and channel.role != "node":
            self.transfers.accept(channel)
            return
        if channel.kind != "control":
            raise WireError(f"a pool accepts no connection of kind {channel.kind!r} from a {channel.role}")
        channel.accept_frames(m.LIMITS[channel.role])
        channel.after_read = self._handle_inbox

    def _on_message(self, channel: wire.Channel, body: bytes, payload: memoryview | None) -> None:
        if channel.kind == "bulk":
            self.transfers.on_message(channel, body, payload)
            return
        try:
            message = m.decode("to", body)
            m.check_role(channel.role, message)
            if isinstance(message, (s.ClientUp, s.NodeUp, s.SlotUp)):
                self._identify(channel, message)
            else:
                self._check_identity(channel, message)
        except WireError as error:
            self._on_refused(f"{channel.role} {channel.peer}", str(error))
            channel.abort()
            return
        if isinstance(message, m.Query):
            self.questions.append((channel, message))
        elif isinstance(message, m.ReleaseSegments):
            self.released += message.names
        else:
            if self.shared and self.inbox_bytes > BATCH_BYTES:
                self._end_batch(channel)
            self.inbox.append(message)
            self.inbox_bytes += len(body)

    def _identify(self, channel: wire.Channel, message: s.ClientUp | s.NodeUp | s.SlotUp) -> None:
        """Record which peer uses the channel, according to `message`. Close an older channel of the same peer."""
        if isinstance(message, s.ClientUp):
            identity = (message.session, "")
            if not message.in_task:
                self.programs.add(channel)
        else:
            identity = (message.node if isinstance(message, s.NodeUp) else message.slot, message.incarnation)
        if self.identities.setdefault(channel, identity) != identity:
            raise WireError(
                f"this connection belongs to {channel.role} {self.identities[channel][0]!r}; open a new one"
            )
        peers = self.peers[channel.role]
        old = peers.get(identity[0])
        peers[identity[0]] = channel
        if self.shared and old is not channel:
            self.muted.add(channel)
            self._end_batch(channel)
        if old is not None and old is not channel:
            if channel.role == "node" and self.identities.get(old, identity) != identity:
                with contextlib.suppress(WireError):  # the former process has probably died
                    old.send(m.encode(m.NameTaken(channel.peer)))
            old.abort()

    def _check_identity(self, channel: wire.Channel, message: Any) -> None:
        if channel not in self.identities:
            raise WireError(f"a {channel.role} must identify itself in its first message")
        own = self.identities[channel][0]
        name = getattr(message, "session" if channel.role == "client" else "slot", own)
        if channel.role != "node" and name != own:
            raise WireError(f"{channel.role} {own!r} sent a message in the name of {name!r}")

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        self.programs.discard(channel)
        self.transfers.on_close(channel)
        name, incarnation = self.identities.pop(channel, ("", ""))
        if self.peers.get(channel.role, {}).get(name) is not channel:
            return
        del self.peers[channel.role][name]
        if self.stopping.is_set():  # the peer may be healthy, and go on with its tasks under the next coordinator
            return
        if channel.role == "slot":
            self._receive(s.SlotLost(name, incarnation))
        else:
            self._receive(s.ClientLost(name) if channel.role == "client" else s.NodeLost(name))

    def _on_refused(self, peer: str, reason: str) -> None:
        if reason == NO_LISTS and not self.listed:
            self.listed = True
            self.say(f"warning: a client on {peer} was refused: {reason}")
        elif peer == serving.NEW_PEERS:
            self.say(f"warning: the coordinator's {reason}")
        self._receive(s.refused(str(peer), reason))
