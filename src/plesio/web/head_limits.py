"""Limits the head of an HTTP request, which the server reads before it can check a token.

Each header costs about 100 bytes of objects, so the number of headers needs a limit, too.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import h11
from h11._receivebuffer import ReceiveBuffer
from uvicorn.protocols.http.h11_impl import H11Protocol

from plesio.web.idle_connections import IdleTimeout

MAX_HEAD_BYTES, MAX_HEADERS = 64 << 10, 100
LARGE_HEAD = f"a request may have {MAX_HEADERS} headers, with {MAX_HEAD_BYTES >> 10} KiB in all; send fewer or shorter ones"
MAX_UNREAD_BYTES = 1 << 20  # of requests that a client has sent before it got the answers to earlier ones
FREE_CHUNKS, CHUNK_BYTES = 1000, 64  # after FREE_CHUNKS, a body's chunks must have CHUNK_BYTES on average
HEAD_END = re.compile(rb"\n\r?\n")
AMBIGUOUS_LINE = re.compile(rb"(?<!\r)\n(?<!\A\n)|\A\n\Z|\n[ \t]")  # the first LF may follow a CR that was read earlier
MAX_SPACES = MAX_CHUNK_LINE_BYTES = 256
AMBIGUOUS_EXTENSION = re.compile(rb'"|\r[^\n]')  # a proxy could end the chunk's first line elsewhere


class CheckedBuffer(ReceiveBuffer):
    """Checks lines before h11 parses them. Its regular expressions need quadratic time for a long row of spaces."""

    def __init__(self, refuse: Callable[[str], None]) -> None:
        super().__init__()
        self._refuse = refuse

    def maybe_extract_next_line(self) -> bytearray | None:
        line = super().maybe_extract_next_line()
        if line and (len(line) > MAX_CHUNK_LINE_BYTES or AMBIGUOUS_EXTENSION.search(line)):
            self._refuse("a chunk's extension is too long, or has a quote or a CR; send the chunks without extensions")
        return line

    def maybe_extract_lines(self) -> list[bytearray] | None:
        lines = super().maybe_extract_lines()  # of a head, or of the trailers of a chunked body
        if lines and len(lines) > MAX_HEADERS + 1:
            self._refuse(LARGE_HEAD)
        if lines and any(b" " * (MAX_SPACES + 1) in line.replace(b"\t", b" ") for line in lines):
            self._refuse(f"a header has more than {MAX_SPACES} spaces in a row; remove them")
        return lines


class LimitedParser(h11.Connection):
    """A parser that refuses a large head, and a request whose length a proxy could read in another way."""

    reason = ""
    _credit_bytes = 0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._receive_buffer = CheckedBuffer(self._refuse)

    def next_event(self) -> Any:
        unread = self.trailing_data[0]
        if self.their_state is h11.IDLE:
            self._check_unread(unread)
            self._credit_bytes = FREE_CHUNKS * CHUNK_BYTES
        event = super().next_event()
        if isinstance(event, h11.Data):
            self._credit_bytes += len(event.data) - CHUNK_BYTES * event.chunk_start
            if self._credit_bytes < 0:
                self._refuse("the body has too many small chunks; send it in larger ones, or with Content-Length")
        is_lines = isinstance(event, h11.Request | h11.EndOfMessage)  # the head, or the trailers of a chunked body
        if is_lines and AMBIGUOUS_LINE.search(unread, 0, len(unread) - len(self.trailing_data[0])):
            self._refuse("each line of a request must end with CR LF, and a header must have only one line")
        if isinstance(event, h11.Request) and {b"content-length", b"transfer-encoding"} <= dict(event.headers).keys():
            self._refuse("a request must not have both Content-Length and Transfer-Encoding; omit one of them")
        return event

    def _check_unread(self, data: bytes) -> None:
        size_bytes = end.start() if (end := HEAD_END.search(data)) else len(data.rstrip(b"\r\n"))
        if size_bytes > MAX_HEAD_BYTES or data.count(b"\n", 0, size_bytes) > MAX_HEADERS:
            self._refuse(LARGE_HEAD)
        if len(data) > MAX_UNREAD_BYTES:
            self._refuse("too many requests wait on this connection; read the answers before you send more")

    def _refuse(self, reason: str) -> None:
        self.reason = reason
        raise h11.RemoteProtocolError(reason)


class LimitedProtocol(IdleTimeout, H11Protocol):
    """A connection of a pool's HTTP process, or of the live page."""

    conn: LimitedParser

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.conn = LimitedParser(h11.SERVER, MAX_HEAD_BYTES)

    def send_400_response(self, msg: str) -> None:
        if self.cycle is not None and not self.cycle.response_complete:
            self.cycle.disconnected = True  # h11 would raise an error for the app's answer
        try:
            super().send_400_response(self.conn.reason or msg)
        except h11.LocalProtocolError:  # the request has an answer already, or its answer may have no body
            self.transport.close()
