"""`plesio.connect`: connects to a pool, or starts one on this machine."""

from __future__ import annotations

import contextlib
import inspect
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Literal

import msgspec

from plesio import permissions
from plesio.errors import UserError, WireError
from plesio.journal.urls import url_of
from plesio.pool.address import (
    HostSettings,
    RunningPool,
    announce,
    bind_socket,
    check_disk,
    disk_problem,
    end_former_slots,
    folder_lock,
    is_ending,
    leader_host,
    running_pool,
    socket_path,
    start_ticks,
    usable_cores,
    wait_while_ending,
)
from plesio.pool.client import reloads
from plesio.pool.client.client import Client, open_client
from plesio.pool.client.dial import Address
from plesio.pool.client.in_task import connect_task
from plesio.pool.client.notices import note_inherited, note_open_clients
from plesio.pool.segments import shares_in
from plesio.pool.worker import context
from plesio.pool.worker.functions import refuse_during_import
from plesio.pool.worker.modules import is_installed
from plesio.processes import logs, variables
from plesio.values import Shares
from plesio.wire.addresses import is_list
from plesio.wire.tls import load, watch
from plesio.wire.token_file import read, read_or_create

FOLDER = "runs/pool"
_started: set[int] = set()  # the process ids of the pools that this program has started


def connect(
    url: str = "",
    *,
    token_file: str = "",
    tls: str = "",
    folder: str | Path = FOLDER,
    workers: int = 0,
    sync: Literal["normal", "full"] = "normal",
) -> Client:
    """Return a client of the pool at `url` (HOST:PORT). `token_file`: a copy of that pool's token file.

    Without `url`, a task or a training script connects to the pool that runs it. Any other program connects to the
    pool in `folder`. If no pool runs there, the program starts one: an embedded pool, which stops when its last client
    disconnects. When a program starts the pool again, the pool continues its unfinished tasks.

    A replica needs `url`, and so does a process that a task has started without a fork. Otherwise they raise UserError,
    unless their worker's pool runs in the default folder.

    For a pool with a standby, `url` lists all coordinators: HOST:PORT,HOST:PORT.

    `tls`: certificate files, as for `plesio up --tls`.
    `workers`: how many tasks an embedded pool runs at a time; 0: as many as this machine has cores.
    `sync`: with 'normal', an embedded pool loses no task if its processes crash. With 'full', it also loses no task if
    the machine loses power, but it is slower.

    Raises UserError for a wrong argument, AccessRefused if the pool refuses the client, WireError if no pool answers.
    """
    refuse_during_import()
    if url and not isinstance(url, str):
        raise UserError(f"{url!r} is not the address of a pool; write 'HOST:PORT', or use a keyword: workers= or folder=")
    if not url and context.in_slot() and folder == FOLDER:
        return connect_task()
    reloads.watch()
    variables.unseen = set()  # they describe only the newest connection
    if url and tls:
        watch(tls)
    if not url and (pool := context.pool()) is not None:
        url, token_file, tls = pool.url, pool.token_file, pool.tls
    if url:
        name, _, number = url.removeprefix("plesio://").rpartition(":")
        if "://" in name:
            scheme = name.partition("://")[0]
            raise UserError(f"{url!r} is not the address of a pool; write HOST:PORT without {scheme}://, as in --listen")
        if not name or not number.isdecimal():
            raise UserError(f"{url!r} is not the address of a pool; write HOST:PORT, or give a pool's folder as folder=")
        if not token_file:
            raise UserError(f"the pool at {url} needs a token; pass token_file=PATH with a copy of its token file")
        token, path = read(Path(token_file)), str(Path(token_file).absolute())
        return _open(Address(name.strip("[]"), int(number), token, load(tls) if tls else None, token_file=path))
    if token_file and not _is_local_token(token_file, Path(folder)):
        raise UserError("connect() got token_file=, but no address; pass 'HOST:PORT', or omit token_file= for a local pool")
    if folder == FOLDER and context.WORKER_VARIABLE in os.environ:
        _refuse_private_pool()
    embedded = EmbeddedPool(Path(folder), workers or usable_cores(), sync)
    pool_address = embedded.start()
    if workers and pool_address.workers not in (0, workers):
        print(
            f"plesio: workers={workers} has no effect, because a pool with workers={pool_address.workers} already runs in "
            f"{folder}; close all of its clients first, or pass another folder=",
            file=sys.stderr, flush=True,
        )  # fmt: skip
    if pool_address.embedded and folder == FOLDER:
        _warn_of_pool_above()
    try:
        client = _client(pool_address, Path(folder), embedded.restart)
    except WireError as error:
        raise WireError(f"{error}; {embedded.last_log_line()}") from error
    if embedded.host is None and (pool_now := running_pool(Path(folder))) is not None:
        if pool_now.embedded:
            _warn_of_variables(pool_now.pid, Path(folder))
        elif not context.in_slot():  # a variable that the program has set itself, as by dotenv, may be set on workers, too
            variables.unseen = (variables.differing(pool_now.pid) & os.environ.keys()) - variables.differing(os.getpid())
    if pool_address.embedded and not context.in_slot():
        note_inherited(client.ask, str(folder))
    return client


def _warn_of_variables(pid: int, folder: Path) -> None:
    """Warn if this program's code reads an environment variable that has another value in the pool's workers."""
    if not (names := variables.differing(pid)):
        return
    if names := names & {"CUDA_VISIBLE_DEVICES", *variables.read_by(_own_sources())}:
        print(
            f"plesio: tasks will not see this program's value of {', '.join(sorted(names))}, because the pool in {folder} "
            "was started earlier; if a task needs such a value, pass it as an argument, or use a pool in another folder",
            file=sys.stderr, flush=True,
        )  # fmt: skip


def _own_sources() -> Iterator[bytes]:
    """Yield the code of the user's imported modules. `plesio map` imports none, so then yield that of the current folder."""
    files = [inspect.getattr_static(module, "__file__", None) for module in list(sys.modules.values())]
    own = [Path(file) for file in files if isinstance(file, str) and not is_installed(file) and file.endswith(".py")]
    for path in own or Path().glob("*.py"):
        with contextlib.suppress(OSError):
            yield path.read_bytes() if path.is_file() else b""


def _is_local_token(token_file: str, folder: Path) -> bool:
    """Return whether a pool with this token runs in this folder."""
    local = running_pool(folder)
    return local is not None and read(Path(local.token_file)) == read(Path(token_file))


def _refuse_private_pool() -> None:
    """In a process that a worker has started, raise UserError unless the worker's pool runs in the default folder."""
    local = running_pool(Path(FOLDER))
    if local is None or not context.works_for(read(Path(local.token_file))):
        raise UserError(
            "this process belongs to a worker, but it is neither a task nor a fork of one, so connect() would use "
            "another pool. To reach the worker's pool, call plesio.connect('HOST:PORT', token_file=PATH); "
            "for a separate pool, pass folder="
        )


def _warn_of_pool_above() -> None:
    """Warn if a pool runs in a parent folder, because the user has probably started the program in a wrong folder."""
    for folder in (parent / FOLDER for parent in Path.cwd().parents):
        try:
            pool = running_pool(folder)
        except UserError:  # another user's folder
            continue
        if pool is not None:
            print(
                f"plesio: this program uses its own pool in {Path(FOLDER).absolute()}, and not the pool that runs in "
                f"{folder}; to use that pool, call plesio.connect(folder={str(folder)!r})",
                file=sys.stderr, flush=True,
            )  # fmt: skip
            return


def attach(folder: str | Path, *, patient: bool = True) -> Client:
    """Return a client of the pool that runs in `folder`. Raises UserError if none runs there. Other errors: see `connect`.

    `patient`: if a task's queue is full, submit the task again until the queue has room. With patient=False, the task's
    Future raises QueueFull.
    """
    refuse_during_import()
    found = running_pool(Path(folder))
    permissions.check(Path(folder))
    if found is None:
        raise UserError(
            f"no pool runs in {folder}; start one with `plesio up --dir {folder}`, or choose another with --to HOST:PORT"
        )
    return _client(found, Path(folder), None, patient)


def _client(pool: RunningPool, folder: Path, restart: Callable[[], None] | None, patient: bool = True) -> Client:
    local = socket_path(folder)
    host = local if local and Path(local).exists() else pool.host
    address = Address(
        leader_host(folder) if pool.shared else host,
        pool.port,
        read(Path(pool.token_file)),
        load(pool.tls) if pool.tls else None,
        restart,
        pool.embedded and restart is not None,
        token_file=pool.token_file,
    )
    return _open(address, None if pool.shared else shares_in(folder.absolute()), patient)


def _open(address: Address, shares: Shares | None = None, patient: bool = True) -> Client:
    """Connect. A task may name its own pool by address or by folder."""
    note_open_clients()
    own = context.in_slot() and address.token == context.slot().token
    own = own and (address.port == context.slot().port or is_list(context.slot().host))
    return open_client(
        replace(address, in_task=True, restart=None, embedded=False) if own else address, shares, patient
    )


class _HostProcess(subprocess.Popen[bytes]):
    """The main process of an embedded pool. It may outlive this program, and Python must not warn about that."""

    def __del__(self, *_: object) -> None:
        super().__del__(_warn=lambda *_, **__: None)  # type: ignore[call-arg]  # reaps the process if it has ended


class EmbeddedPool:
    """Starts a pool in a folder of this machine, and starts it again if it has ended. Owned by one client."""

    def __init__(self, folder: Path, workers: int, sync: Literal["normal", "full"]) -> None:
        self.folder = folder.absolute()
        self.workers = workers
        self.sync = sync
        self.host: subprocess.Popen[bytes] | None = None  # the pool's main process, if this client started it
        self.address: RunningPool | None = None

    def start(self) -> RunningPool:
        """Return the pool that runs in this folder. If none runs, start one.

        Do not revive the pool of an earlier program, because its workers have that program's environment and modules.
        """
        try:
            permissions.make_folder(self.folder)
            if (former := running_pool(self.folder)) and is_ending(self.folder) and not self._may_revive(former):
                wait_while_ending(self.folder)
            with folder_lock(self.folder):
                self.address = running_pool(self.folder) or self._start()
        except OSError as error:
            raise UserError(f"cannot start a pool in {self.folder}: {error.strerror}; choose another folder") from error
        return self.address

    def _may_revive(self, pool: RunningPool) -> bool:
        """Return whether this program has started the pool, and would start it in the same way now."""
        changed = variables.differing(pool.pid) - {"PLESIO_STORE", "PYTEST_CURRENT_TEST"}
        return pool.pid in _started and pool.workers == self.workers and not changed

    def restart(self) -> None:
        """Restart the pool at its address if it was killed or has exited. Raises WireError after an exit code above 0."""
        assert self.address is not None
        if self.host is not None:
            code = self.host.poll()
            if code is None:
                return  # the process still runs: it is starting, or it will end soon
            if code > 0:
                raise WireError(f"the pool in {self.folder} ended: {self.last_log_line()}")
        if running_pool(self.folder) is None and (problem := disk_problem(self.folder)):
            raise WireError(f"the pool in {self.folder} ended: {problem}")
        with folder_lock(self.folder):
            if self.address.embedded and running_pool(self.folder) is None:
                with contextlib.suppress(OSError):  # if the port is still in use, the client soon calls `restart` again
                    self._start(self.address.port)

    def _start(self, port: int = 0) -> RunningPool:
        if url_of(self.folder):
            raise UserError(
                f"the pool in {self.folder} has its journal in a database; start it with `plesio up --dir {self.folder}`"
            )
        end_former_slots(self.folder)
        check_disk(self.folder)
        listener = socket.create_server(("127.0.0.1", port), backlog=128)
        token_file = self.folder / "token"
        local = bind_socket(self.folder)
        settings = HostSettings(
            folder=str(self.folder), token=read_or_create(token_file), listener=listener.fileno(), slots=self.workers,
            local=-1 if local is None else local.fileno(), sync=self.sync, embedded=True,
        )  # fmt: skip
        process = _HostProcess(
            [sys.executable, "-P", "-m", "plesio.pool.host"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[x.fileno() for x in (listener, local) if x is not None],
            start_new_session=True,
            env={name: x for name, x in os.environ.items() if name != "PLESIO_STORE"},  # it can contain a password
        )
        assert process.stdin is not None
        process.stdin.write(msgspec.json.encode(settings) + b"\n")
        process.stdin.close()
        host, port = listener.getsockname()[:2]
        listener.close()
        if local is not None:
            local.close()
        pool = RunningPool(
            host=host, port=port, pid=process.pid, started=start_ticks(process.pid), embedded=True,
            token_file=str(token_file), workers=self.workers, folder=str(self.folder.absolute()),
        )  # fmt: skip
        announce(self.folder, pool)
        self.host = process
        _started.add(process.pid)
        return pool

    def last_log_line(self) -> str:
        """Return the last line that the pool's processes logged, or a message that the disk is full."""
        folder = self.folder / "logs"
        lines = (logs.last_line(folder / f"{name}.log") for name in ("host", "coordinator"))
        return disk_problem(self.folder) or next((line for line in lines if line), f"see the logs in {folder}")
