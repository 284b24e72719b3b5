"""Three simulated machines, and the faults that a pair of coordinators must survive.

The machines a and b have a coordinator each. Machine c has PostgreSQL with a synchronous standby, and is never cut off.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from chaos.driver import Row
from chaos.postgres import Postgres
from chaos.processes import descendants, in_session, send_signal
from plesio.processes.machines import Machines
from plesio.processes.permission import find_prefix

TARGETS_S = {"kill": 5.0, "cut": 5.0, "stop": 5.0, "database": 10.0}  # fault -> how soon work should go on


def fault_order(seed: int) -> list[str]:
    """Return all faults in the order of this seed."""
    return random.Random(seed).sample(list(TARGETS_S), len(TARGETS_S))


def recovery(fault: str, seconds: float) -> Row:
    """Return a recovery for the results. A late one is no problem, because the machine may be busy."""
    return {"fault": fault, "seconds": round(seconds, 2), "in_time": seconds <= TARGETS_S[fault]}


def recovery_totals(rows: list[Row]) -> Row:
    """Compare the `recoveries` of all seeds with their targets."""
    totals = {}
    for fault, target_s in TARGETS_S.items():
        if times := sorted(r["seconds"] for row in rows for r in row.get("recoveries", ()) if r["fault"] == fault):
            late = sum(seconds > target_s for seconds in times)
            totals[fault] = {"target_s": target_s, "median_s": times[len(times) // 2], "max_s": times[-1], "late": late}
    return {"recovery": totals}


def with_namespaces(module: str, seed: int, folder: Path) -> Row:
    """Run a seed in a process that may create namespaces. The `module` calls `seed_main` when it is run."""
    path = f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}"
    words = [*find_prefix(sudo=True), "env", path, sys.executable, "-m", module, str(seed), str(folder)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            output, errors = process.communicate()
        finally:
            process.terminate()
    assert process.returncode == 0, errors[-8000:]
    return dict(json.loads(output))


def seed_main(run: Callable[[int, Path], Row]) -> None:
    """Run the seed that `with_namespaces` has asked for."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # so that the machines are removed
    print(json.dumps(run(int(sys.argv[1]), Path(sys.argv[2]))))


class Sites:
    """Owns the machines, the database and the started commands during a `with` block."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.machines = Machines("abc")
        self.database = Postgres(True, self.machines.address("c"), self.machines.command("c", []))
        self.commands: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Sites:
        with contextlib.ExitStack() as stack:
            stack.callback(self.machines.close)
            self.machines.build()
            stack.enter_context(self.database)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._cleanup:
            for name in self.commands:
                self.kill(name)
                if error is not None:
                    error.add_note(f"--- {name}:\n{self.output(name)[-1200:]}")

    def addresses(self, port: int) -> str:
        """Return the list of the two coordinators' addresses."""
        return ",".join(f"{self.machines.address(letter)}:{port}" for letter in "ab")

    def start(self, name: str, letter: str, *words: str) -> None:
        """Run `python -m WORDS` on a machine, in the folder `letter`. PLESIO_STORE names the database."""
        (self.folder / letter).mkdir(exist_ok=True)
        with (self.folder / f"{name}.out").open("ab") as output:
            self.commands[name] = subprocess.Popen(
                self.machines.command(letter, [sys.executable, "-m", *words]), cwd=self.folder / letter, stdout=output,
                stderr=output, start_new_session=True, env=os.environ | {"PLESIO_STORE": self.database.url},
            )  # fmt: skip

    def output(self, name: str) -> str:
        """Return what all commands of this name have printed."""
        return (self.folder / f"{name}.out").read_text(errors="replace")

    def kill(self, name: str) -> None:
        """Kill a command and all its processes."""
        command = self.commands[name]
        if command.returncode is None:
            for pid in (command.pid, *descendants(command.pid), *in_session(command.pid)):
                send_signal(pid, signal.SIGKILL)
            command.wait()

    def head(self, column: str) -> object:
        """Return the `epoch`, `holder` or `last_seq` of the only journal; None before its first leader."""
        exists = self.database.sql("SELECT to_regclass('plesio_heads')")
        return exists and self.database.sql(f"SELECT {column} FROM plesio_heads WHERE epoch > 0")

    @contextlib.contextmanager
    def fault(self, kind: str, letter: str, name: str, pid: int) -> Iterator[None]:
        """Inject a fault. A cut and a stop last until the block ends. The database can fail only once.

        `letter`, `name`, `pid`: the leader's machine, its command (which is killed) and its process (which is stopped).
        """
        if kind == "kill":
            self.kill(name)
        elif kind == "cut":
            self.machines.cut(letter, True)
        elif kind == "stop":
            send_signal(pid, signal.SIGSTOP)
        else:
            self.database.kill_primary()
            self.database.promote()
        yield
        if kind == "cut":
            self.machines.cut(letter, False)
        elif kind == "stop":
            send_signal(pid, signal.SIGCONT)
