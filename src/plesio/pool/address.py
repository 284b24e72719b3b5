"""Find the pool that runs in a folder of this machine. This module imports little, so that clients start fast."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal

import msgspec

from plesio import permissions
from plesio.errors import StoreError, UserError
from plesio.journal.disk_probe import is_read_only
from plesio.processes.frozen import stat_fields

ADDRESS = "address.json"  # the file in a pool's folder that contains the pool's address while the pool runs
FORMER = "embedded.json"  # the address of the newest embedded pool; this file stays after that pool's end
SOCKET = "socket"  # the pool's Unix socket, in the same folder; it is three times as fast as TCP
LEADER = "leader"  # the file that names the leader of a pool whose journal is in a database, see standby.py
BACKLOG = 128
QUIET_S = 5.0  # a process that has waited this long for the lock of a folder says so
EMBEDDED_S = 5.0  # an embedded pool ends shortly after its last client; wait this long for it
FORMER_TASKS_S, DRAINED_S = 2.0, 30.0  # how long a new pool waits for the former pool's tasks, and then for its host
MIN_FREE_BYTES = 1 << 18  # a disk with less free space than this counts as full
MAX_PATH_BYTES = 100  # if the path of the Unix socket would be longer, the pool uses only TCP


class HostSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a pool's host process. See PoolCoordinator for `embedded`, and SqliteStore for `sync`.

    `listener`, `local`, `http`: file descriptors of the sockets for TCP, for Unix connections and for HTTP; -1: no socket.
    `http_token`: the token that HTTP clients must send.
    `slots`: how many processes run tasks on this machine. With 0, only workers on other machines run tasks.
    `order`, `placement`: names of the ordering policy and the placement policy, see registry.py.
    `runs`: whether the pool accepts training runs. Their coordinators run on this machine.
    """

    folder: str
    token: str
    listener: int
    slots: int
    local: int = -1
    name: str = "here"
    sync: Literal["normal", "full"] = "normal"
    embedded: bool = False
    tls: str = ""
    tags: tuple[tuple[str, float], ...] = ()
    memory_bytes: int = 0
    order: str = "aging"
    placement: str = "rate-aware"
    runs: bool = False
    http: int = -1
    http_token: str = ""
    standby: bool = False  # see journal/lease.py


class RunningPool(msgspec.Struct, frozen=True, kw_only=True):
    """How to connect to the pool that runs in a folder, and which process hosts it.

    `host`: the address that clients on this machine connect to. `listens`: the address that the pool listens on.
    `started`: when the host process started, see `start_ticks`. After the host has ended, another process can get the
    same `pid`, but it has a different start time.
    `embedded`: whether the pool ends after its last client has disconnected.
    `token_file`, `tls`: the paths of the token and of the certificates that a client on this machine needs.
    `workers`: how many workers an embedded pool has; 0 for other pools.
    """

    host: str
    port: int
    pid: int
    started: int
    embedded: bool
    token_file: str
    tls: str = ""
    listens: str = "127.0.0.1"
    workers: int = 0
    shared: bool = False  # whether the journal is in a database; then clients connect to `leader_host`
    folder: str = ""  # the absolute path; a copy of the folder has this file, too, but no running pool


def leader_host(folder: str | Path) -> str:
    """Return the host under which this machine reaches the current leader of the pool in this folder."""
    return f"@{Path(folder).absolute() / LEADER}"


def socket_path(folder: str | Path) -> str:
    """Return the path of the pool's Unix socket, or '' if this path is too long for a Unix socket."""
    path = str(Path(folder).absolute() / SOCKET)
    return path if len(os.fsencode(path)) <= MAX_PATH_BYTES else ""


def bind_socket(folder: Path) -> socket.socket | None:
    """Listen on the pool's Unix socket, which only this user can open. The caller must hold the `folder_lock`.

    Returns None if the path is too long, or if the file system does not support sockets.
    """
    path = socket_path(folder)
    if not path:
        return None
    listener = socket.socket(socket.AF_UNIX)
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        listener.bind(path)
        os.chmod(path, 0o600)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        return None
    return listener


@contextlib.contextmanager
def folder_lock(folder: Path) -> Iterator[None]:
    """Lock this folder during the `with` block, so that no other process starts a pool in it. Wait if it is locked."""
    if (folder / "run.json").is_file() and (folder / "run.lock").is_file():
        mend = "to get its weights, use plesio.follow; for tasks and queues, choose another folder"
        raise UserError(f"{folder} is the folder of a training run, not of a pool; {mend}")
    path = folder / "lock"
    with permissions.open_lock(path) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            words = f"waiting for the lock {path}; a program holds it while it starts the pool; `fuser -v {path}` names it"
            notice = threading.Timer(QUIET_S, lambda: print(f"plesio: {words}", file=sys.stderr, flush=True))
            notice.start()
            try:
                fcntl.flock(lock, fcntl.LOCK_EX)
            finally:
                notice.cancel()
                notice.join()
        try:
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # if another thread has forked, the child would keep the lock


class Programs(set[object]):
    """The connections of a pool's programs. After the last one has closed, the token stays locked; see `is_ending`."""

    def __init__(self, folder: Path | None) -> None:
        self._folder, self._held = folder, contextlib.ExitStack()
        self._leaving: set[object] = set()  # these have said that they close; the pool may notice the closed socket late

    def count_for(self, asking: object, leaves: bool) -> int:
        """Return how many programs remain, including the one that asks. `leaves`: that program is closing its client."""
        if leaves and asking in self:
            self._leaving.add(asking)
        return len(self - (self._leaving - {asking}))

    def add(self, connection: object) -> None:
        super().add(connection)
        self._held.close()

    def discard(self, connection: object) -> None:
        if self._folder is not None and self == {connection}:
            with contextlib.suppress(OSError):  # a file instead of the lock would disturb a program that deletes the folder
                self._held.enter_context(_locked(self._folder, fcntl.LOCK_EX))
        super().discard(connection)
        self._leaving.discard(connection)


def is_ending(folder: Path) -> bool:
    """Return whether the last program has left the embedded pool in this folder."""
    try:
        with _locked(folder, fcntl.LOCK_SH):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


@contextlib.contextmanager
def _locked(folder: Path, mode: int) -> Iterator[None]:
    with (folder / "token").open("rb") as file:  # other users cannot open this file, so they cannot lock it
        fcntl.flock(file, mode | fcntl.LOCK_NB)
        yield


def wait_for_embedded(folder: Path, timeout_s: float = EMBEDDED_S) -> RunningPool | None:
    """Give an embedded pool in this folder some time to end. Return the pool that then runs there."""
    if (pool := running_pool(folder)) is not None and pool.embedded:
        _wait_while(lambda: running_pool(folder) == pool, timeout_s)
    return running_pool(folder)


def wait_while_ending(folder: Path) -> None:
    """Wait until an embedded pool without programs has ended, or has a program again."""
    _wait_while(lambda: is_ending(folder), EMBEDDED_S)
    wait_for_embedded(folder, 0.5)  # its coordinator ends a moment before its address is deleted


def end_former_slots(folder: Path) -> None:
    """End what remains of an embedded pool that has withdrawn. Otherwise its tasks would run twice at the same time."""
    if (former := running_pool(folder, FORMER)) is None:
        return
    for timeout_s in FORMER_TASKS_S, DRAINED_S:
        if _wait_while(lambda: running_pool(folder, FORMER) == former, timeout_s):
            return
        with contextlib.suppress(OSError):
            os.kill(former.pid, signal.SIGTERM)  # a host that is already ending then interrupts its tasks


def _wait_while(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Return whether the condition has become false in time."""
    until_s = time.monotonic() + timeout_s
    while (holds := condition()) and time.monotonic() < until_s:
        time.sleep(0.02)
    return not holds


def disk_problem(folder: Path) -> str:
    """Return a message if the disk of a pool's folder is full or read-only, otherwise ''. Such a disk takes no log."""
    with contextlib.suppress(OSError):
        disk = os.statvfs(folder)
        if disk.f_flag & os.ST_RDONLY or is_read_only(folder):
            return f"the disk of {folder} is read-only; repair it and start the pool again, or choose another folder"
        if disk.f_blocks and disk.f_bavail * disk.f_frsize < MIN_FREE_BYTES:
            return f"the disk of {folder} is full; free some space and start the pool again, or choose another folder"
    return ""


def check_disk(folder: Path) -> None:
    """Raise StoreError if the disk of a pool's folder is full or read-only."""
    if problem := disk_problem(folder):
        raise StoreError(problem)


def running_pool(folder: Path, file: str = ADDRESS) -> RunningPool | None:
    """Return the pool that runs in this folder, or None. Raises UserError if another user has planted the folder."""
    try:
        pool = msgspec.json.decode(permissions.read(folder / file), type=RunningPool)
        copied = os.path.exists(pool.folder) and not folder.samefile(pool.folder)
        return pool if start_ticks(pool.pid) == pool.started and not copied else None
    except (OSError, msgspec.MsgspecError):
        return None


def announce(folder: Path, pool: RunningPool) -> None:
    """Write the pool's address into its folder, so that clients find the pool. The caller must hold the `folder_lock`."""
    temporary = folder / f"{ADDRESS}.tmp"
    for name in (FORMER, ADDRESS) if pool.embedded else (ADDRESS,):
        temporary.write_bytes(msgspec.json.encode(pool))
        temporary.replace(folder / name)


def withdraw(folder: Path) -> None:
    """Delete the pool's address and its Unix socket from its folder, so that clients no longer find the pool."""
    if (pool := running_pool(folder)) is not None and pool.pid != os.getpid():
        return  # the folder was deleted, and another pool has started in it
    for name in (SOCKET, ADDRESS):
        with contextlib.suppress(OSError):
            (folder / name).unlink()


def start_ticks(pid: int) -> int:
    """Return when a process started, in clock ticks since boot; 0: it is a zombie. Raises OSError if it does not exist."""
    fields = stat_fields(pid)
    return 0 if fields[0] == b"Z" else int(fields[19])


def reachable_host(host: str) -> str:
    """Return the address to which a client on this machine connects if the server listens on `host`."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104  no socket is bound here


def usable_cores() -> int:
    """Return how many CPU cores this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
