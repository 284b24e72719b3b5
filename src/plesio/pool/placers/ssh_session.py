"""The program that `plesio up --hosts` runs on each host. It runs a worker for as long as heartbeats arrive on stdin.

The first line of stdin is the WorkerOrder. The worker dies with this process, so no worker stays behind.
"""

from __future__ import annotations

import os
import select
import sys
from ipaddress import ip_address

import msgspec

from plesio.pool.placers.placed_worker import READ_BYTES, PlacedWorker, WorkerOrder

HEARTBEAT, LEAVE = b".", b"!"
SILENT_S = 60.0  # if the pool's machine loses power or its network, sshd may keep stdin open for hours


def pool_host(order: WorkerOrder, client: str) -> str:
    """Return the address at which this machine reaches the pool. `client`: where the SSH connection comes from, or ''."""
    listens = ip_address(order.host)
    if not listens.is_unspecified:
        return order.host
    return client if client and (":" in client) == (listens.version == 6) else order.hostname


def main(silent_s: float = SILENT_S) -> None:
    """Run the worker until it has left the pool, or until stdin is closed or silent for `silent_s`."""
    order = msgspec.json.decode(sys.stdin.buffer.readline(), type=WorkerOrder)
    host = pool_host(order, os.environ.get("SSH_CONNECTION", "").partition(" ")[0])
    worker, left = PlacedWorker(msgspec.structs.replace(order, host=host), trusts_users=False), False
    while not left and select.select([0], [], [], silent_s)[0] and (received := os.read(0, READ_BYTES)):
        lines, left = worker.poll(leave=LEAVE in received)
        for line in lines:
            print(line, flush=True)


if __name__ == "__main__":
    main()
