"""A listening socket that stays calm, and tells the user, when its process has no free file descriptor.

After such an error, asyncio tries to accept a hundred more times. For each try, it logs a traceback and schedules a retry.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import sys
import time
from collections.abc import Callable
from typing import Any

OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
SAY_AGAIN_S = 60.0


class CannotAccept(OSError):
    """A lack of resources that a ListeningSocket has reported already."""


class ListeningSocket(socket.socket):
    """Takes over a file descriptor. Owned by one event loop. `on_shortage`: gets each warning that goes to stderr."""

    def __init__(self, fileno: int, on_shortage: Callable[[str], None] = lambda text: None) -> None:
        super().__init__(fileno=fileno)
        self._on_shortage = on_shortage
        self._has_failed = False  # whether the last call of `accept` raised CannotAccept
        self._said_s = float("-inf")

    def accept(self) -> tuple[socket.socket, Any]:
        if self._has_failed:
            self._has_failed = False
            raise BlockingIOError  # this ends asyncio's tries; its one retry follows after a second
        try:
            return self._next_connection()
        except OSError as error:
            if error.errno not in OUT_OF_RESOURCES:
                raise
            self._has_failed = True
            asyncio.get_running_loop().set_exception_handler(_log_other_errors)
            if time.monotonic() - self._said_s >= SAY_AGAIN_S:
                self._said_s = time.monotonic()
                print(f"warning: {(text := _explain(error))}", file=sys.stderr, flush=True)
                self._on_shortage(text)
            raise CannotAccept(*error.args) from None

    def _next_connection(self) -> tuple[socket.socket, Any]:
        return super().accept()


class SharedListeningSocket(ListeningSocket):
    """A ListeningSocket for a socket that its owner still uses. Closing it closes that socket, too."""

    def __init__(self, original: socket.socket, on_shortage: Callable[[str], None]) -> None:
        super().__init__(os.dup(original.fileno()), on_shortage)
        self._original = original
        original.setblocking(False)

    def _next_connection(self) -> tuple[socket.socket, Any]:
        return self._original.accept()

    def close(self) -> None:
        super().close()
        self._original.close()


def _explain(error: OSError) -> str:
    advice = "free some memory or close some files on its machine"
    if error.errno == errno.EMFILE:
        advice = (
            f"its limit is {os.sysconf('SC_OPEN_MAX')}, and each connection needs one. "
            "End some clients or workers, or raise the limit with `ulimit -n` and start the command again"
        )
    return f"process {os.getpid()} cannot accept connections, so new peers wait: {error.strerror}; {advice}"


def _log_other_errors(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    if not isinstance(context.get("exception"), CannotAccept):
        loop.default_exception_handler(context)
