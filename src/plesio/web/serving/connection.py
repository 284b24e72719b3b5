"""An HTTP connection of `plesio serve`. Its parser is written in C, and has no limits of its own."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from plesio.web.head_limits import LARGE_HEAD, MAX_HEAD_BYTES, MAX_HEADERS
from plesio.web.idle_connections import IdleTimeout

MAX_PIPELINED, MAX_PIPELINED_BYTES = 16, 64 << 10  # of the requests that wait for the answer to an earlier one
PIECE_BYTES = 16 << 10  # the parser does not tell where a request ends, so the rest of that piece counts for no head


class FastHttpProtocol(IdleTimeout, HttpToolsProtocol):
    """Adds limits for heads and for pipelined requests, ignores trailers, and declines each offer to change the protocol."""

    _head_bytes = 0  # received since the last end of a head or of a part of a body
    _reason = "this is not a valid HTTP request"
    _in_body = False  # whether the parser is within the body of `self.cycle`
    _unanswered: tuple[RequestResponseCycle, ...] = ()

    def data_received(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        for at in range(0, len(data), PIECE_BYTES):
            piece = data[at : at + PIECE_BYTES]
            self._head_bytes += len(piece)
            try:
                while piece:
                    piece = self._parse(piece)
            except httptools.HttpParserError:
                return self._refuse(self._reason)
            if self._head_bytes > MAX_HEAD_BYTES:
                return self._refuse(LARGE_HEAD)
        if self.pipeline and sum(_size_bytes(cycle) for cycle, _ in self.pipeline) > MAX_PIPELINED_BYTES:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        for cycle in self._unanswered:  # uvicorn tells only the newest request
            cycle.disconnected = not cycle.response_complete
            cycle.message_event.set()
        super().connection_lost(exc)

    def on_header(self, name: bytes, value: bytes) -> None:
        if self.cycle is not None and self.cycle.scope is self.scope:
            return  # the head has ended, so this is a trailer; a proxy that removes headers may not have checked it
        if len(self.headers) >= MAX_HEADERS:
            self._stop_parser(LARGE_HEAD)
        super().on_header(name, value)

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        if len(self.url) + _header_bytes(self.headers) > MAX_HEAD_BYTES:
            self._stop_parser(LARGE_HEAD)
        if len(self.pipeline) >= MAX_PIPELINED or self.parser.get_method() == b"CONNECT":
            self._stop_parser(self._reason)
        if not self.parser.should_upgrade():
            super().on_headers_complete()
            self._in_body = True
            self._unanswered = (*(x for x in self._unanswered if not x.response_complete), self.cycle)

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            self._in_body = False
            super().on_message_complete()

    def _parse(self, data: bytes | memoryview) -> bytes:
        """Parse the data, and return the bytes that must be parsed next.

        If a request has an `Upgrade` header, as Java's client sends it, the parser stops after the headers, and would
        mistake the body for the next request. So a new parser gets the same request again, without the `Upgrade` header.
        """
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            lines = [b"%s: %s\r\n" % header for header in self.headers if header[0] != b"upgrade"]
            if len(lines) == len(self.headers):
                raise httptools.HttpParserError from None
            first = b"%s %s HTTP/%s\r\n" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn does; it ignores that data
            return b"".join([first, *lines, b"\r\n", data[upgrade.args[0] :]])
        return b""

    def _stop_parser(self, reason: str) -> None:
        self._reason = reason
        raise httptools.HttpParserError(reason)

    def _refuse(self, reason: str) -> None:
        if any(not cycle.response_complete and not cycle.more_body for cycle in self._unanswered):
            self.transport.abort()  # the client would take the error for the answer to an earlier request
        elif self._in_body and self.cycle.response_started:
            self.transport.close()  # a proxy could take a second answer for that of its next request
        else:
            self.send_400_response(reason)


def _size_bytes(cycle: Any) -> int:
    scope = cycle.scope
    return len(cycle.body) + len(scope["raw_path"]) + len(scope["query_string"]) + _header_bytes(scope["headers"])


def _header_bytes(headers: Iterable[tuple[bytes, bytes]]) -> int:
    return sum(len(name) + len(value) for name, value in headers)
