"""Where replicas run: on this machine, or as tasks of a pool."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import time
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Protocol

import msgspec

from plesio.errors import PlesioError, Stopped
from plesio.pool.address import reachable_host, running_pool
from plesio.pool.client import Client, Future
from plesio.pool.standby import derived
from plesio.pool.worker import context
from plesio.pool.worker.settings import SlotSettings
from plesio.processes.launcher import ProcessSpec
from plesio.processes.local import LocalLauncher
from plesio.processes.restarts import describe_exit
from plesio.training.launch import gpus
from plesio.wire import tls as tls_files
from plesio.wire.addresses import HostPort, LeaderFile, split

FLUSH_S = 2.0  # how long a replica that must end gets to flush its open files
TARGET = "plesio.serving.replica:main"
TOKEN_VARIABLE = "PLESIO_REPLICA_TOKEN"
THREADS = "OMP_NUM_THREADS"
CHECK_S = 0.05
YIELDS_S = 5.0  # how long a replica may take to leave its slot
QUEUE = "replicas"  # a queue of their own, because the user's queues may be full or paused
POLL_S = 0.25  # seconds between two questions to the pool whether a replica's process has ended
ANSWER_S = 2.0
HOLD_S = 15.0  # an ended replica's task keeps its slot for this long; more than the longest pause before a restart
STARTS = "imports torch"
NO_SLOT = (
    "waits for a free slot of the pool, and running tasks keep theirs; if these tasks wait for this model, "
    "add a slot with `plesio worker`, and give it the tags of --require"
)


class ReplicaPlacement(Protocol):
    """Starts replicas. They connect to the router, which listens on `host`, and they prove that they know `token`."""

    host: str
    token: str
    is_local: bool  # whether the replicas run on the router's machine, in its folder

    async def run(self, index: int, name: str, port: int) -> str:
        """Run one replica until it ends, and describe its end. After a cancellation, it ends by the next call."""

    async def waits_for(self, name: str) -> tuple[str, bool]:
        """Return why the replica has not connected yet, and whether the replica's process has started."""

    def log_of(self, name: str) -> str:
        """Tell the user where a replica's output is."""

    async def close(self) -> None: ...


class LocalReplicas:
    """Replicas on this machine, which share its cores and GPUs. `modules`: imported once, so that restarts are fast."""

    is_local = True

    def __init__(self, logs: Path, threads: int, modules: Sequence[str], tls: str = "") -> None:
        self.host, self.token = "127.0.0.1", secrets.token_hex(16)
        self._logs = logs
        self._environment = {THREADS: os.environ.get(THREADS, str(threads)), tls_files.VARIABLE: tls}
        self._launcher = LocalLauncher(logs, modules)
        self._codes: dict[str, int] = {}

    async def run(self, index: int, name: str, port: int) -> str:
        environment = self._environment | gpus.share_of(index, gpus.visible_gpus())
        spec = ProcessSpec(
            name=name, target=TARGET, argv=(self.host, str(port), name), env=environment,
            secrets={TOKEN_VARIABLE: self.token}, fresh=gpus.may_exist(),
        )  # fmt: skip
        id = await self._launcher.start(spec)
        try:
            while id not in self._codes:
                await asyncio.sleep(CHECK_S)
                self._codes |= {ended.id: ended.code for ended in self._launcher.poll()}
            return describe_exit(self._codes.pop(id))
        finally:
            await self._launcher.stop(id, FLUSH_S)

    async def waits_for(self, name: str) -> tuple[str, bool]:
        return f"{STARTS}; see {self.log_of(name)}", True

    def log_of(self, name: str) -> str:
        return str(self._logs / f"{name}.log")

    async def close(self) -> None:
        await self._launcher.close()


class PoolReplicas:
    """Replicas as tasks of a pool. Their token is derived from the pool's, because the journal keeps a task's arguments.

    A replica's task is cancelled only when the pool has its replacement. Otherwise the backlog would get the slot between.
    """

    is_local = False

    def __init__(
        self, client: Client, address: tuple[str, int], pool_token: str, requires: dict[str, float], priority: int
    ) -> None:
        self._client = client
        self._options: dict[str, Any] = {"queue": QUEUE, "priority": priority, "requires": requires, "yields_s": YIELDS_S}
        self._tasks: dict[str, list[Future]] = {}  # by replica: its tasks that may not have ended, the newest last
        self._asking = asyncio.Lock()  # a pool that does not answer blocks only one thread
        self._purpose = f"serve {secrets.token_hex(8)}"
        self._own_host = _own_host(split(*address))
        self.host, self.token = "::" if ":" in self._own_host else "0.0.0.0", derived(pool_token, self._purpose)

    async def run(self, index: int, name: str, port: int) -> str:
        future = await asyncio.to_thread(self._replace, name, port)
        while not future.done():
            await asyncio.wait([future], timeout=POLL_S)  # type: ignore[type-var]
            if (progress := await self._ask("progress", future)) and (end := msgspec.json.decode(progress[1])):
                return str(end)
        return str(future.exception() or future.result())

    def _replace(self, name: str, port: int) -> Future:
        earlier = [task for task in self._tasks.get(name, ()) if not task.done()]
        future = self._client.submit(
            f"{__name__}:replica_task", self._own_host, port, name, self._purpose,
            on_durable=lambda: [task.cancel() for task in earlier], **self._options,
        )  # fmt: skip
        self._tasks[name] = [*earlier, future]
        return future

    async def _ask(self, what: str, task: Future) -> Any:
        """Return the pool's answer to a query about a task; None if the pool gives none."""
        async with self._asking:
            with contextlib.suppress(PlesioError, TimeoutError):
                return await asyncio.to_thread(self._client.ask, what, task.name, ANSWER_S)

    async def waits_for(self, name: str) -> tuple[str, bool]:
        row = await self._ask("task", self._tasks[name][-1]) if name in self._tasks else None
        if row is None:
            return "waits for an answer of the pool", False
        if row["worker"]:
            return f"{STARTS} on {row['worker']}; see {self.log_of(name)}", True
        return f"waits for a worker: {row['message']}" if row["message"] else NO_SLOT, False

    def log_of(self, name: str) -> str:
        return f"{name}.log among the logs of its worker"

    async def close(self) -> None:
        for task in [task for tasks in self._tasks.values() for task in tasks]:
            await asyncio.to_thread(task.cancel)
        await asyncio.to_thread(self._client.close)


def replica_task(host: str, port: int, name: str, purpose: str) -> str:
    """Run a replica in its own process, and return why it has ended.

    `host`: the router's address, or '' if the router is on the pool's machine.
    When the process has ended, the task reports that as its progress, and keeps the slot for the replacement.
    """
    slot, tls = context.slot(), context.tls()
    replicas = LocalReplicas(Path(slot.logs), 1, (), tls.text if tls is not None else "")
    replicas.host = host or _host_of_pool(slot, port)
    replicas.token, number = derived(slot.token, purpose), slot.slot.rpartition(".")[2]

    async def run() -> str:
        try:
            return await replicas.run(int(number) if number.isdigit() else 0, name, port)
        finally:
            await replicas.close()

    end = ""
    try:
        end = asyncio.run(run())
        for _ in range(int(HOLD_S / POLL_S)):
            context.progress(end)  # repeated, because a restart of the pool forgets it
            time.sleep(POLL_S)
    except Stopped:
        context.plain_execution.interruption = None  # the pool must not run this task again: the router replaces it
        evicted = "the pool gave its slot to a task or run of a higher priority; raise --priority to prevent that"
        return end or (evicted if context.asked_to_stop() else f"its worker {slot.node} was stopped")
    return end


def _host_of_pool(slot: SlotSettings, port: int) -> str:
    """Return the host under which a slot reaches this port on the pool's machine. It may be a list; see addresses.py."""
    if slot.pool and (local := running_pool(Path(slot.pool))) is not None:  # `slot.host` may be the path of a Unix socket
        return local.host
    if slot.host.startswith("@/"):
        return LeaderFile(Path(slot.host[1:])).find()[0]
    return f":{port},".join(dict.fromkeys(reachable_host(host) for host, _ in split(slot.host, slot.port)))


def _own_host(pool: list[HostPort]) -> str:
    """Return this machine's address on the pool's network; '' if it reaches only the pool's host on this machine."""
    for pool_host, port in pool:
        with contextlib.suppress(OSError):  # a standby may be gone
            family, kind, _, _, address = socket.getaddrinfo(pool_host, port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as route:
                route.connect(address)  # this sends nothing
                if not ip_address(host := str(route.getsockname()[0])).is_loopback:
                    return host
    return ""
