"""Decides which task a message becomes, and what the ingress publishes before it acks the message. Pure."""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

import msgspec

from plesio.errors import UserError
from plesio.values.json_values import MAX_JSON_BYTES, TooLarge, from_json, to_json

INVALID = "invalid"  # the kind of failure of a message that cannot become a task
UNREADABLE = "unreadable"  # the only property of a message whose properties cannot be decoded
PERSISTENT = 2
MAX_REPLY_BYTES = 64 << 20  # by default, a reader with pika closes its connection at a larger message
MAX_TEXT = 1000  # characters in the reason for a failure, and in a header that is copied
MAX_HEADERS = 20
MAX_ITEMS = 1_000_000  # the most values in a JSON body; more could delay all other messages for minutes
_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
ROUTING = ("CC", "BCC")  # the broker sends a message to the queues in these headers, so a copy has none of them
# The copy of a failed message has no `expiration`, and no `user_id`, which the broker would refuse.
COPIED = ("message_id", "correlation_id", "reply_to", "content_type", "content_encoding", "type", "app_id", "timestamp")


@dataclass(frozen=True)
class AmqpMessage:
    """A message from or to a queue. `properties`: AMQP's basic properties, by the names that pika uses."""

    queue: str
    body: bytes
    properties: dict[str, Any]

    @property
    def headers(self) -> dict[str, Any]:
        return self.properties.get("headers") or {}

    def fingerprint(self) -> bytes:
        """Return a digest that is the same in each delivery. It leaves out the headers, which the broker changes."""
        return hashlib.sha256(ascii([self.properties.get(name) for name in COPIED]).encode() + self.body).digest()

    def bare(self) -> AmqpMessage:
        """Return the message with only its body and its ids."""
        ids = {name: self.properties.get(name) for name in ("message_id", "correlation_id")}
        return AmqpMessage(self.queue, self.body, ids)


@dataclass(frozen=True, kw_only=True)
class IngressRoute:
    """The settings of `plesio rabbitmq`. `options`: keyword arguments for `Client.submit`."""

    source: str
    fn: str
    replies: str
    failed: str
    reply_to: str = ""
    raw: bool = False
    allow_repeats: bool = False
    window: int = 256
    options: dict[str, Any] = field(default_factory=dict)

    def check(self) -> None:
        """Raise UserError if the names of the queues cannot work."""
        names = {self.source, self.replies, self.failed}
        if len(names) < 3 or not all(0 < len(name.encode()) < 256 for name in names):
            raise UserError("the queue, --replies and --failed need three different names of 1 to 255 bytes")

    def argument(self, message: AmqpMessage) -> Any:
        """Return the function's only argument. Raises UserError if the message cannot become a task."""
        if message.properties.get(UNREADABLE):
            raise UserError("the message's properties are damaged, or its headers are nested too deeply; check its sender")
        if not message.properties.get("message_id") and not self.allow_repeats:
            raise UserError("the message has no message_id; set one, or start the ingress with --allow-repeats")
        wanted = message.properties.get("reply_to")
        if wanted and wanted != self._reply_queue(message):
            is_own = wanted in (self.source, self.failed)
            mend = "name a queue that the ingress does not use" if is_own else "give the ingress a matching --reply-to"
            raise UserError(f"reply_to {wanted!r} is not allowed; remove it, or {mend}")
        if len(message.body) > MAX_JSON_BYTES:
            raise UserError(f"the body is larger than {MAX_JSON_BYTES >> 20} MiB; send a file's path or URL instead")
        if not self.raw and _has_too_many_items(message.body):
            raise UserError(f"the body has over {MAX_ITEMS:,} values; send a file's path, or start the ingress with --raw")
        try:
            return message.body if self.raw else from_json(msgspec.json.decode(message.body))
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise UserError(f"the body is not JSON ({error}); send JSON, or start the ingress with --raw") from error

    def key(self, message: AmqpMessage, virtual_host: str) -> str:
        """Return the task's key. It covers the body, so a message with a reused id never gets another message's result."""
        id = message.properties.get("message_id")
        identity = ascii((virtual_host, self.source, self.fn, self.raw, id)).encode()
        return hashlib.sha256(identity + message.body).hexdigest() if id else ""

    def on_result(self, message: AmqpMessage, result: Any) -> list[AmqpMessage]:
        """Return what to publish for a task's result. Raises UserError if JSON cannot hold the result."""
        try:
            reply = self._reply(message, {"result": to_json(result)})
            if len(reply.body) > MAX_REPLY_BYTES:  # JSON writes a character with up to 12 bytes
                raise TooLarge
        except (TooLarge, ValueError) as error:
            raise UserError("the result is too large for a reply; write it to a file and return the path") from error
        return [reply]

    def on_failure(self, message: AmqpMessage, kind: str, reason: str) -> list[AmqpMessage]:
        """Return what to publish for a failure: a copy of the message with the reason, and a reply."""
        plain = [
            (name, value)
            for name, value in message.headers.items()
            if (isinstance(value, str) and len(value) <= MAX_TEXT) or (isinstance(value, int) and abs(value) < 1 << 63)
        ]
        headers = dict([x for x in plain if x[0] not in ROUTING][:MAX_HEADERS]) | {"plesio-error": f"{kind}: {reason}"}
        copied = {name: message.properties.get(name) for name in COPIED}
        copy = AmqpMessage(self.failed, message.body, copied | {"headers": headers, "delivery_mode": PERSISTENT})
        return [copy, self._reply(message, {"error": {"kind": kind, "message": reason}})]

    def _reply(self, message: AmqpMessage, content: dict[str, Any]) -> AmqpMessage:
        id = message.properties.get("message_id")
        properties = {
            "message_id": id, "correlation_id": message.properties.get("correlation_id") or id,
            "content_type": "application/json", "delivery_mode": PERSISTENT,
        }  # fmt: skip
        return AmqpMessage(self._reply_queue(message), json.dumps(content).encode(), properties)

    def _reply_queue(self, message: AmqpMessage) -> str:
        wanted = message.properties.get("reply_to")
        if (
            isinstance(wanted, str)
            and wanted not in ("", self.source, self.failed)
            and fnmatchcase(wanted, self.reply_to)
        ):
            return wanted
        return self.replies


def _has_too_many_items(body: bytes) -> bool:
    """Return whether a JSON text has more than MAX_ITEMS commas and opening brackets outside of its strings."""

    def is_over(text: bytes) -> bool:
        return sum(map(text.count, b",[{")) > MAX_ITEMS

    return is_over(body) and is_over(_STRING.sub(b"", body, 2 * MAX_ITEMS))


def short_reason(text: str) -> str:
    """Return the last line of an error. A whole traceback would show the function's code to publishers."""
    return text.strip().rpartition("\n")[2][:MAX_TEXT].encode(errors="backslashreplace").decode()
