"""The regional synchronizer's process. It keeps nothing that the run needs later, so it can be killed at any time."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import socket
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import Any

import msgspec
import torch

from plesio.errors import WireError
from plesio.processes.launcher import inherited_socket
from plesio.training.core.names import PROOF_VARIABLE
from plesio.training.failover.coordinators import as_list
from plesio.training.regions import messages as m
from plesio.training.regions import sums
from plesio.training.regions.topology import CHILDREN, CHUNK_BYTES, CHUNK_VALUES
from plesio.training.tensors.flat import Layout
from plesio.wire import calls
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.addresses import split
from plesio.wire.calls import Buffer, CallLink
from plesio.wire.frames import Limits
from plesio.wire.reconnect import ReconnectPauses
from plesio.wire.tls import Tls, from_environment

VERSIONS = 4  # the chunks of this many versions are kept
MAX_PEERS = 256


class RegionalSynchronizer:
    """Answers the requests in messages.py. The event loop uses the sockets, and one worker thread uses the tensors."""

    def __init__(self, region: str, token: str, tls: Tls | None, proof: str) -> None:
        self.region, self.token, self.tls, self.proof = region, token, tls, proof
        self.name = secrets.token_hex(4)
        self.root: CallLink | None = None
        self.links: dict[wire.Channel, CallLink] = {}
        self.learners: list[CallLink] = []  # the links on which learners have shared work
        self.tensors: tuple[sums.RegionalSums, sums.RegionalWork] | None = None
        self._thread = ThreadPoolExecutor(1, "tensors")
        self._peers: dict[m.Site, asyncio.Task[CallLink]] = {}
        self._versions: dict[str, dict[int, asyncio.Task[Buffer]]] = {}  # digest -> offset -> chunk

    async def run(self, listener: socket.socket, root: tuple[str, int]) -> None:
        """Serve on `listener`, and stay registered with the run's synchronizer, until cancelled."""
        await serving.serve(
            listener, token=self.token, on_channel=self._on_channel, on_close=self._on_close, tls=self.tls,
            on_message=lambda channel, *frame: self.links[channel].on_frame(channel, *frame),
        )  # fmt: skip
        pauses, said = ReconnectPauses(), ""
        while True:
            try:
                await self._stay_registered(root, *listener.getsockname()[:2])
                pauses.reset()
            except (WireError, OSError) as error:
                if said != (said := str(error)):
                    print(f"regional synchronizer: {error}; trying again", file=sys.stderr, flush=True)
            await asyncio.sleep(pauses.next_s())

    async def _stay_registered(self, root: tuple[str, int], host: str, port: int) -> None:
        link = self.root = await calls.connect(*root, self.token, self.tls, m.CALLS, self._handle)
        try:
            if host in m.EVERYWHERE and not ip_address(link.channel.peer).is_loopback:
                host = address_towards(link.channel.peer)
            text = await link.call(m.RegisterSite(m.Site(self.name, self.region, host, port), self.proof))
            try:
                layout = Layout.from_json(bytes(text).decode())
                if self.tensors is None or self.tensors[0].layout.signature() != layout.signature():
                    self.tensors = sums.RegionalSums(self.name, layout), sums.RegionalWork(layout)
            except Exception as error:  # a guest can pose as the run, and a crash would end the region's learners
                raise WireError(f"{link.channel.peer} has sent an invalid description of the model") from error
            await link.closed.wait()
        finally:
            link.channel.abort()

    def _on_channel(self, channel: wire.Channel) -> None:
        if channel.role != m.ROLE or self.tensors is None or len(self.links) >= MAX_PEERS:
            raise WireError("this regional synchronizer is not ready, or the connection is not for it")
        channel.accept_frames(Limits(calls.BODY_BYTES, self._largest_bytes()))
        self.links[channel] = CallLink(channel, m.CALLS, self._handle)

    def _largest_bytes(self) -> int:
        """Return a size that no push and no version exceeds."""
        return 0 if self.tensors is None else 16 * self.tensors[0].layout.numel + calls.BODY_BYTES

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        if (link := self.links.pop(channel, None)) in self.learners:
            self.learners.remove(link)

    async def _handle(self, link: CallLink, request: m.SiteRequest, payload: Buffer) -> Buffer:
        if isinstance(request, m.Echo):
            return payload
        if isinstance(request, m.ReachSite):
            if request.asks:
                return await (await self._peer(request.site)).call(m.ReachSite(request.site, asks=False))
            if request.site.name != self.name:
                raise WireError("another regional synchronizer listens at this address")
            return b""
        if isinstance(request, m.FetchChunk):
            return await self._fetch(request)
        if self.tensors is None or isinstance(request, m.RegisterSite):
            return await calls.refuse(link, request, payload)
        if isinstance(request, m.StorePush):
            return m.encode(await self._in_thread(self.tensors[0].store, request.learner, payload))
        if isinstance(request, m.ShareWork):
            self.learners += [] if link in self.learners else [link]
            return await self._in_thread(self._share, link, request, payload, tuple(self.learners))
        if len(request.tree.below) > CHILDREN["tree"] or request.chunk[1] - request.chunk[0] > CHUNK_VALUES:
            raise WireError("the requested sum has more subtrees or a larger chunk than a run ever requests")

        async def ask(tree: m.Subtree) -> Buffer:
            try:
                return await (await self._peer(tree.site)).call(msgspec.structs.replace(request, tree=tree))
            except WireError as error:
                raise WireError(f"region {tree.site.region}: {error}") from error

        below = await calls.in_window(ask, request.tree.below)
        return await self._in_thread(self.tensors[0].chunk, request, below)

    def _share(self, link: CallLink, request: m.ShareWork, payload: Buffer, learners: tuple[CallLink, ...]) -> bytes:
        assert self.tensors is not None
        shared = self.tensors[1]
        sums.add_packet(payload, work := sums.zeros(shared.layout.numel, shared.layout))
        return sums.encode(shared.share(link, request.base, work, learners), request.codec).to_bytes()

    async def _in_thread[T](self, function: Callable[..., T], *args: Any) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *args)

    async def _fetch(self, request: m.FetchChunk) -> Buffer:
        """Return a chunk of a version. All who ask for it share one download.

        The caller names the source, so it can invent chunks. An invented version gets no more room than a real one.
        """
        if request.offset % CHUNK_BYTES or request.offset >= self._largest_bytes():
            raise WireError(f"no version of this model has a chunk at offset {request.offset}")

        async def download() -> Buffer:
            link = await self._peer(request.above[0]) if request.above else self.root
            assert link is not None
            chunk = await link.call(msgspec.structs.replace(request, above=request.above[1:]))
            if len(chunk) > CHUNK_BYTES:
                raise WireError(f"a chunk of a version has {len(chunk)} bytes, but the limit is {CHUNK_BYTES}")
            return chunk

        chunks = self._versions.setdefault(request.digest, {})
        if len(self._versions) > VERSIONS:
            del self._versions[next(iter(self._versions))]
        if request.offset not in chunks:
            chunks[request.offset] = asyncio.create_task(download())
        try:
            return await chunks[request.offset]
        except WireError:
            chunks.pop(request.offset, None)
            raise

    async def _peer(self, site: m.Site) -> CallLink:
        """Return the link to another regional synchronizer. Raises WireError."""
        for known, task in list(self._peers.items()):
            if task.done() and (task.exception() is not None or task.result().closed.is_set()):
                del self._peers[known]
        if site not in self._peers:
            if len(self._peers) >= MAX_PEERS:
                raise WireError(f"this regional synchronizer is connected to {MAX_PEERS} others already")
            assert self.root is not None
            address = site.address(self.root.channel.peer)
            self._peers[site] = asyncio.create_task(self._connect(*address))
        return await asyncio.shield(self._peers[site])

    async def _connect(self, host: str, port: int) -> CallLink:
        link = await calls.connect(host, port, self.token, self.tls, m.CALLS)
        link.channel.accept_frames(Limits(calls.BODY_BYTES, self._largest_bytes()))
        return link


def address_towards(host: str) -> str:
    """Return this machine's address on the network that leads to `host`."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))  # sends nothing
        return str(probe.getsockname()[0])


def main() -> None:
    """Run a regional synchronizer. It reads PLESIO_* variables, and inherits the listening socket from its parent."""
    torch.set_num_threads(1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    host, _, port = os.environ["PLESIO_COORDINATOR"].rpartition(":")
    token, proof = os.environ.pop("PLESIO_TOKEN"), os.environ.pop(PROOF_VARIABLE)
    own = RegionalSynchronizer(os.environ["PLESIO_REGION"], token, from_environment(serves=True), proof)
    root = as_list([(name, number + 1) for name, number in split(host, int(port))])
    asyncio.run(own.run(inherited_socket("listener"), root))
