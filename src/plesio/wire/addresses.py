"""Lists of addresses, such as "A:7710,B:7710": a coordinator and its standbys. Only the leader accepts connections.

A list is split at its last colon, like one address. So each (host, port) can hold a list, here ("A:7710,B", 7710).
A peer leaves a coordinator when another one answers with a higher epoch. So it never leaves one that is only slow.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Callable

from plesio.errors import AccessRefused, PlesioError, UserError, WireError

PROBE_S = 0.3  # the pause between two attempts to connect to a standby

HostPort = tuple[str, int]


def is_list(host: str) -> bool:
    """Return whether `host` is the first part of a list of addresses."""
    return "," in host and not host.startswith("/")


def split(host: str, port: int) -> list[HostPort]:
    """Return the addresses of a list, or the only address. Raises UserError if one of them is not HOST:PORT."""
    parts = [part.strip().rpartition(":") for part in f"{host}:{port}".split(",")]
    if not all(name and number.isdecimal() and int(number) < 65536 for name, _, number in parts):
        raise UserError(f"'{host}:{port}' is not a list of addresses; write HOST:PORT,HOST:PORT")
    return [(name.strip("[]"), int(number)) for name, _, number in parts]


def stop_listening(listener: socket.socket) -> None:
    """Refuse connections, as a standby must, until a server starts on this TCP socket."""
    address = listener.getsockname()
    with contextlib.suppress(OSError):  # the socket does not listen
        listener.shutdown(socket.SHUT_RD)
    with contextlib.suppress(OSError):  # the socket has lost its port only if the system chose the port
        listener.bind(address)


class LeaderSearch:
    """Finds the leader for one connection. `probe`: authenticates at an address and returns the server's epoch."""

    def __init__(self, addresses: list[HostPort], probe: Callable[[HostPort], int]) -> None:
        self._addresses = list(dict.fromkeys(addresses))
        self._probe = probe

    def find(self) -> HostPort:
        """Return the address that answers first. Raises AccessRefused or WireError when each address has failed once."""
        answers: queue.SimpleQueue[tuple[HostPort, Exception | None]] = queue.SimpleQueue()
        done = threading.Event()

        def ask(address: HostPort) -> None:
            while not done.is_set():
                try:
                    self._probe(address)
                    answers.put((address, None))
                except (OSError, ValueError, PlesioError) as error:
                    answers.put((address, error))
                done.wait(PROBE_S)

        _in_threads(ask, self._addresses)
        errors: dict[HostPort, Exception] = {}
        try:
            while len(errors) < len(self._addresses):
                address, error = answers.get()
                if error is None:
                    return address
                errors[address] = error
        finally:
            done.set()
        reasons = "; ".join(f"{host}:{port}: {errors[host, port]}" for host, port in self._addresses)
        raise next((e for e in errors.values() if isinstance(e, AccessRefused)), WireError(f"none leads: {reasons}"))

    def watch(self, leader: HostPort, epoch: int, closed: Callable[[], bool], leave: Callable[[], object]) -> None:
        """Call `leave` from another thread when a successor of this leader answers. Stop when `closed()` is true."""

        def ask(address: HostPort) -> None:
            time.sleep(PROBE_S)
            while not closed():
                with contextlib.suppress(OSError, ValueError, PlesioError):
                    if self._probe(address) > epoch and not closed():
                        leave()
                        return
                time.sleep(PROBE_S)

        _in_threads(ask, [address for address in self._addresses if address != leader])


def _in_threads(ask: Callable[[HostPort], None], addresses: list[HostPort]) -> None:
    for address in addresses:
        threading.Thread(target=ask, args=(address,), name="plesio-leader-search", daemon=True).start()
