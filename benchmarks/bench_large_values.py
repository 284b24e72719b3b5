"""Measure large arguments and results between two nodes, beside a plain socket. Writes results/large_values.json.

The client and the pool are one node. The worker has joined over TCP on the loopback interface, and does not use the
pool's folder. A task is timed from `submit` to `result`. The plain socket sends the same value to another process, which
receives it into a new object of the same type. Rounds alternate; `ratio` is the median of socket time / task time.
For memory, the client also uses TCP. `copies` is the growth of a process's peak resident memory / the value's size.
The coordinator's copy is the page cache of the segment's file.
"""

from __future__ import annotations

import argparse
import functools
import json
import multiprocessing
import os
import socket
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from chaos.pool_processes import PoolProcesses
from chaos.processes import children
from chaos.results import provenance, write_results
from plesio.pool.client.client import open_client
from plesio.pool.client.dial import Address
from plesio.pool.segments import shares_in

MAKE = f"{Path(__file__).absolute()}:make"
KINDS = ("array", "bytes")
WAIT_S = 600.0


@functools.lru_cache(1)
def _kept(kind: str, size: int) -> Any:
    return np.ones(size, np.uint8) if kind == "array" else b"x" * size


def make(kind: str, size: int) -> Any:
    """Return a value. Only the first call takes time."""
    return _kept(kind, size)


def receive(address: tuple[str, int], kind: str, size: int) -> None:
    """Receive values from a plain socket, and confirm each."""
    with socket.create_connection(address) as link:
        while link.recv(1, socket.MSG_PEEK):
            if kind == "array":
                link.recv_into(np.empty(size, np.uint8).data, size, socket.MSG_WAITALL)
            else:
                link.recv(size, socket.MSG_WAITALL)
            link.sendall(b".")


def seconds(work: Callable[[], object]) -> float:
    time.sleep(0.2)  # the pool cleans up after the last task
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def speed(pool: PoolProcesses, kind: str, size: int, rounds: int) -> dict[str, Any]:
    value = make(kind, size)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        peer = multiprocessing.get_context("spawn").Process(target=receive, args=(listener.getsockname(), kind, size))
        peer.start()
        link = listener.accept()[0]

    def plain() -> None:
        link.sendall(value)
        link.recv(1)

    with link, open_client(Address("127.0.0.1", pool.port, pool.token), shares_in(pool.folder)) as client:
        ways: dict[str, Callable[[], object]] = {
            "socket": plain,
            "argument": lambda: client.submit("builtins:len", value).result(WAIT_S),
            "result": lambda: client.submit(MAKE, kind, size).result(WAIT_S)[::4096][-1],
        }
        first, *rows = [{name: seconds(work) for name, work in ways.items()} for _ in range(rounds + 1)]
    peer.join()
    return {
        name: {
            "mb_per_s": round(size / 1e6 / statistics.median(row[name] for row in rows)),
            "ratio": round(statistics.median(row["socket"] / row[name] for row in rows), 2),
            "warm_up_s": round(first[name], 3),
        }
        for name in ways
    }


def peak_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10


def copies(pool: PoolProcesses, kind: str, size: int, way: str) -> dict[str, float]:
    assert pool.host is not None
    with pool.client() as client:
        client.submit(MAKE, kind, len(make(kind, 1))).result(WAIT_S)  # both sides free their last value
        slot = client.submit("os:getpid").result(WAIT_S)
        pids = {"client": os.getpid(), "coordinator": children(pool.host.pid)[0], "slot": slot}
        for pid in pids.values():
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
        before = {name: peak_bytes(pid) for name, pid in pids.items()}
        if way == "argument":
            assert client.submit("builtins:len", make(kind, size)).result(WAIT_S) == size
        else:
            assert len(client.submit(MAKE, kind, size).result(WAIT_S)) == size
        return {name: round((peak_bytes(pid) - before[name]) / size, 2) for name, pid in pids.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--speed-mb", type=int, default=200)
    parser.add_argument("--memory-mb", type=int, default=2200)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "large_values.json")
    options = vars(parser.parse_args())
    out = options.pop("out")
    result = provenance() | options | {"load_before": os.getloadavg()[0]}
    with tempfile.TemporaryDirectory() as folder, PoolProcesses(Path(folder)) as pool:
        pool.start_node("far")
        result["speed"] = {kind: speed(pool, kind, options["speed_mb"] * 10**6, options["rounds"]) for kind in KINDS}
        result["load_after"] = os.getloadavg()[0]
        size, ways = options["memory_mb"] * 10**6, ("argument", "result")
        result["copies"] = {f"{kind} {way}": copies(pool, kind, size, way) for kind in KINDS for way in ways}
        result["journal_bytes"] = sum(path.stat().st_size for path in Path(folder).glob("journal.db*"))
    write_results(out, result)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
