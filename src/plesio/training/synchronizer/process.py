"""The synchronizer process: it merges pushes, sends new versions to the learners, and obeys the coordinator.

`Versions` decides what to do, and this file does the I/O. The event loop uses the sockets, and one worker thread
uses the tensors. Orders are carried out one at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import torch

from plesio.errors import CodecError, PlesioError, WireError
from plesio.journal.driver import run_until
from plesio.processes.launcher import STOP_SIGNAL, inherited_socket
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.names import PROOF_VARIABLE
from plesio.training.core.versions import HISTORY_BYTES, Versions
from plesio.training.followers.access import TOKEN_VARIABLE
from plesio.training.followers.messages import ROLE as FOLLOWER
from plesio.training.followers.publisher import WeightsPublisher
from plesio.training.followers.service import FollowerService
from plesio.training.identities import LearnerGenerations
from plesio.training.regions.messages import ROLE as REGIONAL
from plesio.training.regions.root import Regions
from plesio.training.remote.uploads import folder_at
from plesio.training.synchronizer import rounds, snapshots
from plesio.training.synchronizer.outer_state import OuterState, snapshot_name
from plesio.training.synchronizer.receiver import BODY_BYTES, Receiver
from plesio.training.synchronizer.saving import SnapshotWriter
from plesio.training.synchronizer.snapshots import digest
from plesio.training.synchronizer.subscribers import Subscribers
from plesio.training.tensors.compression import compress, decompress
from plesio.training.tracing import Kind, SpanRecorder, report
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.frames import Limits
from plesio.wire.reconnect import keep_connected
from plesio.wire.tls import Tls, from_environment

ABSENT_S = 30.0  # an interrupted transfer can continue for this many seconds; later it begins again


class SendState(msgspec.Struct, frozen=True):
    """An order of this process to itself: send the newest version as a state file to the learners that wait for it."""


class TakeUpload(msgspec.Struct, frozen=True):
    """An order of this process to itself: check and use the state file that a learner has uploaded."""

    upload: m.StateUpload
    payload: memoryview


class Synchronizer:
    """The state of the synchronizer process: the merged model, the connections and the queue of orders."""

    def __init__(
        self,
        run_dir: Path,
        token: str,
        incarnation: str,
        keep: snapshots.Keep = snapshots.DEFAULT,
        tls: Tls | None = None,
    ) -> None:
        self.run_dir = run_dir
        self.token = token
        self.tls = tls
        self.role_tokens: dict[str, str] = {}
        self.learners = LearnerGenerations()
        self.versions = Versions(incarnation, self.learners.generation)
        self.work, self.sends = SpanRecorder(), SpanRecorder()
        self.writer = SnapshotWriter(snapshots.SnapshotFolder(run_dir, keep), self.versions, self._tell, self.work)
        self.subscribers = Subscribers(self.versions, self.sends)
        self.orders: asyncio.Queue[Any] = asyncio.Queue()
        self.receiver = Receiver(self.versions, self.learners, self._tell, self._on_subscribe, self._on_upload)
        self.regions = Regions(self.versions, lambda: self.outer.layout, self._tell, self._tell_sites)
        self.receiver.sites, self.receiver.on_reached = self.regions.sites, self.subscribers.on_reached
        self.publisher = WeightsPublisher(run_dir, self.versions, lambda: self.outer)
        self.followers = FollowerService(self.publisher)
        self.tensors = ThreadPoolExecutor(1, "tensors")
        self.control: wire.Channel | None = None
        self.channels: set[wire.Channel] = set()
        self.closed_bytes = [0, 0]  # bytes sent and received on connections that are closed now
        self.epoch = 0  # followers leave a synchronizer for one with a higher epoch
        self.stopping = asyncio.Event()

    @property
    def outer(self) -> OuterState:
        """The merged model and the outer optimizer's state. `self.receiver` keeps them, to check pushes."""
        return self.receiver.outer

    @property
    def parameter_bytes(self) -> int:
        """The size of the whole model. Untrained tensors count only up to HISTORY_BYTES, to bound the queued versions."""
        return self.outer.parameter_bytes + min(HISTORY_BYTES, self.outer.untrained_bytes)

    async def run(self, listener: socket.socket, coordinator: tuple[str, int], secret: str, follow_token: str) -> None:
        """Serve learners and followers on `listener`, and obey the coordinator at this address, until `stopping` is set."""
        server = await serving.serve(
            listener, token=self.token, on_channel=self._on_channel, on_message=self._on_frame,
            on_close=self._on_close, on_refused=lambda peer, reason: self._tell(s.refused(str(peer), reason)), tls=self.tls,
            role_tokens={FOLLOWER: follow_token, **self.role_tokens}, epoch=self.epoch, ticket_secret=secret,
        )  # fmt: skip
        self.address = m.SynchronizerListening(*listener.getsockname()[:2])
        connection = keep_connected(
            *coordinator, secret, "synchronizer", self._on_connected, self._on_order,
            on_lost=self._on_lost, tls=self.tls,
        )  # fmt: skip
        try:
            loops = self._obey(), self._measure(), self.regions.keep_measuring(), self.writer.raise_errors()
            await run_until(self.stopping, connection, *loops)
            await self.followers.farewell()
        finally:
            self._tell_metrics()
            self.subscribers.close()
            await server.close()
            await asyncio.to_thread(self.tensors.shutdown)  # that thread may need the event loop
            self.writer.thread.shutdown(wait=True)

    def _on_channel(self, channel: wire.Channel) -> None:
        self.channels.add(channel)
        if channel.role == FOLLOWER:
            self.followers.accept(channel)
            return
        if channel.role == REGIONAL:
            self.regions.accept(channel)
            return
        if (channel.role, channel.kind) != ("learner", "bulk"):
            raise WireError(f"unexpected role {channel.role!r} on the synchronizer's port, on a {channel.kind!r} connection")
        channel.accept_frames(Limits(BODY_BYTES, 0))  # payloads are refused until the learner has subscribed

    def _on_frame(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        if channel.role == FOLLOWER:
            self.followers.receive(channel, body)
        elif channel.role == REGIONAL:
            self.regions.links[channel].on_frame(channel, body, payload)
        else:
            self.receiver.receive(channel, body, payload)

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        self.channels.discard(channel)
        self.learners.disconnected(channel)
        self.closed_bytes[0] += channel.bytes_sent
        self.closed_bytes[1] += channel.bytes_received
        self.subscribers.closed(channel)
        self.followers.closed(channel)
        self.regions.closed(channel)

    def _tell_sites(self, *learners: str) -> None:
        self.subscribers.tell_sites(self.regions.usable, *learners)

    def _on_subscribe(self, channel: wire.Channel, message: m.SubscribeVersions) -> None:
        self.subscribers.add(channel, message, self.parameter_bytes)
        self._tell_sites(message.name)
        if message.name in self.versions.waiting:
            self.orders.put_nowait(SendState())  # queued, so that a merge under way is finished first

    def _on_upload(self, upload: m.StateUpload, payload: memoryview) -> None:
        self.orders.put_nowait(TakeUpload(upload, payload))

    def _tell(self, message: msgspec.Struct) -> None:
        """Send a message to the coordinator if it is connected. If not, `Versions.report` repeats important ones later."""
        if self.control is not None:
            with contextlib.suppress(WireError):
                self.control.send(m.encode(message))

    def _on_connected(self, channel: wire.Channel) -> None:
        self.control = channel
        for message in (self.address, *self.versions.report()):
            self._tell(message)

    def _on_lost(self) -> None:
        self.control = None

    def _on_order(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        """Handle an order of the coordinator. Quick orders are carried out at once; slow orders are queued."""
        order = m.decode("from", body)
        if isinstance(order, e.Admit):
            self.learners.admit(order.name, order.generation, order.incarnation)
        elif isinstance(order, e.Forget):
            self.learners.admitted.pop(order.name, None)
            for part in (self.versions, self.receiver, self.subscribers):
                part.forget(order.name)
        elif isinstance(order, e.DonateState):
            self.subscribers.disconnect(self.versions.ask_donor(order))
        elif isinstance(order, e.AnswerPush):
            self.versions.held.pop((order.to, order.generation, order.seq), None)
        elif isinstance(order, e.EndRun):
            self.followers.finish()
        else:
            self.orders.put_nowait(order)

    async def _obey(self) -> None:
        while True:
            await self.carry_out(await self.orders.get())

    async def carry_out(self, order: Any) -> None:
        """Carry out a slow order. Followers see the model only between two orders."""
        with self.writer.activities.carrying_out(order):
            async with self.publisher.changing:
                await self._dispatch(order)
        self.followers.wake()

    async def _dispatch(self, order: Any) -> None:
        if isinstance(order, e.LoadState):
            await self._load(order)
        elif isinstance(order, e.CloseRound):
            await self._close_round(order)
        elif isinstance(order, e.TakeSnapshot):
            await self.writer.take(self.outer.snapshot_parts, self._in_thread)
        elif isinstance(order, SendState):
            await self._send_state()
        elif isinstance(order, TakeUpload):
            await self.writer.wait()  # `accept_upload` must know all snapshots, so that the upload replaces none
            await self._take_upload(order.upload, order.payload)
        elif isinstance(order, m.Committed):
            self.publisher.commit(order.version, order.snapshot, order.digest)
            self.writer.prune(order.snapshot, order.needed)
        elif isinstance(order, e.WriteModel) and self.versions.state_of == order.version:
            self.publisher.best = order.best, order.digest
            self._tell(await self.writer.on_disk(self.writer.write_model, order, self.outer))

    async def _in_thread(self, function: Any, *args: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self.tensors, function, *args)

    async def _load(self, order: e.LoadState) -> None:
        for (name, generation), incarnation in zip(order.learners, order.incarnations, strict=True):
            self.learners.admit(name, generation, incarnation)
        if order.lineage > self.versions.lineage:
            await self.writer.wait()
            await self.writer.on_disk(self.writer.folder.begin_lineage, order.snapshot, order.digests)
        frozen = await self._in_thread(snapshots.read_frozen, self.run_dir)
        if not self.versions.start_lineage(order, self.subscribers.connected):
            if order.version is not None:  # a coordinator that was killed may not have sent Committed
                self.publisher.commit(order.version, order.snapshot, order.digests.get(order.snapshot, ""))
            return
        self.subscribers.start_lineage()
        await self._begin_lineage(order.spec.downlink, frozen)
        version = Version(order.lineage, order.version.number if order.version is not None else 0)
        name = order.snapshot or snapshot_name(version)
        if not order.snapshot and not snapshots.has(self.run_dir, name):
            return  # the run has no version yet
        if name.endswith(f"-{version.number}.safetensors"):  # after WentBack, newer snapshots are committed ones
            snapshots.clean(self.run_dir, name)
        used, code = await self._load_snapshot(name, order.digests)
        if used != name:
            self.versions.unusable = [s.SnapshotUnusable(name, used)]
            self._tell(*self.versions.unusable)
        self._loaded(version, "" if version.number else code)
        if not order.snapshot:  # a former synchronizer has written and sent version 0, but could not report it
            self._tell(self.versions.written(version, name, code, 0.0))
        else:
            self.publisher.commit(version, used, order.digests.get(used, ""))
        await self._send_state()

    async def _begin_lineage(self, downlink: str, frozen: bytes) -> None:
        self.receiver.outer = OuterState(downlink, frozen)

    async def _load_snapshot(self, name: str, digests: dict[str, str]) -> tuple[str, str]:
        """Load this snapshot, or an earlier one if it is damaged. Return its name and digest."""
        used, data = await self._in_thread(snapshots.read_or_earlier, self.run_dir, name, digests)
        await self._in_thread(self.outer.load, data)
        return used, digests.get(used) or await self._in_thread(digest, data)

    def _loaded(self, version: Version, code: str) -> None:
        self.subscribers.disconnect(self.versions.loaded(version, code))

    async def _send_state(self) -> None:
        frozen = await self._in_thread(self.outer.frozen_digest) if self.versions.waiting else ""
        await self.subscribers.send_state(self._offered_state, self.parameter_bytes, frozen)

    async def _offered_state(self, frozen: bool) -> Any:
        return await self._in_thread(self._packed_state, frozen)

    def _packed_state(self, frozen: bool = True) -> bytes:
        """Return the newest version as a compressed state file, for a learner that joins.

        `frozen`: whether the file includes the frozen parameters. The compression is lossless, because later versions
        contain only changes: the errors of a lossy codec would stay in the learner's model for ever.
        """
        assert self.outer.layout is not None
        return compress(self.outer.dense(frozen), self.outer.layout.dtype.itemsize)

    async def _close_round(self, order: e.CloseRound) -> None:
        began_s = time.monotonic()
        held = self.versions.start_round(order)
        if isinstance(held, s.Merged):
            self._tell(held)
        if not isinstance(held, list):
            return
        try:
            regional = await rounds.regional_sums(order, held, self.regions, self.outer)
        except (WireError, CodecError) as error:
            self._tell(s.refused("the sum of a region", f"{error}; the pushes of this round are lost"))
            await self.writer.take(self.outer.snapshot_parts, self._in_thread)
            return await self._give_up([])
        try:
            made, payload, merged = await rounds.merge(order, held, regional, self.versions, self.outer, self._in_thread)
        except CodecError as error:
            return await self._give_up(rounds.blame(order, error))
        self.work.add(Kind.MERGE, began_s, time.monotonic() - began_s, order.version.number)
        self._tell(merged)
        stored = await rounds.publish(made, payload, self.subscribers, self.regions, self._in_thread)
        self.subscribers.offer(made, payload, self.parameter_bytes, stored)
        self.followers.offer(made, payload)
        await self._send_state()

    async def _give_up(self, reports: list[s.PushTooLarge]) -> None:
        """Send these reports, and let the run return to its last snapshot."""
        await self.writer.wait()
        for message in (*reports, self.versions.give_up()):
            self._tell(message)

    async def _take_upload(self, upload: m.StateUpload, payload: memoryview) -> None:
        version, news = self.versions.accept_upload(upload.name, upload.generation, upload.version)
        for stimulus in news:
            self._tell(stimulus)
        if version is None:
            return
        try:
            data = await self._in_thread(decompress, payload, self.receiver.largest_payload())
            await self._in_thread(self.outer.check_state, data, upload.name)
            code = await self._in_thread(digest, data)
            if self.versions.newest in (None, version):
                await self._in_thread(self.outer.load, data)
                written = snapshots.has(self.run_dir, snapshots.FROZEN_DIGEST)
                if not written and (frozen := await self._in_thread(self.outer.frozen_file)):
                    await self._in_thread(snapshots.write_frozen, self.run_dir, frozen)
                self._loaded(version, code)
        except CodecError as error:
            self._tell(s.MessageRefused.of(upload.name, upload.generation, error))
            return
        await self.writer.write_upload(version, data, code)
        await self._send_state()

    async def _measure(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            self._tell_metrics()
            self.forget_absent(time.monotonic())
            for subscriber in self.subscribers.connected.values():
                subscriber.drop_delivered()

    def forget_absent(self, now_s: float) -> None:
        """Free the memory of unfinished transfers whose learners have not connected again."""
        for name, left_s in list(self.subscribers.left_s.items()):
            if now_s - left_s > ABSENT_S:
                self.receiver.forget(name)
                self.subscribers.forget(name)

    def _tell_metrics(self) -> None:
        if self.control is None:
            return  # nobody would receive the timings, and `tracing.report` would delete them
        sent = self.closed_bytes[0] + sum(c.bytes_sent for c in self.channels)
        received = self.closed_bytes[1] + sum(c.bytes_received for c in self.channels)
        timings = report((self.work, self.sends))
        number, work = self.writer.activities.oldest()
        work = self.writer.folder.obstacle() or work
        metrics = m.Metrics("synchronizer", 0, up_bytes=sent, down_bytes=received, timings=timings)
        self._tell(msgspec.structs.replace(metrics, phase=work, steps=number, pid=os.getpid()))


def main(kind: type[Synchronizer] = Synchronizer) -> None:
    """Run the synchronizer. It reads PLESIO_* environment variables, and inherits the listening socket from its parent."""
    torch.set_num_threads(1)
    host, _, port = os.environ["PLESIO_COORDINATOR"].rpartition(":")
    listener = inherited_socket("listener")
    run_dir = Path(os.environ["PLESIO_RUN_DIR"])
    keep = snapshots.Keep(int(os.environ.get("PLESIO_KEEP_SNAPSHOTS", snapshots.DEFAULT.last)))

    async def serve() -> None:
        token, incarnation = os.environ.pop("PLESIO_TOKEN"), os.environ["PLESIO_INCARNATION"]
        synchronizer = kind(run_dir, token, incarnation, keep, from_environment(serves=True))
        synchronizer.regions.own_proof = os.environ.pop(PROOF_VARIABLE, "")
        synchronizer.writer.folder = folder_at(run_dir, keep)
        synchronizer.epoch = synchronizer.writer.folder.wait_for_lease()  # a standby's synchronizer waits here
        asyncio.get_running_loop().add_signal_handler(STOP_SIGNAL, synchronizer.stopping.set)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        secret, follow_token = os.environ.pop(m.SECRET_VARIABLE), os.environ.pop(TOKEN_VARIABLE)
        await synchronizer.run(listener, (host, int(port)), secret, follow_token)

    try:
        asyncio.run(serve())
    except PlesioError as error:
        print(f"synchronizer: {error}", file=sys.stderr, flush=True)
        sys.exit(error.exit_code)
