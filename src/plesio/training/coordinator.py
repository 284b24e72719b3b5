"""The coordinator process of a training run: it receives messages, and does what training/core decides.

It does not load torch. If it is killed at any point, a new coordinator process continues the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from plesio.clock import Clock, SystemClock
from plesio.core.shared_facts import Fact
from plesio.errors import PlesioError, WireError
from plesio.journal.driver import CoreDriver, run_until
from plesio.journal.journal import Batch, Compaction, Journal
from plesio.journal.lease import Candidate
from plesio.journal.urls import store_of
from plesio.processes.launcher import STOP_SIGNAL, inherited_socket
from plesio.training import protocol as m
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import RUN, DurableRun
from plesio.training.core.transaction import RunState
from plesio.training.failover.leader import NAME_VARIABLE, ROOM_VARIABLE, RunLeader, obstacle
from plesio.training.followers.access import LOOPBACK
from plesio.training.identities import LearnerNames, NameProofs, answer_to_refused
from plesio.training.probe import noise
from plesio.training.remote import journal_copies
from plesio.training.reports.eventlog import EventLog
from plesio.training.reports.samples import SampleLog
from plesio.training.reports.spans import SpanLog
from plesio.training.reports.status import StatusBoard
from plesio.version import VERSION
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.frames import Limits
from plesio.wire.tls import Tls, from_environment

BATCH = 256  # how many stimuli (messages and timer ticks) the core handles in one commit of the journal
INBOX = 100_000  # how many stimuli can wait for the core
COMPACTION = Compaction(batches=2000)
METRICS_S = 1.0  # seconds between two lines of metrics.jsonl
STATUS_S = 0.5  # seconds between two Status messages to a viewer
JUMP_S = 10.0  # a change of the machine's clock is not journaled if it is smaller than this
THIN_S = 10.0  # the lease is extended by this time before events.jsonl is thinned, which blocks the event loop
LIMITS = {  # role of a peer -> largest body and largest payload of its messages, in bytes
    "learner": Limits(1 << 20, 0),
    "synchronizer": Limits(16 << 20, 0),
    "launcher": Limits(1 << 16, 0),
    "joiner": Limits(1 << 16, 0),
    "standby": Limits(1 << 16, 0),
    "viewer": Limits(4096, m.PROBE_BYTES),
}


class RunCoordinator:
    """Owns the run's state, journal and files. Also owns the connections to all other processes, called peers.

    `gather`: true if the user has just started or resumed the run. Then the next round waits for all learners, but only
    for a limited time. False if this process replaces a coordinator that crashed.
    """

    def __init__(
        self, run_dir: Path, spec: RunSpec, token: str, clock: Clock, tls: Tls | None = None, gather: bool = False
    ) -> None:
        self.run_dir = run_dir
        self.gather = gather
        self.spec = spec
        self.token = token
        self.tls = tls
        self.clock = clock
        self.state = RunState()
        self.journal = Journal(store_of(run_dir), RUN, COMPACTION)
        self.driver: CoreDriver[DurableRun, s.Stimulus, Fact, e.Effect]
        self.driver = CoreDriver(core.handle_all, core.wake_s, self.state, self.journal, clock.now_s)
        self.leader = RunLeader(run_dir, self.journal)
        self.standbys: dict[wire.Channel, m.StandbyListening] = {}
        self.events = EventLog(run_dir)
        self.samples = SampleLog(run_dir)
        self.spans = SpanLog(run_dir)
        self.board = StatusBoard()
        self.bound = LearnerNames()
        self.proofs = NameProofs(token)
        self.channels: set[wire.Channel] = set()
        self.peers: dict[str, wire.Channel] = {}  # key: the learner's name, or 'synchronizer'
        self.viewers: set[wire.Channel] = set()
        self.synchronizer_at: m.SynchronizerAt | None = None
        self.inbox: asyncio.Queue[s.Stimulus] = asyncio.Queue(maxsize=INBOX)
        self.stopping = asyncio.Event()
        self.finished = ""  # why the run has ended; set only when the journal has it, and the peers are told
        self.unix_offset_s: float | None = None  # the date minus the monotonic time; it changes if the clock is set

    async def run(self, listener: socket.socket, secret: str, name: str = "", room_bytes: int = 0) -> None:
        """Recover the run's state from the journal, and serve the peers until `stopping` is set.

        `secret` authenticates `protocol.TRUSTED_ROLES`. With a shared store, first wait for the lease under `name`.
        """
        candidate = Candidate(name, obstacle=lambda: obstacle(self.run_dir, room_bytes, self.tls))
        try:
            batches = await self.driver.open(time.time(), candidate)
            await run_until(asyncio.Event(), self.journal.keep_lease(), self._lead(batches, listener, secret, name))
        finally:
            await self.leader.close()

    async def _lead(self, batches: list[Batch[Fact]], listener: socket.socket, secret: str, name: str) -> None:
        self.leader.own_secret = secret
        jump_s = await self.leader.begin(name, listener, self.token, batches[-1][1] if batches else 0.0)
        self.proofs.secrets, self.proofs.has_standbys = (secret, self.leader.secret), self.journal.store.shared
        self.events.open(batches, self.journal.seq, self.gather)
        for _, unix_s, facts in batches:
            self.board.add_facts(facts, unix_s)
        self.board.begin(await asyncio.to_thread(self.events.history))
        effects = core.recover(self.state, self.clock.now_s())
        commit, ends = journal_copies.pending(self.run_dir, self.state.durable)
        if self.journal.store.shared:
            ends.append(s.AllowStandbys(self.leader.moved))
        if abs(jump_s) > JUMP_S and not self.gather:  # the pause before a resume does not count anyway
            ends.append(s.ClockSet(jump_s))
        await self._handle([*commit, s.TakeLead(self.journal.epoch), s.StartRun(self.spec, self.gather), *ends])
        (self.run_dir / journal_copies.PENDING).unlink(missing_ok=True)
        server = await serving.serve(
            listener, token=self.token, on_channel=self._on_channel, on_message=self._on_message,
            on_close=self._on_close, on_refused=self._on_refused, tls=self.tls, ticket_secret=self.leader.secret,
            role_tokens=dict.fromkeys(m.TRUSTED_ROLES, secret) | {"standby": self.leader.secret}, epoch=self.journal.epoch,
            journal_id=f"run {self.spec.started_unix_s}",
        )  # fmt: skip
        self._carry_out(effects)
        try:
            await run_until(self.stopping, self._consume(), self._tick(), self.leader.keep())
        finally:
            self._write_metrics()
            await server.close()

    async def _consume(self) -> None:
        while True:
            batch = [await self.inbox.get()]
            while len(batch) < BATCH and not self.inbox.empty():
                batch.append(self.inbox.get_nowait())
            await self._handle(batch)

    async def _handle(self, batch: list[s.Stimulus]) -> None:
        await self.leader.check_losses(batch)
        unix_s, now_s = time.time(), time.monotonic()
        jump_s = 0.0 if self.unix_offset_s is None else unix_s - now_s - self.unix_offset_s
        self.unix_offset_s = unix_s - now_s
        if abs(jump_s) > JUMP_S:
            batch = [s.ClockSet(jump_s), *batch]
            await self.leader.note_jump(jump_s)
        facts, effects = await self.driver.handle(batch, unix_s)
        if facts:
            self.events.add(self.journal.seq, unix_s, facts)
            if self.journal.lease is not None and self.events.is_large():
                await self.journal.lease.renew(THIN_S)
            self.events.thin_if_large(self.state.durable)
            if self.events.written == self.journal.seq:  # delete old facts only when events.jsonl has them
                with self.driver.waiting():
                    await self.journal.compact(self.state.durable, self.leader.save)
            self.board.add_facts(facts, unix_s)
        self._carry_out(effects)
        for fact in facts:
            if isinstance(fact, f.VersionCommitted):
                needed = self.state.durable.losses.snapshots
                self._send("synchronizer", m.Committed(fact.snapshot, needed, fact.version, fact.digest))

    def _carry_out(self, effects: list[e.Effect]) -> None:
        self.finished = self.state.durable.finished
        for effect in effects:
            if isinstance(effect, e.EndRun):
                # viewers come last: the command then stops the synchronizer, which must first tell its followers
                for channel in dict.fromkeys([*self.peers.values(), *self.viewers]):
                    self._send_to(channel, effect)
                self._send_status()  # the process may end before the next regular status
            elif isinstance(effect, e.TO_SYNCHRONIZER):
                self._send("synchronizer", effect)
            else:
                to: str = effect.to  # type: ignore[attr-defined]
                if isinstance(effect, (e.AnswerPush, e.DonateState)):
                    self._send("synchronizer", effect)  # first, so that the learner's answer seldom overtakes it
                self._send(to, effect)
                if isinstance(effect, e.WelcomeLearner) and self.synchronizer_at is not None:
                    self._send(to, self.synchronizer_at)

    def _send(self, name: str, message: msgspec.Struct) -> None:
        if (channel := self.peers.get(name)) is not None:
            self._send_to(channel, message)

    def _status(self) -> m.Status:
        status = self.board.status(self.state, self.clock.now_s())
        return msgspec.structs.replace(
            status, ranks=self.spec.ranks, parameters=self.state.durable.parameters, journal_wait_s=self.driver.waited_s(),
            synchronizer=self.board.synchronizer(self.clock.now_s(), connected="synchronizer" in self.peers),
            finished=self.finished, saving=status.saving or status.finished != self.finished,
        )  # fmt: skip

    def _send_to(self, channel: wire.Channel, message: msgspec.Struct) -> None:
        try:
            channel.send(m.encode(self.leader.with_ticket(message, channel, self.token)))
        except WireError:
            channel.abort()

    def _send_status(self) -> None:
        for channel in list(self.viewers):
            self._send_to(channel, self._status())

    def _send_standbys(self, *channels: wire.Channel) -> None:
        for channel in channels:
            self._send_to(channel, m.Standbys.of(self.standbys.values()))

    async def _tick(self) -> None:
        metrics_s = status_s = 0.0
        while True:
            await asyncio.sleep(self.driver.pause_s())
            if self.driver.tick_due():
                await self.inbox.put(s.Tick())
            now_s = self.clock.now_s()
            if now_s - metrics_s >= METRICS_S:
                metrics_s = now_s
                self._write_metrics()
                await self._retry_events()
            if now_s - status_s >= STATUS_S:
                status_s = now_s
                self._send_status()

    async def _retry_events(self) -> None:
        """Write the facts that events.jsonl lacks because its disk was full. Print a message when the file is complete."""
        if not self.events.trouble:
            return
        self.events.catch_up(await self.journal.since(self.events.written))
        if self.board.trouble != self.events.trouble:
            self.board.trouble = self.events.trouble
            with contextlib.suppress(OSError):
                report = self.board.trouble or f"{self.events.path} is complete again"
                print(f"coordinator: {report}", file=sys.stderr, flush=True)

    def _write_metrics(self) -> None:
        control_bytes = self.board.closed_control_bytes + sum(c.bytes_sent + c.bytes_received for c in self.channels)
        line = self.board.metrics_line(self.state, control_bytes)
        if line:
            self.samples.append(line)

    def _on_channel(self, channel: wire.Channel) -> None:
        if channel.role not in LIMITS or channel.kind == "bulk":
            raise WireError(f"unexpected role {channel.role!r} on a {channel.kind!r} connection to the coordinator")
        self.channels.add(channel)
        channel.accept_frames(LIMITS[channel.role])
        if self.journal.store.shared and channel.role == "learner":
            self._send_standbys(channel)

    def _on_message(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        message: Any = None
        try:
            message = m.decode("to", body)
            m.check_role(channel.role, message)
            name = self._name(channel, message)
        except WireError as error:
            self._on_refused(f"{channel.role} {channel.peer}", str(error))
            if channel.role == "learner" and isinstance(message, (s.Join, s.ReportBase)):
                self._send_to(channel, answer_to_refused(message, error, restarted=self.journal.epoch > 1))
                channel.close()
            elif answer := self.bound.last_answer(channel, str(error), self.state.durable.members, self.clock.now_s()):
                self._send_to(channel, answer)
                channel.close()
            else:
                channel.abort()
            return
        if name and channel.kind != "beat":
            self._bind(channel, name)
        if isinstance(message, m.Metrics):
            self.board.add_metrics(message, self.clock.now_s())
            self.spans.append(message.name, message.generation, message.timings)
        elif isinstance(message, m.SynchronizerListening):
            self.synchronizer_at = m.SynchronizerAt(message.host, message.port)
            for peer, other in self.peers.items():
                if other.role == "learner":
                    self._send(peer, self.synchronizer_at)
        elif isinstance(message, m.WatchStatus):
            self.viewers.add(channel)
            if self.journal.store.shared:
                self._send_standbys(channel)
            owners = self.state.durable.owners
            absent = {name: owners[name] for name in message.names if name in owners and not self._is_connected(name)}
            self._send_to(channel, msgspec.structs.replace(self._status(), owners=absent))
        elif isinstance(message, m.StandbyListening):
            host = channel.peer if message.host in LOOPBACK else message.host
            self.standbys[channel] = msgspec.structs.replace(message, host=host)
            self._send_standbys(*self.viewers, *(other for other in self.channels if other.role == "learner"))
        elif isinstance(message, m.Stopping):
            self.board.stopping, self.board.failed = True, message.failed
            self._send_status()
        elif isinstance(message, m.Probe):
            self._answer_probe(channel, message)
        else:
            try:
                self.inbox.put_nowait(message)
            except asyncio.QueueFull:
                raise WireError("the coordinator gets more messages than it can handle; its inbox is full") from None

    def _name(self, channel: wire.Channel, message: Any) -> str:
        """Return the sender's name, or '' for roles without names. Raises WireError if the sender may not use this name."""
        if channel.kind == "beat" and not isinstance(message, s.Beat):
            raise WireError(f"a heartbeat connection only accepts the message Beat, not {type(message).__name__}")
        if channel.role == "synchronizer":
            if getattr(message, "name", channel.role) != channel.role:
                raise WireError(f"the synchronizer sent a message in the name of {message.name!r}")
            return channel.role
        if channel.role != "learner":
            return ""
        name, durable = str(message.name), self.state.durable
        taken = self._is_connected(name) and self.peers[name] is not channel and channel.kind == "control"
        self.bound.admit(channel, message, durable.members.get(name), taken, durable.forgotten_generation)
        self.proofs.check(channel, message, durable.owners)
        return name

    def _is_connected(self, learner: str) -> bool:
        """Return whether a learner has a connection, and its heartbeats are on time."""
        heartbeats = self.state.volatile.heartbeats.get(learner)
        return learner in self.peers and heartbeats is not None and not heartbeats.suspected(self.clock.now_s())

    def _bind(self, channel: wire.Channel, name: str) -> None:
        """Use `channel` for all further messages to the peer called `name`, and close the peer's older channel."""
        old = self.peers.get(name)
        if old is channel:
            return
        self.peers[name] = channel
        if old is not None:
            old.abort()
        if channel.role == "learner" and self.synchronizer_at is not None:
            self._send_to(channel, self.synchronizer_at)

    def _answer_probe(self, channel: wire.Channel, probe: m.Probe) -> None:
        """Answer a Probe, which measures a viewer's link. To save memory, refuse it while the last answer is being sent."""
        sized = 0 <= probe.size_bytes <= m.PROBE_BYTES
        if not sized or channel.unsent_bytes:
            reason = "sent a probe before the last one was answered"
            self._on_refused(
                f"{channel.role} {channel.peer}",
                reason if sized else f"asked for a probe of more than {m.PROBE_BYTES} bytes",
            )
            channel.abort()
            return
        answer = m.Probed(
            probe.number, time.time(), VERSION, self.spec.run, self.synchronizer_at,
            self.state.durable.parameters, self.board.step_s, self.driver.waited_s(),
        )  # fmt: skip
        with contextlib.suppress(WireError):
            channel.send(m.encode(answer), noise()[: probe.size_bytes])

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        self.channels.discard(channel)
        self.viewers.discard(channel)
        if self.standbys.pop(channel, None) is not None:
            self._send_standbys(*self.viewers)
        self.bound.disconnected(channel)
        self.proofs.disconnected(channel)
        self.board.closed_control_bytes += channel.bytes_sent + channel.bytes_received
        for name, other in list(self.peers.items()):
            if other is channel:
                del self.peers[name]
                member = self.state.durable.members.get(name)
                if member is not None:
                    with contextlib.suppress(asyncio.QueueFull):
                        self.inbox.put_nowait(s.ConnectionClosed(name, member.generation))

    def _on_refused(self, peer: str, reason: str) -> None:
        with contextlib.suppress(asyncio.QueueFull):
            self.inbox.put_nowait(s.refused(str(peer), reason))


def main() -> None:
    """Run the coordinator's process. Its settings are in PLESIO_* variables, and it inherits its listening socket."""
    run_dir = Path(os.environ["PLESIO_RUN_DIR"])
    spec = msgspec.json.decode(os.environ["PLESIO_SPEC"], type=RunSpec)
    listener = inherited_socket("listener")

    async def serve() -> None:
        token, tls = os.environ.pop("PLESIO_TOKEN"), from_environment(serves=True)
        coordinator = RunCoordinator(run_dir, spec, token, SystemClock(), tls, "PLESIO_GATHER" in os.environ)
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(STOP_SIGNAL, coordinator.stopping.set)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        name, room_bytes = os.environ.get(NAME_VARIABLE, ""), int(os.environ.get(ROOM_VARIABLE, 0))
        await coordinator.run(listener, os.environ.pop(m.SECRET_VARIABLE), name, room_bytes)

    try:
        asyncio.run(serve())
    except PlesioError as error:
        print(f"coordinator: {error}", file=sys.stderr, flush=True)
        sys.exit(error.exit_code)
