"""The regional synchronizers as the run's synchronizer sees them: it measures their links, and asks them for sums."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from torch import Tensor

from plesio.errors import CodecError, WireError
from plesio.records import Version
from plesio.training.core import stimuli as s
from plesio.training.core.link_settings import BITS
from plesio.training.core.names import OWN
from plesio.training.core.versions import Versions
from plesio.training.regions import messages as m
from plesio.training.regions import sums, topology
from plesio.training.regions.process import address_towards
from plesio.training.regions.topology import CHUNK_BYTES, CHUNK_VALUES, ROOT, SiteLink
from plesio.training.tensors.flat import Layout, Range
from plesio.wire import calls
from plesio.wire import channel as wire
from plesio.wire.calls import Buffer, CallLink
from plesio.wire.frames import Limits

MAX_SITES, FAILURES = 128, 3
KEPT_BYTES, VERSIONS = 128 << 20, 4  # limits of the versions that regions can fetch; the newest one stays
MEASURE_S = 600.0  # the links are measured again after this long, and whenever a regional synchronizer comes or goes
ECHO_S, ECHO_BYTES = 0.3, 1 << 20  # an echo grows until it takes this long, or has this size
Stored = tuple[m.StoredPush, str, float]  # where a push is, its digest, and its factor


@dataclass
class KnownSite:
    site: m.Site
    link: CallLink
    measured: SiteLink
    own: bool  # whether the run's own command has started it


class Regions:
    """The connected regional synchronizers. Owned by the event loop. `on_change`: called when one comes or goes."""

    def __init__(
        self, versions: Versions, layout: Callable[[], Layout | None], tell: Callable[[s.Stimulus], None],
        on_change: Callable[[], None],
    ) -> None:  # fmt: skip
        self.versions, self.layout, self.tell, self.on_change = versions, layout, tell, on_change
        self.links: dict[wire.Channel, CallLink] = {}
        self.sites: dict[str, KnownSite] = {}
        self.topology = "star"
        self.own_proof = ""  # see RegisterSite
        self._star_until_s = 0.0  # after a failure, the run avoids the links between regions until this time
        self._failed: Counter[str] = Counter()  # regional synchronizer -> how many of its sums in a row have failed
        self._payloads: dict[str, bytes] = {}  # digest -> a version, oldest first
        self._changed = asyncio.Event()

    def accept(self, channel: wire.Channel) -> None:
        if len(self.links) >= MAX_SITES:
            raise WireError(f"the run has {MAX_SITES} regional synchronizers, and accepts no more")
        channel.accept_frames(Limits(calls.BODY_BYTES, ECHO_BYTES))
        self.links[channel] = CallLink(channel, m.CALLS, self._handle, payloads=0)

    def closed(self, channel: wire.Channel) -> None:
        link = self.links.pop(channel, None)
        for name in [name for name, known in self.sites.items() if known.link is link]:
            del self.sites[name]
            self._changed.set()
            self.on_change()

    def usable(self, learner: str, region: str) -> tuple[m.Site, ...]:
        """Return a learner's regional synchronizers.

        The run trusts its own learners, so they use only the synchronizer that the run has started.
        """
        found = (known for _, known in sorted(self.sites.items()) if known.site.region == region)
        return tuple(known.site for known in found if known.own or not learner.startswith(OWN))

    async def _handle(self, link: CallLink, request: m.SiteRequest, payload: Buffer) -> Buffer:
        if isinstance(request, m.FetchChunk) and request.offset % CHUNK_BYTES == 0:
            if request.offset >= len(data := self._payloads.get(request.digest, b"")):
                raise WireError("the run's synchronizer does not have this version any more")
            return memoryview(data)[request.offset : request.offset + CHUNK_BYTES]  # copies would pile up for a slow reader
        if not isinstance(request, m.RegisterSite) or any(known.link is link for known in self.sites.values()):
            return await calls.refuse(link, request, payload)
        site, layout = request.site, self.layout()
        if layout is None or site.name in self.sites:
            raise WireError("the run has no model yet" if layout is None else "the run still has my former connection")
        if self._failed[site.name] >= FAILURES:
            raise WireError(f"my sums have failed {FAILURES} times in a row; see `plesio log`, and start me again")
        own = bool(request.proof) and hmac.compare_digest(request.proof.encode(), self.own_proof.encode())
        self.sites[site.name] = KnownSite(site, link, SiteLink(site.name, listens=False), own)
        self._changed.set()
        asyncio.get_running_loop().call_soon(self.on_change)
        return layout.to_json().encode()

    def _parents(self, names: Collection[str]) -> dict[str, str]:
        chosen = "star" if time.monotonic() < self._star_until_s else self.topology
        return topology.parents(chosen, [self.sites[name].measured for name in names])

    def publish(self, digest: str, payload: bytes, names: Collection[str]) -> dict[str, m.StoredVersion]:
        """Keep a version for these regional synchronizers. Return what each one's learners get instead of the payload."""
        self._payloads.pop(digest, None)
        while self._payloads and (len(self._payloads) >= VERSIONS or sum(map(len, self._payloads.values())) > KEPT_BYTES):
            del self._payloads[next(iter(self._payloads))]
        self._payloads[digest] = payload
        parents = self._parents(names)
        paths = {name: tuple(self.sites[above].site for above in topology.path(parents, name)) for name in names}
        return {name: m.StoredVersion(digest, len(payload), path) for name, path in paths.items()}

    async def sum(
        self, version: Version, span: Range, pushes: Sequence[Stored], codec: str, stream: str, limit: float = math.inf
    ) -> Tensor:
        """Return the weighted sum of one range of stored pushes. Raises WireError, which names the failed region.

        `limit`: the largest magnitude that the sum of one regional synchronizer may have.
        """
        names, layout = {stored.site for stored, *_ in pushes}, self.layout()
        if not names <= self.sites.keys():
            raise WireError("its regional synchronizer is gone")
        assert layout is not None
        parents, total = self._parents(names), sums.zeros(span[1] - span[0], layout)

        def below(parent: str) -> tuple[m.Subtree, ...]:
            own = {name: tuple(x[1:] for x in pushes if x[0].site == name) for name in names if parents[name] == parent}
            return tuple(m.Subtree(self.sites[name].site, terms, below(name)) for name, terms in sorted(own.items()))

        trees = [(self.sites[tree.site.name].link, tree) for tree in below(ROOT)]

        async def add_chunk(start: int) -> None:
            chunk = start, min(span[1], start + CHUNK_VALUES)
            requests = [(link, m.SumChunk(version, tree, span, chunk, codec, stream)) for link, tree in trees]
            for part in await calls.in_window(ask, requests):  # in a fixed order, so that the rounding is the same
                total[chunk[0] - span[0] : chunk[1] - span[0]] += part

        async def ask(call: tuple[CallLink, m.SumChunk]) -> Tensor:
            link, request = call
            try:
                sums.add_packet(await link.call(request), part := sums.zeros(request.chunk[1] - request.chunk[0], layout))
                if (largest := float(part.abs().max())) > limit:
                    raise CodecError(f"its sum has the value {largest:.3g}, but the limit is {limit:.3g}")
            except (WireError, CodecError) as error:
                failed.setdefault(request.tree.site.name, request.tree)
                raise WireError(f"region {request.tree.site.region}: {error}") from error
            return part

        failed: dict[str, m.Subtree] = {}
        try:
            await calls.in_window(add_chunk, range(*span, CHUNK_VALUES))
        finally:
            for tree in failed.values():
                self._blame(tree)
        for name in names:
            del self._failed[name]
        return total

    def _blame(self, tree: m.Subtree) -> None:
        """After a failed sum, change to a star. In a star, count the failure against its regional synchronizer."""
        if tree.below:
            self._star_until_s = time.monotonic() + MEASURE_S
            self._changed.set()
            return
        name = tree.site.name
        self._failed[name] += 1
        if self._failed[name] >= FAILURES and name in self.sites:
            self.sites[name].link.channel.abort()

    async def keep_measuring(self) -> None:
        """Choose the topology, and report it, until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MEASURE_S):
                    await self._changed.wait()
            self._changed.clear()
            if (spec := self.versions.spec) is None or (layout := self.layout()) is None:
                continue
            if spec.topology != "star":
                await calls.in_window(self._check_listens, list(self.sites.values()))
            if spec.topology != "auto" or sum(known.measured.listens for known in self.sites.values()) < 2:
                self.topology = spec.topology.replace("auto", "star")
            else:
                bits = BITS.get(sums.codec_like(spec.downlink), 8 * layout.dtype.itemsize)
                with contextlib.suppress(WireError):  # then a link has closed, and the next turn measures the others
                    await self._measure(layout.numel * bits / 8 / spec.schedule.phases[-1].strategy.fragments)
            regions = tuple(sorted(known.site.region for known in self.sites.values()))
            self.tell(s.RegionsSeen(regions, "star" if time.monotonic() < self._star_until_s else self.topology))

    async def _check_listens(self, known: KnownSite) -> None:
        """Find out whether all other regional synchronizers can connect to this one."""
        listens, others = False, [other.link for other in self.sites.values() if other is not known]
        with contextlib.suppress(WireError):
            await calls.in_window(lambda link: link.call(m.ReachSite(known.site)), others)
            listens = True
        known.measured = known.measured._replace(listens=listens)

    async def _measure(self, size_bytes: float) -> None:
        """Measure each link alone. Then measure all together, which shows the speed of this machine's own link."""
        sites, sizes = list(self.sites.values()), []
        for known in sites:
            round_trip_s, size = min([await _echo_s([(known.link, 0)]) for _ in range(3)]), CHUNK_BYTES
            while (spent_s := await _echo_s([(known.link, size)]) - round_trip_s) < ECHO_S and size < ECHO_BYTES:
                size *= 2
            known.measured = known.measured._replace(bytes_per_s=2 * size / max(spent_s, 1e-6), round_trip_s=round_trip_s)
            sizes.append((known.link, size))
        measured = [known.measured for known in sites]
        peers = [known.link.channel.peer for known in sites]  # a site on this machine does not use the machine's link
        far = [i for i, peer in enumerate(peers) if address_towards(peer) != peer] or list(range(len(sites)))
        spent_s = await _echo_s([sizes[i] for i in far]) - max(measured[i].round_trip_s for i in far)
        own = max(2 * sum(sizes[i][1] for i in far) / max(spent_s, 1e-6), *(measured[i].bytes_per_s for i in far))
        self.topology = topology.choose(measured, own, size_bytes)


async def _echo_s(echoes: Sequence[tuple[CallLink, int]]) -> float:
    """Return how long it takes to send this many bytes over each link at once, and to get them back."""
    payloads = [(link, os.urandom(size)) for link, size in echoes]
    began_s = time.monotonic()
    await calls.in_window(lambda echo: echo[0].call(m.Echo(), echo[1]), payloads)
    return time.monotonic() - began_s
