"""Where replicas run: on this machine, or as tasks of a pool."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Protocol

from plesio.errors import PlesioError
from plesio.pool.address import reachable_host, running_pool
from plesio.pool.client import Client
from plesio.pool.standby import derived
from plesio.pool.worker import context
from plesio.processes.launcher import ProcessSpec
from plesio.processes.local import LocalLauncher
from plesio.processes.restarts import describe_exit
from plesio.training.launch import gpus
from plesio.wire import tls as tls_files
from plesio.wire.addresses import split

TARGET = "plesio.serving.replica:main"
TOKEN_VARIABLE = "PLESIO_REPLICA_TOKEN"
THREADS = "OMP_NUM_THREADS"
CHECK_S = 0.05
YIELDS_S = 5.0  # a task with a higher priority can take a replica's slot; its requests continue on the other replicas


class ReplicaPlacement(Protocol):
    """Starts replicas. They connect to the router, which listens on `host`, and they prove that they know `token`."""

    host: str
    token: str
    waits_for: str  # what a replica does before it connects, for the user

    async def run(self, index: int, name: str, port: int) -> str:
        """Run one replica until it ends, and describe its end. Cancelling the call ends the replica."""

    def log_of(self, name: str) -> str:
        """Tell the user where a replica's output is."""

    async def close(self) -> None: ...


class LocalReplicas:
    """Replicas on this machine, which share its cores and GPUs. `modules`: imported once, so that restarts are fast."""

    waits_for = "imports torch"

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
            await self._launcher.stop(id, 0.0)

    def log_of(self, name: str) -> str:
        return str(self._logs / f"{name}.log")

    async def close(self) -> None:
        await self._launcher.close()


class PoolReplicas:
    """Replicas as tasks of a pool. Their token is derived from the pool's, because the journal keeps a task's arguments."""

    waits_for = "waits for a free slot of the pool, or imports torch"

    def __init__(self, client: Client, address: tuple[str, int], pool_token: str, requires: dict[str, float]) -> None:
        self._client = client
        self._requires = requires
        self._purpose = f"serve {secrets.token_hex(8)}"
        self._own_host = _own_host(*split(*address)[0])
        self.host, self.token = "::" if ":" in self._own_host else "0.0.0.0", derived(pool_token, self._purpose)

    async def run(self, index: int, name: str, port: int) -> str:
        future = await asyncio.to_thread(
            self._client.submit, f"{__name__}:replica_task", self._own_host, port, name, self._purpose,
            requires=self._requires, yields_s=YIELDS_S,
        )  # fmt: skip
        try:
            return str(await future)
        except PlesioError as error:
            return str(error)
        finally:
            await asyncio.to_thread(future.cancel)

    def log_of(self, name: str) -> str:
        return f"{name}.log among the logs of its worker"

    async def close(self) -> None:
        await asyncio.to_thread(self._client.close)


def replica_task(host: str, port: int, name: str, purpose: str) -> str:
    """Run a replica in a process of its own, and describe its end. `host`: the router's; '' for the pool's machine."""
    slot, tls = context.slot(), context.tls()
    local = running_pool(Path(slot.pool)) if slot.pool else None  # then `slot.host` may be the path of a Unix socket
    replicas = LocalReplicas(Path(slot.logs), 1, (), tls.text if tls is not None else "")
    replicas.host = host or (local.host if local is not None else reachable_host(slot.host))
    replicas.token, number = derived(slot.token, purpose), slot.slot.rpartition(".")[2]

    async def run() -> str:
        try:
            return await replicas.run(int(number) if number.isdigit() else 0, name, port)
        finally:
            await replicas.close()

    return asyncio.run(run())


def _own_host(pool_host: str, port: int) -> str:
    """Return this machine's address on the pool's network; '' if this is the pool's machine."""
    family, kind, _, _, address = socket.getaddrinfo(pool_host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as route:
        route.connect(address)  # this sends nothing
        host = str(route.getsockname()[0])
    return "" if ip_address(host).is_loopback else host
