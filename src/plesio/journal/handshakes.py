"""Ends a TLS handshake with a database if it blocks the event loop.

A stranger on a server's port can send records that OpenSSL skips without returning. The driver's timeout then never fires.
The driver does not show its socket before it has connected, so a thread looks for that socket among the process's files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
from collections.abc import Iterator

LOOK_S, LOOKS = 0.2, 10  # the loop must be blocked at so many looks in a row; a pause of the whole process counts only once
SAY_LOOKS = 50
DEFAULT_PORT = "5432"
BLOCKED = (
    "plesio: this process is blocked while it logs in to its database. A stranger on the database's port can cause that. "
    "If it lasts, end the command with `kill -9`, and start it again with sslmode=verify-full in the URL of --store"
)


@contextlib.contextmanager
def cut_if_blocked(ports: list[str]) -> Iterator[None]:
    """While the event loop is blocked, shut down each connection to these ports that was opened within this block."""
    loop, done, before = asyncio.get_running_loop(), threading.Event(), set(_sockets().values())
    wanted = {port or DEFAULT_PORT for port in ports}

    def watch() -> None:
        answered, misses = threading.Event(), 0
        while not done.wait(LOOK_S):
            misses = 0 if answered.is_set() else misses + 1
            answered.clear()
            if misses == SAY_LOOKS:  # closing the socket does not end SCRAM's hashing, and the server chooses its rounds
                print(BLOCKED, file=sys.stderr, flush=True)
            with contextlib.suppress(RuntimeError):  # the loop may be closed
                loop.call_soon_threadsafe(answered.set)
            for descriptor in (fd for fd, name in _sockets().items() if name not in before) if misses > LOOKS else ():
                with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as link:
                    if link.family in (socket.AF_INET, socket.AF_INET6) and str(link.getpeername()[1]) in wanted:
                        link.shutdown(socket.SHUT_RDWR)

    threading.Thread(target=watch, name="plesio-database-handshake", daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _sockets() -> dict[int, str]:
    """Return the kernel's name of each socket of this process, by its descriptor."""
    found = {}
    with contextlib.suppress(OSError):
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                found[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return {descriptor: name for descriptor, name in found.items() if name.startswith("socket:")}
