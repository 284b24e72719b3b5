"""Moves each rank's piece of a push or a version between the rank and its fragment's synchronizer.

Only rank 0 is connected to the run. It sends a push's header after all ranks have stored their pieces. It passes a version
on to the script only after all ranks have decoded theirs.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import secrets
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.core.byte_counters import DATA_BYTES
from plesio.errors import StoreError, WireError
from plesio.records import Version
from plesio.training import protocol
from plesio.training.groups import messages as m
from plesio.training.groups.memory import NO_ROOM, LinkSpeed, SpooledState
from plesio.training.groups.ranks import Ranks
from plesio.training.learner.background import EventLoopThread
from plesio.training.learner.codec_thread import decode_version
from plesio.training.learner.connection import LearnerConnection, LearnerIdentity
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.flat import Layout, unpack_state
from plesio.wire import calls
from plesio.wire.calls import Buffer, CallLink

RETRY_S, REPORT_S = 0.2, 0.5
MOVED: m.Key = ("bytes moved",)
AHEAD, AHEAD_BYTES = 4, 128 << 20  # limits of the decoded versions that wait for the script; one always may


class RankPieces:
    """Sends this rank's piece of each push, and decodes its piece of each version.

    Owned by the event loop of `ranks`; the script's thread takes versions out of `prepared`.
    """

    def __init__(self, ranks: Ranks, layout: Layout) -> None:
        self.ranks, self.layout = ranks, layout
        self.ahead = max(1, min(AHEAD, AHEAD_BYTES // max(1, layout.numel * layout.dtype.itemsize)))
        self.prepared: dict[int, tuple[protocol.VersionMade, Any]] = {}  # by ticket
        self._outgoing: dict[str, bytes | SpooledState] = {}  # by the id of the message
        self._dropped: deque[str] = deque(maxlen=256)
        self._changed = asyncio.Event()
        self._owner: CallLink | None = None
        self._connecting = asyncio.Lock()
        self._worker = EventLoopThread("plesio-pieces", ranks.fail)  # an executor would refuse work while Python exits
        self._worker.start()
        if ranks.rank:
            ranks.thread.submit(self._report_bytes())

    async def _in_thread(self, function: Callable[..., Any], *args: Any) -> Any:
        async def call() -> Any:
            return function(*args)

        return await asyncio.wrap_future(self._worker.submit(call()))

    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes (sent, received) on the link to this fragment's synchronizer. Any thread may call this.

        Rank 0 adds those of the other ranks, because it decides how long the group waits for a slow link.
        """
        link = self._owner
        counts = [(0, 0) if link is None else link.channel.bytes_moved()]
        counts += map(msgspec.msgpack.decode, self.ranks.newest(MOVED))
        return sum(sent for sent, _ in counts), sum(received for _, received in counts)

    async def _report_bytes(self) -> None:
        """Tell rank 0 when data have moved. Heartbeats do not count: those of many ranks would look like a transfer."""
        reported = 0, 0
        while True:
            await asyncio.sleep(REPORT_S)
            if abs(sum(moved := self.bytes_moved()) - sum(reported)) > DATA_BYTES:
                reported = moved
                await self.ranks.links[0].notify(m.Deliver(MOVED), msgspec.msgpack.encode(moved))

    def add(self, id: str, piece: bytes | SpooledState) -> None:
        if protocol.is_upload(id):
            self.drop([x for x in self._outgoing if protocol.is_upload(x) and x != id])
        self._outgoing[id] = piece
        self._changed.set()

    def drop(self, ids: list[str] | None = None) -> None:
        """Forget the pieces of these messages. If none are named, forget all pieces."""
        for id in list(self._outgoing) if ids is None else ids:
            self._outgoing.pop(id, None)
            self._dropped.append(id)
        self._changed.set()

    async def answer(self, request: m.SendPiece | m.PrepareVersion) -> Buffer:
        if isinstance(request, m.PrepareVersion):
            made, value = protocol.decode("bulk", request.made), None
            if request.key is not None and request.key[0] == "state":
                value = await self._in_thread(unpack_state, (await self._fetch_state(request.key)).view())
            elif request.key is not None:
                data, buffers, step = m.unpack_piece(await self._call_owner(m.FetchPiece(request.key)))
                made = msgspec.structs.replace(made, buffers=buffers, step=step)
                value = await self._in_thread(decode_version, made, data, self.layout)
            self.prepared[request.ticket] = made, value
            return b""
        while request.id not in self._outgoing:  # this rank may not have reached the push yet
            if request.id in self._dropped:
                return b""
            self._changed.clear()
            await self._changed.wait()
        if isinstance(piece := self._outgoing[request.id], SpooledState):
            return msgspec.msgpack.encode((await self._store_state(piece), len(piece)))
        await self._call_owner(m.StorePiece(), piece)
        return msgspec.msgpack.encode((await self._in_thread(digest, piece), len(piece)))

    async def _store_state(self, file: SpooledState) -> str:
        """Upload a state file, and return its name."""
        name, speed = secrets.token_hex(16), LinkSpeed()
        for at in range(0, len(file), m.CHUNK_BYTES):
            request = m.StoreStateChunk(first=not at, name=name if at + m.CHUNK_BYTES >= len(file) else "")
            await self._call_owner(request, await self._in_thread(file.chunk, at, speed.is_slow()))
        return name

    async def _fetch_state(self, key: tuple[str, int, int]) -> SpooledState:
        file, speed = SpooledState(), LinkSpeed()
        while chunk := await self._call_owner(m.FetchStateChunk(key, len(file), speed.is_slow())):
            try:
                await self._in_thread(file.add_chunk, chunk)
            except StoreError as error:
                self.ranks.fail(error)
                raise
        return file

    async def _call_owner(self, request: Any, payload: Buffer = b"") -> Buffer:
        ranks = self.ranks
        async with self._connecting:
            if self._owner is None or self._owner.closed.is_set():
                host, port = msgspec.msgpack.decode(await ranks.ask_run(m.FindOwner(ranks.rank)))
                self._owner = await calls.connect(
                    m.reachable(host, ranks.run_address[0]), port, ranks.fragment_token, ranks.tls, m.CALLS, role=ranks.role
                )
                self._owner.channel.accept_frames(m.WHOLE_FRAGMENTS)
            link = self._owner
        try:
            return await link.call(request, payload)
        except WireError as error:
            if NO_ROOM in str(error):  # another attempt would fail, too
                ranks.fail(StoreError(f"the synchronizer of rank {ranks.rank} {error}"))
            link.channel.abort()  # the fragment may have another synchronizer now
            raise

    async def ask_all(self, request: m.SendPiece | m.PrepareVersion) -> list[Buffer]:
        """Let all ranks answer a request. Raises WireError after all have answered, if one has failed."""
        asked = [self.answer(request), *(self.ranks.links[other].call(request) for other in self.ranks.others)]
        replies = await asyncio.gather(*asked, return_exceptions=True)
        for error in (reply for reply in replies if isinstance(reply, BaseException)):
            if not isinstance(error, WireError):
                self.ranks.fail(RuntimeError(f"a version cannot be decoded: {error!r}"))
            raise WireError(str(error))
        return replies  # type: ignore[return-value]


class PreparedVersion(msgspec.Struct, frozen=True):
    """An event: all ranks have the version with this ticket in `RankPieces.prepared`."""

    ticket: int


class GroupConnection(LearnerConnection):
    """The connection of one rank. On all ranks but 0, it only keeps pieces, and sends nothing to the run."""

    def __init__(self, pieces: RankPieces, *args: Any) -> None:
        super().__init__(*args)
        self.pieces, self.ranks = pieces, pieces.ranks
        self._versions: deque[Any] = deque()  # the first one is being prepared
        self._tickets = itertools.count(1)
        self._upload = "", 0.0  # the newest upload's id, and until when the run may still be checking and saving it
        if self.ranks.rank:
            self._thread.discard()

    def start(self) -> None:
        if not self.ranks.rank:
            super().start()

    def stop(self) -> None:
        if not self.ranks.rank:
            super().stop()

    def bytes_moved(self) -> tuple[int, int]:
        """Also count the pieces; see `RankPieces.bytes_moved`."""
        headers, pieces = super().bytes_moved(), self.pieces.bytes_moved()
        return headers[0] + pieces[0], headers[1] + pieces[1]

    def rejoin(self, identity: LearnerIdentity) -> None:
        self.ranks.thread.call(self.pieces.drop)
        super().rejoin(identity)

    def acknowledge(self, seqs: list[int]) -> None:
        self.ranks.thread.call(self.pieces.drop, [protocol.push_id(self.identity.generation, seq) for seq in seqs])
        super().acknowledge(seqs)

    def push(self, push: protocol.Push, data: bytes, fragment: int | None = None) -> None:
        def header(digests: tuple[str, ...], size_bytes: int) -> protocol.Push:
            whole = msgspec.structs.replace(
                push.contribution, digest=digest("".join(digests).encode()), size_bytes=size_bytes
            )
            return protocol.Push(whole, pieces=digests)

        id = protocol.push_id(push.contribution.generation, push.contribution.seq)
        self._send_pieces(id, m.pack_piece(data, push.buffers, push.rule), header)

    def upload(self, version: Version, data: Any) -> None:
        name, generation = self.identity.name, self.identity.generation
        id = protocol.upload_id(generation, version)
        if id == self._upload[0] and time.monotonic() < self._upload[1]:
            return
        self._upload = id, math.inf
        self._thread.call(lambda: self._bulk.acknowledge(list(filter(protocol.is_upload, self._bulk.unacknowledged))))
        self._send_pieces(id, data, lambda digests, _: protocol.StateUpload(name, generation, version, digests))

    def _send_pieces(self, id: str, piece: Any, header: Callable[[tuple[str, ...], int], msgspec.Struct]) -> None:
        self.ranks.thread.call(self.pieces.add, id, piece)
        self._thread.call(self._bulk.send, id, header((), 0), b"", functools.partial(self._store, id, header))

    async def _store(self, id: str, header: Callable[[tuple[str, ...], int], msgspec.Struct]) -> msgspec.Struct:
        """Return the header of a message after all its pieces are stored. Raises WireError if it must not be sent."""
        began_s = time.monotonic()
        replies = await self._ask_all(m.SendPiece(id))
        if id == self._upload[0]:
            self._upload = id, time.monotonic() + 3 * (time.monotonic() - began_s)
        if not all(replies):
            raise WireError("the message is not needed any more")
        digests, sizes = zip(*map(msgspec.msgpack.decode, replies), strict=True)
        return header(digests, sum(sizes))

    async def _ask_all(self, request: m.SendPiece | m.PrepareVersion) -> list[Buffer]:
        """If a rank fails, connect to the run's synchronizer again. Then both sides repeat what the other one lacks."""
        try:
            return await asyncio.wrap_future(self.ranks.thread.submit(self.pieces.ask_all(request)))
        except WireError:
            await asyncio.sleep(RETRY_S)
            self._bulk.reconnect()
            raise

    def _on_version(self, message: Any, payload: memoryview | None) -> None:
        self._versions.append(message)
        if len(self._versions) == 1:
            self._thread.spawn(self._prepare_all())

    async def _prepare_all(self) -> None:
        while self._versions:
            while len(self.pieces.prepared) >= self.pieces.ahead:
                await asyncio.sleep(0.01)
            message, ticket = self._versions[0], next(self._tickets)
            made, key = (message.made, message.key) if isinstance(message, protocol.VersionInPieces) else (message, None)
            try:
                await self._ask_all(m.PrepareVersion(ticket, protocol.encode(made), key))
            except WireError:
                self.pieces.prepared.pop(ticket, None)
                self._versions.clear()
                return
            super()._on_version(PreparedVersion(ticket), None)
            self._versions.popleft()
