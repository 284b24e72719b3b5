"""A pool with placed workers, started in a terminal as a user does."""

from __future__ import annotations

import contextlib
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from chaos.processes import send_signal, with_environment
from chaos.waiting import wait_for
from plesio.errors import PlesioError
from plesio.pool.client import Client
from plesio.pool.client.embedded import attach
from tests.pages import ROOT, Reader, Terminal

MARK = "PLESIO_TEST_MACHINE"  # an environment variable that tells to which machine of which test a process belongs


class Site:
    """The machines of one test. They share a folder. A machine is a set of processes with the same MARK."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = Reader(folder).environment | {MARK: self.mark("trainer")}
        self.terminals: list[Terminal] = []

    def mark(self, machine: str) -> str:
        return f"{self.folder}/{machine}"

    def start(self, command: str, machine: str = "trainer") -> Terminal:
        output = self.folder / f"command-{len(self.terminals)}"
        self.terminals.append(Terminal(command, self.folder, self.environment | {MARK: self.mark(machine)}, output))
        return self.terminals[-1]

    def run(self, command: str) -> str:
        terminal = self.start(command)
        terminal.expect_end()
        return terminal.text()

    def up(self, options: str) -> Terminal:
        terminal = self.start(f"exec plesio up {options}")
        printed(terminal, "listens on")
        return terminal

    def follow(self, guide: str) -> None:
        reader = Reader(self.folder)
        reader.environment = self.environment
        reader.follow(ROOT / "docs/guides" / guide)

    def client(self) -> Client:
        return attach(self.folder / "runs/pool")

    def wait_for_slots(self, count: int) -> list[dict[str, Any]]:
        """Wait until the pool has exactly this many slots for tasks, and return them."""
        with self.client() as client:
            return wait_for_slots(client, count)

    def processes(self, machine: str) -> list[int]:
        return with_environment(f"{MARK}={self.mark(machine)}")

    def kill(self, machine: str) -> None:
        """Kill all processes of a machine at once: none of them can react to the death of another."""

        def gone() -> bool:
            pids = self.processes(machine)
            return not [send_signal(pid, number) for number in (signal.SIGSTOP, signal.SIGKILL) for pid in pids]

        wait_for(gone, f"the processes of {machine} end")

    def held(self) -> set[int]:
        """Return the processes that have called `jobs.hold`."""
        return {int(path.suffix[1:]) for path in self.folder.glob("held.*")}


def wait_for_slots(client: Client, count: int) -> list[dict[str, Any]]:
    def slots() -> list[dict[str, Any]]:
        with contextlib.suppress(PlesioError, TimeoutError):
            rows = [row for row in client.ask("workers") if row["connected"] and "@host" not in row["tags"]]
            return rows if len(rows) == count else []
        return []

    return wait_for(slots, f"the pool has {count} slots")


def printed(terminal: Terminal, text: str) -> None:
    terminal.wait_for(text, terminal.output)


@contextlib.contextmanager
def open_site(folder: Path) -> Iterator[Site]:
    site = Site(folder)
    shutil.copy(Path(__file__).with_name("jobs.py"), folder)
    try:
        yield site
    finally:
        site.kill("")
        for terminal in site.terminals:
            terminal.process.wait()
            print(f"$ {terminal.script}\n{terminal.text()}")  # pytest shows this if the test has failed
