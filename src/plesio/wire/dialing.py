"""Opens TCP connections. A repeated connection uses small packets, in case the link has dropped the large ones.

A VPN with a wrong MTU passes handshakes and heartbeats, but no full packet. Without this, a peer would reconnect for ever.
Small packets cost about 1 % of an ordinary link's bandwidth. The limit that a client announces holds in both directions.
If such connections keep breaking, too, the next ones use the smallest packets that IPv4 allows. These cost about 10 %.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from plesio.wire.addresses import HostPort, is_loopback

SMALL_BYTES = 1200  # the data in one packet; with its headers, it fits the smallest MTU that IPv6 allows
TINY_BYTES = 512  # likewise for IPv4
BROKEN_S = 90.0  # if a connection is repeated within this time, the earlier one has probably broken
REPEATED_S = 10.0  # less than DEAD_S; connections that a peer opens together are no repetition
_first_s: dict[HostPort, float] = {}  # when this process first tried to connect to each address
_small: dict[HostPort, tuple[float, int]] = {}  # when a repeated connection was opened, and how many broke before it


def is_repeated(host: str, port: int) -> bool:
    """Record an attempt to connect. Return whether an earlier connection can have failed because of its packets' size."""
    now_s = time.monotonic()
    return not is_loopback(host) and now_s - _first_s.setdefault((host, port), now_s) >= REPEATED_S


def _packet_bytes(host: str, port: int) -> int:
    """Return the limit for the packets of a repeated connection."""
    return TINY_BYTES if _broken_before(host, port) >= 2 else SMALL_BYTES


def _broken_before(host: str, port: int) -> int:
    opened_s, broken = _small.get((host, port), (-math.inf, 0))
    age_s = time.monotonic() - opened_s
    return 0 if age_s > BROKEN_S else broken + (age_s >= REPEATED_S)


def _note_opened(host: str, port: int) -> None:
    if time.monotonic() - _small.get((host, port), (-math.inf,))[0] >= REPEATED_S:
        _small[host, port] = time.monotonic(), _broken_before(host, port)


def dial(host: str, port: int, timeout_s: float) -> socket.socket:
    """Return a connected socket. Raises OSError."""
    if not is_repeated(host, port):
        return socket.create_connection((host, port), timeout=timeout_s)
    errors: list[OSError] = []
    for found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            with _small_packets(host, port, found, timeout_s) as sock:
                sock.connect(found[4])
                return sock
        except OSError as error:
            errors.append(error)
    raise errors[-1]


async def destination(host: str, port: int) -> dict[str, Any]:
    """Return the arguments that tell asyncio's `create_connection` where to connect. Raises OSError."""
    if not is_repeated(host, port):
        return {"host": host, "port": port}
    loop, errors = asyncio.get_running_loop(), list[OSError]()
    for found in await _resolve(host, port):
        try:
            with _small_packets(host, port, found, 0.0) as sock:
                await loop.sock_connect(sock, found[4])
                return {"sock": sock}
        except OSError as error:
            errors.append(error)
    raise errors[-1]


async def _resolve(host: str, port: int) -> list[Any]:
    with suppress(socket.gaierror):
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    try:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except RuntimeError:  # a learner may reconnect while Python exits, and then gets no thread for the lookup
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


@contextmanager
def _small_packets(host: str, port: int, found: tuple[Any, ...], timeout_s: float) -> Iterator[socket.socket]:
    """Yield a new socket for a result of `getaddrinfo`. If the block fails, close the socket."""
    sock = socket.socket(*found[:3])
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _packet_bytes(host, port))
        sock.settimeout(timeout_s)
        yield sock
        _note_opened(host, port)
    except BaseException:
        sock.close()
        raise
