"""A fragment synchronizer: it merges one fragment of the model when the run's synchronizer says so.

It keeps nothing on its disk. If it dies, the run goes back to the last snapshot, as after the death of its synchronizer.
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

from plesio.errors import CodecError, TokenRefused, UserError, WireError
from plesio.training.core.versions import MAX_HELD_PER_LEARNER, MISSED_FACTOR
from plesio.training.groups import messages as m
from plesio.training.synchronizer.outer_state import OuterState, largest_in
from plesio.training.synchronizer.receiver import STATE_BYTES, STATE_FACTOR, PushData
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.compression import compress, decompress
from plesio.training.tensors.optimizers import merge_steps
from plesio.training.tensors.tensor_files import Parts, TensorFile
from plesio.wire import calls
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.calls import Buffer, CallLink
from plesio.wire.frames import Limits
from plesio.wire.tls import Tls, from_environment

MAX_LINKS, RETRY_S = 256, 0.1
STATE_VERSIONS = 16  # an offered state is kept until the run has made this many further versions


class MergedFragment:
    """The merged fragment, and the pieces on their way. Owned by one thread. A reader is the link to one rank."""

    def __init__(self) -> None:
        self.outer = OuterState("none")
        self.stored: dict[object, deque[tuple[str, Buffer]]] = {}  # by reader: (digest, piece)
        self.read: dict[object, int] = {}  # by reader: the number of the last version that it has fetched
        self.held: dict[tuple[str, int, int], PushData] = {}
        self.versions: dict[tuple[str, int, int], bytes] = {}
        self._upload: Buffer = b""
        self._snapshot: Parts = []

    @property
    def largest_bytes(self) -> int:
        known = self.outer.parameter_bytes + sum(x.nbytes for x in self.outer.buffers.values())
        return STATE_BYTES + STATE_FACTOR * known if known else m.WHOLE_FRAGMENTS.payload_bytes

    def for_rank(self, reader: object, request: Any, payload: Buffer) -> Buffer:
        if isinstance(request, m.StorePiece):
            self.stored.setdefault(reader, deque(maxlen=MAX_HELD_PER_LEARNER + 1)).append((digest(payload), payload))
            return b""
        if not isinstance(request, m.FetchPiece) or request.key not in self.versions:
            raise WireError("this fragment synchronizer does not have that version")
        self.read[reader] = request.key[2]
        return self.versions[request.key]

    def forget(self, reader: object) -> None:
        self.stored.pop(reader, None)
        self.read.pop(reader, None)

    def for_run(self, request: Any, payload: Buffer) -> Buffer:
        match request:
            case m.LoadFragment():
                self.outer, self.held, self.versions, self.read = OuterState(request.downlink), {}, {}, {}
                if payload:
                    self.outer.load(payload)
            case m.CheckPiece():
                return self._check(request).encode()
            case m.MergePieces():
                return self._merge(request)
            case m.OfferState() if self.outer.layout is not None:
                self.versions[request.key] = m.pack_piece(compress(self.outer.dense(), self.outer.layout.dtype.itemsize))
                self._keep_states(2)
            case m.CheckUpload():
                self._upload = decompress(self._take(request.digest), self.largest_bytes)
                self.outer.check_state(self._upload)
                if TensorFile(self._upload).read("plesio.layout").numpy().tobytes() != request.layout.encode():
                    raise CodecError("the uploaded state is not the fragment that the run expects")
            case m.BeginSnapshot():
                if request.loads:
                    self.outer.load(self._upload)
                self._snapshot = [self._upload] if request.uploaded else self.outer.snapshot_parts(frozen=True)
                self._upload = b""
                return str(sum(map(len, self._snapshot))).encode()
            case m.EndSnapshot():
                parts, self._snapshot = self._snapshot, []
                return parts[0] if len(parts) == 1 else b"".join(parts)
        return b""

    def _take(self, code: str) -> Buffer:
        for pieces in self.stored.values():
            for index, (known, piece) in enumerate(pieces):
                if known == code:
                    del pieces[index]
                    return piece
        raise WireError("a piece has not reached its fragment synchronizer")

    def _check(self, request: m.CheckPiece) -> str:
        self.held = {push: self.held[push] for push in request.held if push in self.held}
        data, buffers, rule = m.unpack_piece(self._take(request.digest))
        update = self.outer.check(data, buffers, rule, request.kind, request.cuts)
        self.held[request.push] = PushData(update, buffers, rule)
        return self.outer.excess(largest_in(update), request.kind)

    def _merge(self, request: m.MergePieces) -> bytes:
        order, outer = request.order, self.outer
        self._drop_versions(request.history, order.version.number)
        held = [self.held.pop(push) for push in order.pushes]
        rules = [push.rule for push in held]
        kind, data = outer.merge(order, [push.update for push in held], rules, request.strategy)
        buffers = outer.merge_buffers(order.factors, [push.buffers for push in held])
        step = merge_steps(rules, order.factors) if request.strategy.kind == "replicated" else b""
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
        )  # fmt: skip
        while True:
            try:
                link = await calls.connect(*root, own_token, self.tls, m.CALLS, self._for_run, m.OWNER)
                link.channel.accept_frames(m.WHOLE_FRAGMENTS)
                await link.call(m.RegisterOwner(self.number, listener.getsockname()[1]))
                await link.closed.wait()
            except WireError as error:
                if isinstance(error.__cause__, TokenRefused):
                    raise UserError(
                        f"the run has refused --synchronizer-token-file; copy {m.TOKEN_FILE} from its folder"
                    ) from error
            for channel in list(self.links):  # another process may get this fragment now
                channel.abort()
            await asyncio.sleep(RETRY_S)

    def _on_channel(self, channel: wire.Channel) -> None:
        if channel.role != m.RANK or len(self.links) >= MAX_LINKS:
            raise WireError(f"a fragment synchronizer accepts only ranks, and at most {MAX_LINKS}")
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
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    host, _, port = os.environ["PLESIO_COORDINATOR"].rpartition(":")
    server = FragmentServer(int(os.environ[m.RANK_VARIABLE]), from_environment(serves=True))
    tokens = os.environ.pop("PLESIO_TOKEN"), os.environ.pop(m.TOKEN_VARIABLE)
    asyncio.run(server.run(os.environ[m.HOST_VARIABLE], (host, int(port) + 1), *tokens))
