"""Client processes of a pool, which a scenario can kill."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from chaos.pool_processes import PoolProcesses
from plesio.pool.client.client import Client, open_client
from plesio.pool.client.dial import Address

STOP = "stop"  # the clients end when this file is in their folder
ERRORS = "clients.stderr"
END_S = 60.0


class PoolClients:
    """Owns client processes, which all run the same module. They are killed at the end of the `with` block."""

    def __init__(self, module: str, folder: Path, pool: PoolProcesses) -> None:
        self.module, self.folder, self.pool = module, folder, pool
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> PoolClients:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)

    def start(self, name: str) -> None:
        """Start a client process. It runs `self.module`, which must call `pool_clients.main`."""
        words = [str(self.pool.port), self.pool.token, str(self.folder), name]
        with (self.folder / ERRORS).open("ab") as errors:
            self.processes[name] = subprocess.Popen([sys.executable, "-m", self.module, *words], stderr=errors)

    def errors(self) -> str:
        """Return what all clients have written to stderr."""
        return (self.folder / ERRORS).read_text()

    def name_of(self, pid: int) -> str:
        """Return the name of the client with this process id."""
        return next(name for name, process in self.processes.items() if process.pid == pid)

    def kill(self, name: str) -> None:
        """Kill a client."""
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def check(self) -> None:
        """Raise AssertionError when a client has failed."""
        for name, process in self.processes.items():
            assert not process.poll(), f"client {name} ended with code {process.returncode}: {self.errors()[-2000:]}"

    def end(self) -> None:
        """Ask the clients to end, and wait for them. Raises TimeoutExpired when one hangs, AssertionError when one fails."""
        (self.folder / STOP).touch()
        for process in self.processes.values():
            process.wait(END_S)
        self.check()


def main(work: Callable[[Client, Path, str], None]) -> None:
    """Connect to the pool, then call `work` with the connected client, the folder and the name of this process."""
    port, token, folder, name = sys.argv[1:]
    with open_client(Address("127.0.0.1", int(port), token)) as client:
        work(client, Path(folder), name)
