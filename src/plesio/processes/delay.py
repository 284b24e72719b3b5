"""Delays the frames of simulated links in user space, because not every kernel has `tc netem`.

    python -m plesio.processes.delay SECONDS FD,FD [FD,FD ...]

Each pair of inherited file descriptors is the two ends of one link. The process ends when its standard input is closed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, TAP_WITHOUT_HEADERS = 0x400454CA, 0x1002
FRAME_BYTES = 1 << 16


def open_tap(name: str) -> int:
    """Create a network device whose frames this file descriptor reads and writes. Raises OSError."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADERS))
    return descriptor


def forward(delay_s: float, links: list[tuple[int, ...]], until: int) -> None:
    """Write each frame to the other end of its link after `delay_s`. Return when `until` is readable."""
    other = {a: b for link in links for a, b in (link, link[::-1])}
    waiting: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for end in select.select([until, *other], [], [], timeout_s)[0]:
            if end == until:
                return
            waiting.append((time.monotonic() + delay_s, other[end], os.read(end, FRAME_BYTES)))
        while waiting and waiting[0][0] <= time.monotonic():
            _, end, frame = waiting.popleft()
            with contextlib.suppress(OSError):  # the link is cut
                os.write(end, frame)


if __name__ == "__main__":
    forward(float(sys.argv[1]), [tuple(map(int, pair.split(","))) for pair in sys.argv[2:]], sys.stdin.fileno())
