"""The messages between a follower and the synchronizer. Followers never connect to the coordinator."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from plesio.records import Version
from plesio.training.protocol import LoggedNumbers
from plesio.wire.handshake import FOLLOWER
from plesio.wire.resumable import MessagePart, PartialMessage
from plesio.wire.typed import MessageTables, WireMessage

ROLE = FOLLOWER
Stream = Literal["newest", "committed"]
STREAMS: tuple[Stream, ...] = ("newest", "committed")


class WeightsLabel(msgspec.Struct, frozen=True, array_like=True):
    """Says which weights an image contains; see images.py."""

    id: str  # images with equal ids are equal
    version: Version
    final: bool = False  # whether these weights are the result of the finished run


class FollowRun(WireMessage, frozen=True):
    """Follower to synchronizer, once on each connection: send the weights of these streams."""

    have: dict[Stream, WeightsLabel | None]
    frozen: str = ""  # the digest of the frozen parameters that the follower has received last
    partial: PartialMessage = PartialMessage()


class NewWeights(WireMessage, frozen=True):
    """Synchronizer to follower: the next weights of a stream. `kind` says what the payload is.

    'image': a whole image. 'delta': the encoded change that learners get, too. 'difference': see `images.difference`.
    """

    stream: Stream
    label: WeightsLabel
    kind: Literal["image", "delta", "difference"]
    base: str = ""  # the id of the image that the payload changes
    buffers: bytes = b""  # with a delta: see VersionMade
    more: bool = False  # whether the next change follows at once; otherwise the synchronizer waits for WeightsTaken


class FrozenWeights(WireMessage, frozen=True):
    """Synchronizer to follower: the payload is a safetensors file with the frozen parameters of the next image."""


class WeightsTaken(WireMessage, frozen=True):
    """Follower to synchronizer: send the next weights. So no old versions wait in the buffers of a slow link."""


class RunOver(WireMessage, frozen=True):
    """Synchronizer to follower: the run is finished. Its result follows, if the link is fast enough."""


class FollowerReport(WireMessage, frozen=True):
    """Follower to synchronizer: numbers for the run's report. The synchronizer returns the message as a receipt."""

    number: Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]  # the measured version
    values: LoggedNumbers


_tables = MessageTables(
    {
        "up": FollowRun | WeightsTaken | FollowerReport,
        "down": MessagePart | NewWeights | FrozenWeights | RunOver,
    },
    {},
)
encode, decode = _tables.encode, _tables.decode
