"""The synchronizer of a run whose learners are groups of ranks (`--ranks`). It orders the events, but holds no model.

Fragment synchronizers (owner.py) hold the pieces of pushes and versions. The coordinator sees one ordinary synchronizer.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import secrets
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from plesio.errors import WireError
from plesio.training import protocol
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.versions import MAX_HELD_PER_LEARNER
from plesio.training.groups import messages as m
from plesio.training.groups import saved
from plesio.training.groups.directory import Directory
from plesio.training.groups.memory import return_freed_memory
from plesio.training.synchronizer import process, rounds, snapshots
from plesio.training.synchronizer.saving import LAST
from plesio.training.synchronizer.subscribers import InPieces
from plesio.training.tensors.flat import Layout
from plesio.training.tracing import Kind
from plesio.wire import channel as wire


class TakePush(msgspec.Struct, frozen=True):
    """An order of this process to itself: let the pieces of a push be checked."""

    channel: wire.Channel
    message: protocol.Push


class CheckOwners(msgspec.Struct, frozen=True):
    """An order of this process to itself: roll the run back if a fragment synchronizer is lost."""


class GroupSynchronizer(process.Synchronizer):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.ranks = int(os.environ[m.RANKS_VARIABLE])
        self.directory = Directory(self.run_dir, self.ranks, lambda: self.orders.put_nowait(CheckOwners()))
        self.role_tokens[m.OWNER] = os.environ.pop(m.TOKEN_VARIABLE)
        self.role_tokens[m.OWN_RANK] = m.own_ranks_token(self.role_tokens[m.OWNER])
        self.receiver.on_push = self._on_push
        self._queued: Counter[wire.Channel] = Counter()  # how many TakePush orders each connection has
        self._parameter_bytes = 0
        self._loaded_file = ""  # the snapshot with which the lineage has begun

    @property
    def parameter_bytes(self) -> int:
        return self._parameter_bytes

    def _on_channel(self, channel: wire.Channel) -> None:
        if channel.role in (m.RANK, m.OWN_RANK, m.OWNER):
            self.channels.add(channel)
            self.directory.accept(channel)
        elif channel.role != "learner":
            raise WireError("a run with --ranks has no followers and no regions")
        else:
            super()._on_channel(channel)

    def _on_frame(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        if channel in self.directory.links:
            self.directory.links[channel].on_frame(channel, body, payload)
        else:
            super()._on_frame(channel, body, payload)

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        self.directory.closed(channel)
        self._queued.pop(channel, None)
        super()._on_close(channel, error)

    def _on_push(self, channel: wire.Channel, message: protocol.Push, payload: memoryview) -> None:
        self._queued[channel] += 1
        if len(message.pieces) != self.ranks or self._queued[channel] > 2 * MAX_HELD_PER_LEARNER:
            raise WireError(f"a push must have {self.ranks} pieces, and wait for the earlier pushes")
        self.orders.put_nowait(TakePush(channel, message))

    async def _dispatch(self, order: Any) -> None:
        try:
            if isinstance(order, TakePush):
                await self._take_push(order.channel, order.message)
            elif isinstance(order, e.TakeSnapshot):
                await self.writer.take(self._snapshot_parts(m.BeginSnapshot()), self._in_thread)
            elif isinstance(order, e.WriteModel) and self.versions.state_of == order.version:
                self._tell(await self.writer.on_disk(self._write_model, order))
            else:
                await super()._dispatch(order)
        except WireError:
            if self.directory.intact:
                raise
        if self.directory.owners and not self.directory.intact:
            self.directory.owners = []
            await self.writer.wait()
            self._tell(s.refused("a fragment synchronizer", "it is lost, so the run returns to its last snapshot"))
            self.versions.give_up()
            self.versions.incarnation += secrets.token_hex(2)  # a lineage without a version can be given up twice
            self._tell(s.SynchronizerUp(self.versions.incarnation, None))

    async def _load(self, order: e.LoadState) -> None:
        if order.version is None and not self.directory.owners and order.lineage == self.versions.lineage:
            self.versions.lineage -= 1  # before the first commit, the coordinator does not roll back, but repeats its order
        await super()._load(order)

    async def _take_push(self, channel: wire.Channel, message: protocol.Push) -> None:
        """Hold a push if all its pieces are valid. Otherwise, close the connection, so that the learner repeats the push."""
        if channel not in self._queued:
            return
        self._queued[channel] -= 1
        push, versions = message.contribution, self.versions
        try:
            wanted, news = versions.examine(push)
            for stimulus in news:
                self._tell(stimulus)
            if not wanted:
                return
            known = versions.strategy_of(push.base.number + 1).kind, tuple(versions.cuts), tuple(versions.held)
            for reason in filter(
                None, await self.directory.ask_all(m.CheckPiece(x, push.id, *known) for x in message.pieces)
            ):
                self._tell(s.PushTooLarge(push.contributor, push.generation, bytes(reason).decode()))
                raise WireError(bytes(reason).decode())
            self._tell(versions.hold(push, None))
        except WireError as error:
            self._refuse(push.contributor, push.generation, channel, error)

    def _refuse(self, learner: str, generation: int, channel: wire.Channel | None, error: WireError) -> None:
        if self.directory.intact:
            self._tell(s.MessageRefused.of(learner, generation, error))
        if channel is not None:
            self._queued.pop(channel, None)
            channel.abort()

    async def _layouts(self) -> list[Layout]:
        """Return the fragments' layouts. In a resumed run, wait until the first group has told them."""
        await self.directory.until(lambda: "layouts" in self.directory.agreed)
        layouts = list(map(Layout.from_json, self.directory.agreed["layouts"]))
        self._parameter_bytes = sum(layout.numel * layout.dtype.itemsize for layout in layouts)
        return layouts

    async def _begin_lineage(self, downlink: str, frozen: bytes) -> None:
        await self.directory.choose_owners()
        await self.directory.ask_all([m.LoadFragment(downlink)] * self.ranks)

    async def _load_snapshot(self, name: str, digests: dict[str, str]) -> tuple[str, str]:
        assert self.versions.spec is not None
        used, code = await self._in_thread(snapshots.find_intact, self.run_dir, name, digests)
        layouts, file = await self._layouts(), saved.SavedFragments(self.run_dir / used)
        for number, owner in enumerate(self.directory.owners):
            chunks, own = saved.chunks(await self._in_thread(file.state_file, number, layouts)), secrets.token_hex(16)
            await owner.call(m.StoreStateChunk(first=True))
            while chunk := await self._in_thread(next, chunks, b""):
                await owner.call(m.StoreStateChunk(first=False), chunk)
            await owner.call(m.StoreStateChunk(first=False, name=own))
            await owner.call(m.LoadFragment(self.versions.spec.downlink, own))
        self._loaded_file = used
        return used, code

    async def _offered_state(self, frozen: bool) -> InPieces:
        assert self.versions.newest is not None
        key = "state", self.versions.newest.lineage, self.versions.newest.number
        await self.directory.ask_all([m.OfferState(key)] * self.ranks)
        return InPieces(key, self.parameter_bytes)

    async def _close_round(self, order: e.CloseRound) -> None:
        began_s, versions = time.monotonic(), self.versions
        if isinstance(held := versions.start_round(order), s.Merged):
            self._tell(held)
        if not isinstance(held, list):
            return
        history = tuple(made.version.number for made, _ in versions.history)
        request = m.MergePieces(order, versions.strategy_of(order.version.number), history)
        try:
            kinds, sizes = zip(
                *map(msgspec.msgpack.decode, await self.directory.ask_all([request] * self.ranks)), strict=True
            )
        except WireError as error:
            if not self.directory.intact:
                raise
            return await self._give_up(rounds.blame(order, error))
        # 'values' is the general form of 'params'. A learner may skip a version only if it replaces all fragments whole.
        kind = "values" if "values" in kinds else kinds[0]
        payload = InPieces(("change", order.version.lineage, order.version.number), sum(sizes))
        made, merged = versions.finish_round(order, kind, payload, seconds=time.monotonic() - began_s)
        self.work.add(Kind.MERGE, began_s, time.monotonic() - began_s, order.version.number)
        self._tell(merged)
        self.subscribers.offer(made, payload, self.parameter_bytes)
        await self._send_state()

    async def _take_upload(self, upload: protocol.StateUpload, payload: memoryview) -> None:
        version, news = self.versions.accept_upload(upload.name, upload.generation, upload.version)
        for stimulus in news:
            self._tell(stimulus)
        if version is None:
            return
        try:
            if not (self.directory.intact and len(upload.pieces) == self.ranks and "layouts" in self.directory.agreed):
                raise WireError(
                    f"the synchronizer refuses the uploaded state, which has {len(upload.pieces)} pieces; it needs one "
                    f"piece for each of the {self.ranks} ranks, and a group must have reported the fragments' layouts"
                )
            layouts = [layout.to_json() for layout in await self._layouts()]
            await self.directory.ask_all(map(m.CheckUpload, upload.pieces, layouts, [upload.name] * self.ranks))
        except WireError as error:
            subscriber = self.subscribers.connected.get(upload.name)
            self._refuse(upload.name, upload.generation, subscriber.channel if subscriber else None, error)
            return
        loads = self.versions.newest in (None, version)
        await self.writer.begin(version, self._snapshot_parts(m.BeginSnapshot(True, loads)), self._in_thread)
        if loads:
            self._loaded(version, "")
        await self.writer.wait()
        await self._send_state()

    def _snapshot_parts(self, request: m.BeginSnapshot) -> Any:
        """Return a function for the tensor thread. It downloads the parts of a snapshot, one chunk at a time."""
        loop = asyncio.get_running_loop()

        def parts() -> Iterator[bytes | memoryview]:
            sizes = asyncio.run_coroutine_threadsafe(self.directory.ask_all([request] * self.ranks), loop).result()
            yield saved.header([int(bytes(size)) for size in sizes])
            for owner in self.directory.owners:
                fetches = (owner.call(m.FetchStateChunk(m.SNAPSHOT, at)) for at in itertools.count(0, m.CHUNK_BYTES))
                yield from itertools.takewhile(len, (asyncio.run_coroutine_threadsafe(x, loop).result() for x in fetches))

        return parts

    def _write_model(self, order: e.WriteModel) -> s.Stimulus:
        """Write the run's result from its snapshot. If that is an earlier version, also write the last one."""
        if order.best and not snapshots.digest_of(self.run_dir, order.best, order.digest):
            return s.SnapshotUnusable(order.best, "")
        last = self.versions.snapshot
        name = last.snapshot if last is not None and last.version == order.version else self._loaded_file
        for prefix, snapshot in ({LAST: name, "": order.best} if order.best else {"": name}).items():
            for file, parts in saved.SavedFragments(self.run_dir / snapshot).model_files(prefix):
                self.writer.folder.write_result(file, *parts)
        return s.ModelWritten(order.version, order.best)


def main() -> None:
    return_freed_memory()
    process.main(GroupSynchronizer)
