"""The tensors of a regional synchronizer: its learners' pushes and their sums, and the work that its learners share."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import torch
from torch import Tensor

from plesio import codecs
from plesio.codecs.packets import Packet, parse_packet
from plesio.errors import CodecError
from plesio.records import Version
from plesio.training.core.versions import MAX_HELD_PER_LEARNER
from plesio.training.regions import messages as m
from plesio.training.synchronizer.outer_state import GROWTH, largest_in
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.flat import Layout, Range
from plesio.training.tensors.updates import Update

MAX_LEARNERS = 256
TENSOR_COST = 256  # an empty tensor takes about as much memory as this many values
CODECS = ("none", "int8", "int4")


def codec_like(text: str) -> str:
    """Return the codec for sums and shared work in a run whose versions have this codec."""
    return text if text in CODECS else "int8"


def encode(values: Tensor, text: str) -> Packet:
    if text not in CODECS:
        raise CodecError(f"a regional synchronizer has only the codecs {', '.join(CODECS)}")
    codec = codecs.parse(text)
    return codec.encode(values, codec.init(values))[0]


def add_packet(data: bytes | memoryview, into: Tensor) -> None:
    """Add a received packet to a tensor. Raises CodecError unless it has the tensor's shape, and is finite."""
    codecs.accumulate(_checked(data, tuple(into.shape)), into, 1.0)


def check_shift(reply: bytes | memoryview, work: bytes) -> None:
    """Raise CodecError if the reply to ShareWork has a wrong shape or codec, NaN or Inf, or a value that is far too large.

    `work`: the packet that this learner has sent. The reply is not trusted, because anyone with the token can share work.
    """
    own = parse_packet(work)
    span = 0, own.shape[0]
    largest = largest_in(Update({span: _checked(reply, own.shape)}))
    if largest > GROWTH and largest > GROWTH * largest_in(Update({span: own})):
        raise CodecError(f"it contains the value {largest:.3g}, which is far too large")


def _checked(data: bytes | memoryview, shape: tuple[int, ...]) -> Packet:
    packet = parse_packet(data)
    if packet.shape != shape or any(name not in CODECS for name, _ in packet.stages):  # before it is decoded
        raise CodecError("a packet has another shape or codec than was requested")
    if not codecs.is_finite(packet):
        raise CodecError("a packet contains NaN or Inf")
    return packet


def zeros(size: int, layout: Layout) -> Tensor:
    return torch.zeros(size, dtype=torch.promote_types(layout.dtype, torch.float32))


class RangeCache:
    """Tensors for ranges of the model, which are valid for one `key`. Peers can invent ranges, so the size is limited.

    Real ranges do not overlap, so they fit. A full cache begins anew.
    """

    def __init__(self, key: Hashable, layout: Layout) -> None:
        self.key = key
        self.tensors: dict[Range, Tensor] = {}
        self._limit = 2 * layout.numel + 1024 * TENSOR_COST
        self._used = 0

    def put(self, span: Range, values: Tensor) -> None:
        if span not in self.tensors:
            cost = values.numel() + TENSOR_COST
            if self._used + cost > self._limit:
                self.tensors, self._used = {}, 0
            self._used += cost
        self.tensors[span] = values


class RegionalSums:
    """Keeps the newest pushes of each learner, and adds them up. Owned by one thread."""

    def __init__(self, name: str, layout: Layout) -> None:
        self.name = name
        self.layout = layout
        self._pushes: dict[str, dict[str, Update]] = {}  # learner -> digest -> push; oldest first
        self._sums = RangeCache(None, layout)  # the sums of the newest round
        self._errors = RangeCache("", layout)  # the codec's error in each chunk of the newest stream

    def store(self, learner: str, data: bytes | memoryview) -> m.StoredPush:
        """Check a push, and keep it. Raises CodecError."""
        update = Update.from_bytes(data, self.layout.numel)
        if update.rows or any(stop > self.layout.numel for _, stop in update.packets):
            raise CodecError("the push does not fit the model")
        if not all(map(codecs.is_finite, update.packets.values())):
            raise CodecError("a push contains NaN or Inf")
        own = [*self._pushes.pop(learner, {}).items(), (digest(data), update)]
        self._pushes[learner] = dict(own[-MAX_HELD_PER_LEARNER:])
        if len(self._pushes) > MAX_LEARNERS:
            del self._pushes[next(iter(self._pushes))]
        return m.StoredPush(self.name, tuple(update.packets), largest_in(update))

    def chunk(self, request: m.SumChunk, below: Sequence[bytes | memoryview]) -> bytes:
        """Return an encoded chunk of the sum. `below`: the same chunk from the synchronizers below. Raises CodecError."""
        (first, last), (start, stop) = request.span, request.chunk
        if not first <= start < stop <= last <= self.layout.numel:
            raise CodecError("the requested chunk lies outside of the model")
        if self._sums.key != request.version:
            self._sums = RangeCache(request.version, self.layout)
        if self._errors.key != request.stream:
            self._errors = RangeCache(request.stream, self.layout)
        if request.span not in self._sums.tensors:
            self._sums.put(request.span, self._sum(request))
        total = self._sums.tensors[request.span][start - first : stop - first] + self._errors.tensors.get(request.chunk, 0.0)
        for data in below:
            add_packet(data, total)
        data = (packet := encode(total, request.codec)).to_bytes()
        if request.codec != "none":
            self._errors.put(request.chunk, codecs.encoding_error(codecs.parse(request.codec), packet, total))
        return data

    def _sum(self, request: m.SumChunk) -> Tensor:
        known = {code: update for own in self._pushes.values() for code, update in own.items()}
        total = zeros(request.span[1] - request.span[0], self.layout)
        for code, factor in request.tree.pushes:
            if code not in known or request.span not in known[code].packets:
                raise CodecError("the regional synchronizer lacks one of the pushes of this round")
            codecs.accumulate(known[code].packets[request.span], total, factor)
        return total


class RegionalWork:
    """The newest work that each learner of the region has shared. Owned by one thread."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self._work: dict[Hashable, tuple[Version, Tensor]] = {}

    def share(self, learner: Hashable, base: Version, work: Tensor, learners: Sequence[Hashable]) -> Tensor:
        """Return how far a learner must move its model, so that it is the base with the region's mean work. (n,)

        `work`: (n,), the learner's delta that its base lacks. Work on another base counts as zero, because it may be merged.
        """
        self._work = {name: self._work[name] for name in learners if name in self._work} | {learner: (base, work)}
        shift = work.clone()
        for other_base, other in self._work.values():
            if other_base == base:
                shift.sub_(other, alpha=1 / len(learners))
        return shift
