"""Make a process hang. Its other threads go on, and so do its heartbeats.

A scenario writes a request file. The first process that finds this file renames it, and hangs.
"""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

from chaos.processes import is_running
from chaos.waiting import wait_for

HANGS = ("a loop that sleeps for ever", "a lock that is never released")
REQUEST = "hang"  # the usual name of the request file


def ask_to_hang(request: Path, seed: int) -> str:
    """Write a request file. Return how the process will hang."""
    way = HANGS[seed % len(HANGS)]
    request.write_text(way)
    return way


def hang_if_asked(request: Path) -> None:
    """Hang for ever if the request file exists. If an exception ends the hang, delete the renamed file."""
    try:
        if not (way := request.read_text()):
            return
        taken = request.rename(f"{request}.{os.getpid()}")
    except FileNotFoundError:
        return
    lock = threading.Lock()
    try:
        while True:
            lock.acquire() if "lock" in way else time.sleep(1.0)
    finally:
        taken.unlink()


def wait_for_hang(request: Path) -> int:
    """Wait until a process hangs because of this request. Return the id of this process."""
    [taken] = wait_for(lambda: list(request.parent.glob(f"{request.name}.*")), "a process hangs")
    return int(taken.suffix[1:])


def still_hangs(request: Path, pid: int) -> bool:
    """Tell whether a process that took this request is alive and hangs."""
    return is_running(pid) and Path(f"{request}.{pid}").exists()
