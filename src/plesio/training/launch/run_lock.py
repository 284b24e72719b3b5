"""The lock on a run's folder. The training's command holds the lock; the system releases it when the command ends."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from plesio import permissions
from plesio.errors import UserError

FILE = "run.lock"
POOLED_FILE = "pooled.json"  # exists if a pool runs the command
BUSY_S = 2.0  # seconds to wait for the lock, because `is_abandoned` holds it for a moment, too
STOP_S = 40.0  # seconds that a command gets to commit its work before another command takes its run over


class RunOwner(msgspec.Struct, frozen=True):
    """The command that holds the lock. `address`: where the run listens; '' if other machines cannot join it."""

    pid: int
    machine: str
    address: str


@contextlib.contextmanager
def holding(run_dir: Path, address: str, say: Callable[[str], None], take_over: bool) -> Iterator[None]:
    """Hold the lock in the `with` block.

    If another command holds the lock, raise UserError. With `take_over`, stop that command instead.
    """
    with permissions.open_lock(run_dir / FILE) as file:
        if not acquire(file, BUSY_S):
            _displace(run_dir, file, say, take_over)
        with contextlib.suppress(msgspec.MsgspecError):
            if (former := msgspec.json.decode((run_dir / FILE).read_bytes(), type=RunOwner).address) and not address:
                say(f"warning: the run has listened at {former!r} before; add --listen, or other machines cannot reach it")
        file.truncate(0)
        file.write(msgspec.json.encode(RunOwner(os.getpid(), socket.gethostname(), address)))
        yield


def resume_command(run_dir: Path) -> str:
    """Return the command that continues a run. A pool's run continues on the pool, because a member chose its script."""
    if not (run_dir / POOLED_FILE).exists():
        return shlex.join(["plesio", "resume", str(run_dir)])
    pool = (folder := run_dir.resolve()).parent.parent
    where = ["--dir", str(pool)] if (pool / "lock").exists() else []  # a fetched copy lies elsewhere
    return shlex.join(["plesio", "runs", "resume", folder.name, *where])


def is_abandoned(run_dir: Path) -> bool:
    """Return whether the command that ran this training has ended.

    Return False if the lock file cannot be opened, for example because it belongs to another user.
    """
    try:
        with (run_dir / FILE).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _displace(run_dir: Path, file: BinaryIO, say: Callable[[str], None], take_over: bool) -> None:
    try:
        owner = msgspec.json.decode((run_dir / FILE).read_bytes(), type=RunOwner)
    except msgspec.MsgspecError:
        raise UserError(f"another command is starting {run_dir}; watch it with `plesio top {run_dir}`") from None
    where = f"process {owner.pid} on {owner.machine}" + (f", listening at {owner.address}" if owner.address else "")
    running = f"{run_dir} is still running ({where})"
    is_local = owner.machine == socket.gethostname()
    if is_local and not _holds(owner.pid, file):
        _wait_for_unknown_holder(run_dir / FILE, file, say, STOP_S if take_over else 0.0)
        return
    if not take_over:
        replace = f"plesio resume {run_dir} --take-over"
        raise UserError(f"{running}; watch it with `plesio top {run_dir}`, or replace it with `{replace}`")
    if is_local:
        say(f"{running}; waiting until it has committed its work and stopped")
        for signum in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                if _holds(owner.pid, file):
                    os.kill(owner.pid, signum)
            if acquire(file, STOP_S):
                return
    raise UserError(f"{running}, and cannot be stopped from here; stop that process, then resume again")


def _holds(pid: int, file: BinaryIO) -> bool:
    """Return whether a process holds the lock of this file. The id of an ended command can belong to any process."""
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                is_same = os.path.samestat(os.stat(f"/proc/{pid}/fd/{descriptor}"), os.fstat(file.fileno()))
                if is_same and " WRITE " in Path(f"/proc/{pid}/fdinfo/{descriptor}").read_text():
                    return True
    return False


def _wait_for_unknown_holder(path: Path, file: BinaryIO, say: Callable[[str], None], timeout_s: float) -> None:
    locked = f"{path} is locked by a process that plesio cannot identify, perhaps by the run in another container"
    if timeout_s:
        say(f"{locked}; waiting up to {timeout_s:.0f} s for the lock")
    if not acquire(file, timeout_s):
        raise UserError(f"{locked}; find that process with `fuser -v {path}`, stop it, then resume again")


def acquire(file: BinaryIO, timeout_s: float) -> bool:
    """Lock an open file until it is closed. Return False if another process holds the lock for this long."""
    until_s = time.monotonic() + timeout_s
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > until_s:
                return False
            time.sleep(0.05)
            continue
        except OSError:
            pass  # this file system has no locks; the journal still lets only one coordinator write
        return True
