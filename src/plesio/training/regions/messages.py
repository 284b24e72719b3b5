"""The requests between learners, regional synchronizers and the run's synchronizer. A reply's result is its payload."""

from __future__ import annotations

from typing import Annotated

import msgspec

from plesio.records import Version
from plesio.wire.calls import CallProtocol
from plesio.wire.typed import WireMessage

ROLE = "regional"
EVERYWHERE = ("0.0.0.0", "::")  # noqa: S104
NAME_PATTERN = r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,59}\Z"
RegionName = Annotated[str, msgspec.Meta(pattern=NAME_PATTERN)]
ShortText = Annotated[str, msgspec.Meta(max_length=64)]  # each node of a tree gets a copy, so it must be small
Offset = Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class Site(msgspec.Struct, frozen=True, array_like=True):
    """A regional synchronizer. Each process has a new `name`."""

    name: RegionName
    region: RegionName
    host: Annotated[str, msgspec.Meta(pattern=r"\A[\w.:%-]{1,255}\Z")]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]

    def address(self, root_host: str) -> tuple[str, int]:
        """Return where to connect. A host in EVERYWHERE stands for the machine of the run's synchronizer."""
        return root_host if self.host in EVERYWHERE else self.host, self.port


class RegisterSite(WireMessage, frozen=True):
    """To the run's synchronizer: learners of this region may use me. The reply is the model's layout.

    `proof`: shows that the run's own command has started this process; see core/names.py.
    """

    site: Site
    proof: str = ""


class Echo(WireMessage, frozen=True):
    """To a regional synchronizer: return the payload, so that the link can be measured."""


class ReachSite(WireMessage, frozen=True):
    """To a regional synchronizer: check that you can connect to this one. `asks`: false if you should be that one."""

    site: Site
    asks: bool = True


class StorePush(WireMessage, frozen=True):
    """Learner to regional synchronizer: keep the payload until its round closes. The reply is a StoredPush."""

    learner: Annotated[str, msgspec.Meta(max_length=80)]


class StoredPush(msgspec.Struct, frozen=True, array_like=True):
    """Replaces the payload of a push that is at the regional synchronizer `site`. `largest`: its largest absolute value."""

    site: str
    ranges: tuple[tuple[int, int], ...]
    largest: Annotated[float, msgspec.Meta(ge=0)]


class Subtree(msgspec.Struct, frozen=True, array_like=True):
    """What a regional synchronizer adds up: its pushes, each as (digest, factor), and the sums of the subtrees `below`."""

    site: Site
    pushes: tuple[tuple[str, float], ...]
    below: tuple[Subtree, ...]


class SumChunk(WireMessage, frozen=True):
    """To a regional synchronizer: return one chunk of the weighted sum for a version, as a packet of this codec.

    `span`: the range of the model that the pushes contain. `chunk`: a part of it. `stream`: while this stays the same,
    the codec's error is added to the next sum.
    """

    version: Version
    tree: Subtree
    span: tuple[Offset, Offset]
    chunk: tuple[Offset, Offset]
    codec: ShortText
    stream: ShortText


class StoredVersion(msgspec.Struct, frozen=True, array_like=True):
    """Replaces the payload of a version. `path`: the regional synchronizers between the learner and the run's one."""

    digest: str
    size_bytes: int
    path: tuple[Site, ...]


class FetchChunk(WireMessage, frozen=True):
    """Return the chunk at `offset` of the version with this digest. `above`: whom to ask for it, in order."""

    digest: str
    offset: Offset
    above: tuple[Site, ...]


class ShareWork(WireMessage, frozen=True):
    """Learner to regional synchronizer: the payload is my work that `base` lacks. The reply is `RegionalWork.share`."""

    base: Version
    codec: str


SiteRequest = RegisterSite | Echo | ReachSite | StorePush | SumChunk | FetchChunk | ShareWork
CALLS = CallProtocol(ROLE, SiteRequest)
encode = CALLS.tables.encode
