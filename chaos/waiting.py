"""Wait for a condition with a limit, and find free ports. Used by all tests with real processes."""

from __future__ import annotations

import itertools
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

POLL_S = 0.02
# Neither outgoing connections nor the runs of a pool use these ports.
FIRST_PORT, PORTS = 10_000, 10_000
_PAIR = itertools.count(os.getpid() * 100)  # numbers of port pairs to try; each process begins with another one


class Hung(Exception):
    """A condition did not become true in time, or a process did not end in time."""


def wait_for(condition: Callable[[], Any], what: str, seconds: float = 150.0) -> Any:
    """Call `condition` until its result is true, and return this result. Raises Hung after `seconds`.

    `what`: the condition in words, for the error message.
    """
    until_s = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() > until_s:
            raise Hung(f"this did not happen within {seconds:.0f} s: {what}")
        time.sleep(POLL_S)
    return found


def wait_printed(text: str) -> None:
    """Wait until this process has printed `text` to stderr. The test must use pytest's fixture `capsys`.

    A loop must not call `capsys.readouterr`, because that loses what another thread prints during the call.
    """
    wait_for(lambda: text in sys.stderr.getvalue(), f"{text!r} is printed")  # type: ignore[union-attr]


def free_port() -> int:
    """Find two consecutive free ports, and return the first. The system never uses them for outgoing connections."""
    while True:
        port = FIRST_PORT + 2 * next(_PAIR) % PORTS
        with socket.socket() as one, socket.socket() as two:
            try:
                one.bind(("127.0.0.1", port))
                two.bind(("127.0.0.1", port + 1))
            except OSError:
                continue
            return port


@contextmanager
def kept_port() -> Iterator[int]:
    """Reserve a port until the `with` block ends. plesio's servers can still listen on it, because they set SO_REUSEADDR."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield int(reservation.getsockname()[1])
