"""A fragment synchronizer: it merges one fragment of the model when the run's synchronizer says so.

It keeps only temporary files. If it dies, the run goes back to the last snapshot, as after the death of its synchronizer.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
import torch

from plesio.errors import AccessRefused, CodecError, TokenRefused, UserError, WireError
from plesio.processes import logs
from plesio.training.core.versions import MAX_HELD_PER_LEARNER, MISSED_FACTOR
from plesio.training.groups import messages as m
from plesio.training.groups.memory import SpooledState, return_freed_memory
from plesio.training.synchronizer.outer_state import OuterState, largest_in, mean_step
from plesio.training.synchronizer.receiver import STATE_BYTES, STATE_FACTOR, PushData
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.tensor_files import TensorFile
from plesio.wire import calls
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.calls import Buffer, CallLink
from plesio.wire.frames import Limits
from plesio.wire.tls import Tls, from_environment

MAX_LINKS, RETRY_S = 256, 0.1
RUN = "the run's synchronizer"  # as a reader
STATE_VERSIONS = 16  # an offered state is kept until the run has made this many further versions


class MergedFragment:
    """The merged fragment, and the pieces on their way. Owned by one thread. A reader is the link to one rank."""

    def __init__(self) -> None:
        self.outer = OuterState("none")
        self.stored: dict[object, deque[tuple[str, Any]]] = {}  # by reader: (digest or name, piece or state file)
        self.read: dict[object, int] = {}  # by reader: the number of the last version that it has fetched
        self.held: dict[tuple[str, int, int], PushData] = {}
        self.versions: dict[tuple[str, int, int], Any] = {}  # pieces and state files
        self._arriving: dict[object, SpooledState] = {}  # by reader
        self._leaving: dict[tuple[object, tuple[str, int, int]], SpooledState] = {}  # by (reader, key)
        self._upload, self._snapshot = SpooledState(), SpooledState()

    @property
    def largest_bytes(self) -> int:
        known = self.outer.parameter_bytes + sum(x.nbytes for x in self.outer.buffers.values())
        return STATE_BYTES + STATE_FACTOR * known if known else m.WHOLE_FRAGMENTS.payload_bytes

    def for_rank(self, reader: object, request: Any, payload: Buffer) -> Buffer:
        match request:
            case m.StorePiece() if self.outer.layout is not None:
                self._keep(reader, digest(payload), payload)
            case m.StoreStateChunk():
                self._add_chunk(reader, request, payload)
            case m.FetchPiece(key) if key[0] == "change" and key in self.versions:
                self.read[reader] = key[2]
                return self.versions[key]  # type: ignore[no-any-return]
            case m.FetchStateChunk(key) if key[0] == "state" and (key in self.versions or (reader, key) in self._leaving):
                return self._chunk(reader, request)
            case _:
                raise WireError("this fragment synchronizer lacks the requested version, or cannot handle the request")
        return b""

    def forget(self, reader: object) -> None:
        for table in (self.stored, self.read, self._arriving):
            table.pop(reader, None)
        self._leaving = {pair: file for pair, file in self._leaving.items() if pair[0] is not reader}

    def _chunk(self, reader: object, request: m.FetchStateChunk) -> bytes:
        """Keep a state file until its download has ended, although the run may make many versions meanwhile."""
        file = self._leaving.get((reader, request.key)) or self.versions[request.key]
        self._leaving = {pair: file for pair, file in self._leaving.items() if pair[0] is not reader}
        self.read[reader] = request.key[2]
        if chunk := file.chunk(request.offset, request.compressed):
            self._leaving[reader, request.key] = file
        return chunk

    def for_run(self, request: Any, payload: Buffer) -> Buffer:
        match request:
            case m.StoreStateChunk():
                self._add_chunk(RUN, request, payload)
            case m.LoadFragment():
                self.outer, self.held, self.versions, self.read = OuterState(request.downlink), {}, {}, {}
                if request.name:
                    self.outer.load(self._take(request.name, SpooledState).view())
            case m.CheckPiece():
                return self._check(request).encode()
            case m.MergePieces():
                return self._merge(request)
            case m.OfferState() if self.outer.layout is not None:
                self.versions[request.key] = SpooledState(self.outer.dense_parts(), self.outer.layout.dtype.itemsize)
                self._keep_states(2)
            case m.CheckUpload():
                self._upload = self._take(request.name, SpooledState)
                self.outer.check_state(data := self._upload.view(), request.learner)
                if TensorFile(data).view("plesio.layout") != request.layout.encode():
                    raise CodecError("the uploaded state has other parameters than the run expects in this fragment")
            case m.BeginSnapshot():
                if request.loads:
                    self.outer.load(self._upload.view())
                self._snapshot = self._upload if request.uploaded else SpooledState(self.outer.snapshot_parts(frozen=True))
                self._upload = SpooledState()
                return str(len(self._snapshot)).encode()
            case m.FetchStateChunk():
                if chunk := self._snapshot.chunk(request.offset):
                    return chunk
                self._snapshot = SpooledState()
        return b""

    def _keep(self, reader: object, code: str, piece: Any) -> None:
        self.stored.setdefault(reader, deque(maxlen=MAX_HELD_PER_LEARNER + 1)).append((code, piece))

    def _add_chunk(self, reader: object, request: m.StoreStateChunk, chunk: Buffer) -> None:
        file = SpooledState() if request.first else self._arriving.get(reader)
        if file is None or len(file) > self.largest_bytes:
            raise WireError("a state file lacks its first chunk" if file is None else "a state file is too large")
        for entry in [x for x in self.stored.get(reader, ()) if request.first and isinstance(x[1], SpooledState)][:-1]:
            self.stored[reader].remove(entry)  # the run has not wanted this upload
        self._arriving[reader] = file
        file.add_chunk(chunk)
        if request.name:
            self._keep(reader, request.name, self._arriving.pop(reader))

    def _take(self, code: str, kind: Any = Buffer) -> Any:
        for pieces in self.stored.values():
            for index, (known, piece) in enumerate(pieces):
                if known == code and isinstance(piece, kind):
                    del pieces[index]
                    return piece
        raise WireError("a fragment's synchronizer was asked for an upload that has not reached it")

    def _check(self, request: m.CheckPiece) -> str:
        self.held = {push: self.held[push] for push in request.held if push in self.held}
        data, buffers, rule = m.unpack_piece(self._take(request.digest))
        update = self.outer.check(data, buffers, rule, request.kind, request.cuts)
        self.held[request.push] = PushData(update, buffers, rule)
        return self.outer.excess_of_step(request.push[0], largest_in(update), buffers, rule, request.kind)

    def _merge(self, request: m.MergePieces) -> bytes:
        order, outer = request.order, self.outer
        self._drop_versions(request.history, order.version.number)
        held = [self.held.pop(push) for push in order.pushes]
        rules = [push.rule for push in held]
        kind, data = outer.merge(order, [push.update for push in held], rules, request.strategy)
        buffers = outer.merge_buffers(order.factors, [push.buffers for push in held])
        step = mean_step(order, rules) if request.strategy.kind == "replicated" else b""
        self.versions["change", order.version.lineage, order.version.number] = m.pack_piece(data, buffers, step)
        return msgspec.msgpack.encode((kind, len(data)))

    def _keep_states(self, count: int) -> None:
        for key in [key for key in self.versions if key[0] == "state"][:-count]:
            del self.versions[key]

    def _drop_versions(self, history: tuple[int, ...], newest: int) -> None:
        """Keep the history, and within a limit the versions that a rank has not fetched yet."""
        room_bytes, read = MISSED_FACTOR * self.outer.parameter_bytes, min(self.read.values(), default=0)
        for key in sorted(self.versions, key=lambda key: -key[2]):
            if key[0] == "state":
                needed = newest - key[2] <= STATE_VERSIONS
            else:
                room_bytes -= len(self.versions[key])
                needed = key[2] in history or (key[2] > read and room_bytes >= 0)
            if not needed:
                del self.versions[key]


class FragmentServer:
    """The sockets of a fragment synchronizer. One worker thread owns `fragment`."""

    def __init__(self, number: int, tls: Tls | None) -> None:
        self.number, self.tls = number, tls
        self.fragment = MergedFragment()
        self.links: dict[wire.Channel, CallLink] = {}
        self._thread = ThreadPoolExecutor(1, "tensors")

    async def run(self, host: str, root: tuple[str, int], token: str, own_token: str) -> None:
        """Serve the ranks, and stay registered with the run's synchronizer, until cancelled."""
        listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        await serving.serve(
            listener, token=token, on_channel=self._on_channel, on_close=self._on_close, tls=self.tls,
            on_message=lambda channel, *frame: self.links[channel].on_frame(channel, *frame),
            role_tokens={m.OWN_RANK: m.for_fragments(m.own_ranks_token(own_token))},
        )  # fmt: skip
        accepted = told = False
        while True:
            try:
                link = await calls.connect(*root, own_token, self.tls, m.CALLS, self._for_run, m.OWNER)
                accepted, told = True, False
                link.channel.accept_frames(m.CHUNKS)
                await link.call(m.RegisterOwner(self.number, listener.getsockname()[1]))
                await link.closed.wait()
            except WireError as error:
                if isinstance(error.__cause__, TokenRefused) and not accepted:  # see wire/reconnect.py
                    raise UserError(
                        f"the run has refused the token in --synchronizer-token-file; copy the run's {m.TOKEN_FILE}"
                    ) from error
                if isinstance(error.__cause__, AccessRefused) and not told:
                    told = True
                    logs.warn(f"{error}; trying again, in case the run comes back")
            for channel in list(self.links):  # another process may get this fragment now
                channel.abort()
            await asyncio.sleep(RETRY_S)

    def _on_channel(self, channel: wire.Channel) -> None:
        if channel.role not in (m.RANK, m.OWN_RANK) or len(self.links) >= MAX_LINKS:
            raise WireError(f"only ranks may connect to a fragment synchronizer, and at most {MAX_LINKS} of them")
        channel.accept_frames(Limits(calls.BODY_BYTES, self.fragment.largest_bytes))
        self.links[channel] = CallLink(channel, m.CALLS, self._for_rank, payloads=2)

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        self._thread.submit(self.fragment.forget, self.links.pop(channel, None))

    async def _for_rank(self, link: CallLink, request: Any, payload: Buffer) -> Buffer:
        return await asyncio.wrap_future(self._thread.submit(self.fragment.for_rank, link, request, payload))

    async def _for_run(self, link: CallLink, request: Any, payload: Buffer) -> Buffer:
        return await asyncio.wrap_future(self._thread.submit(self.fragment.for_run, request, payload))


def main() -> None:
    """Run a fragment synchronizer. It reads PLESIO_* environment variables."""
    torch.set_num_threads(1)
    return_freed_memory()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    host, _, port = os.environ["PLESIO_COORDINATOR"].rpartition(":")
    server = FragmentServer(int(os.environ[m.RANK_VARIABLE]), from_environment(serves=True))
    tokens = os.environ.pop("PLESIO_TOKEN"), os.environ.pop(m.TOKEN_VARIABLE)
    asyncio.run(server.run(os.environ[m.HOST_VARIABLE], (host, int(port) + 1), *tokens))
