"""Encodes typed messages as the bodies of frames, and decodes them."""

from __future__ import annotations

from typing import Any

import msgspec

from plesio.errors import UnknownMessage, WireError


class WireMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base class of messages that the coordinator's core neither receives nor sends, such as metrics."""


class MessageTables:
    """Encodes and decodes a protocol's messages. `directions` and `may_send`: the types for each direction and role."""

    def __init__(self, directions: dict[str, Any], may_send: dict[str, tuple[type, ...]]) -> None:
        self.encode = msgspec.msgpack.Encoder().encode
        self.may_send = may_send
        self._decode = {name: msgspec.msgpack.Decoder(types).decode for name, types in directions.items()}

    def decode(self, direction: str, body: bytes | memoryview) -> Any:
        """Return the message in a frame's body. `direction`: a key of `directions`. Raises WireError for an invalid body."""
        try:
            return self._decode[direction](body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise UnknownMessage(f"the frame does not contain a message of this protocol: {error}") from error

    def check_role(self, role: str, message: object) -> None:
        """Raise WireError when `role` may not send this message."""
        if not isinstance(message, self.may_send.get(role, ())):
            raise WireError(f"a {role} may not send {type(message).__name__}")
