"""The messages of a pool's bulk channels. A channel carries one transfer at a time.

Upload: PutSegment, a reply, parts, a reply with the segment's name. Download: GetSegment, a reply, parts.
A part is a frame with a payload and an empty body.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from plesio.wire.typed import MessageTables, WireMessage

Size = Annotated[int, msgspec.Meta(gt=0)]


class PutSegment(WireMessage, frozen=True):
    """A peer asks for room for a new segment."""

    size_bytes: Size


class GetSegment(WireMessage, frozen=True):
    """A peer asks for a range of a segment."""

    name: str
    offset: Annotated[int, msgspec.Meta(ge=0)]
    size_bytes: Size


class TransferReply(WireMessage, frozen=True):
    """The pool's answer. `error`: why the pool refuses the transfer. `name`: the name of an uploaded segment."""

    error: str = ""
    name: str = ""


_tables = MessageTables({"to": PutSegment | GetSegment, "from": TransferReply}, {})
encode, decode = _tables.encode, _tables.decode
