"""Start the `plesio` commands of a training run under test, and read the run's events while it lasts.

Each command stands for one machine. An environment variable contains the command's mark. All processes that the command
starts inherit the variable, so that a test can find them.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from chaos.processes import is_running, log_file, send_signal, with_environment
from chaos.waiting import Hung, wait_for
from plesio.training.reports.events import Event
from plesio.training.reports.follow import Tail

MARK = "PLESIO_CHAOS_MARK"
END_S = 240.0  # how long a run may take after a fault; a script that hangs on its first step is given up after 120 s


class Command:
    """A `plesio` command and all processes that it started. Owns its process handle."""

    def __init__(self, mark: str, words: list[str], folder: Path, environment: dict[str, str]) -> None:
        self.mark = mark
        self.errors = folder / f"{mark}.err"
        environment = {**os.environ, MARK: mark, "OMP_NUM_THREADS": "1", **environment}
        with self.errors.open("w") as errors, (folder / f"{mark}.out").open("w") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "plesio", *words], cwd=folder, env=environment,
                stdin=subprocess.DEVNULL, stdout=out, stderr=errors,
            )  # fmt: skip

    def processes(self) -> list[int]:
        """Return the ids of all processes that have the command's mark."""
        return with_environment(f"{MARK}={self.mark}")

    def wait_for_process(self, name: str) -> int:
        """Wait until a process is running that writes to logs/NAME.log, and return its id."""

        def find() -> int | None:
            writers = (pid for pid in self.processes() if str(log_file(pid)).endswith(f"/logs/{name}.log"))
            return next(filter(is_running, writers), None)

        found: int = wait_for(find, f"{name} runs")
        return found

    def kill_all(self) -> None:
        """Kill the command and all processes that it started, and wait until they have ended."""
        for pid in (self.process.pid, *self.processes()):
            send_signal(pid, signal.SIGKILL)
        self.process.wait(10)
        wait_for(lambda: not self.processes(), f"{self.mark} is gone")

    def end(self, seconds: float = END_S) -> int:
        """Wait until the command ends by itself, and return its exit code. Raises Hung if it takes longer than `seconds`."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise Hung(f"{self.mark} did not end within {seconds:.0f} s") from None


class EventWatcher:
    """Reads the events of a run that is still writing them. Keeps all events that it has read."""

    def __init__(self, run_dir: Path) -> None:
        self._tail = Tail(run_dir / "events.jsonl")
        self._events: list[Event] = []

    def update(self) -> list[Event]:
        """Read the new events, and return all events since the start of the run."""
        self._events += self._tail.read()
        return self._events

    def of(self, kind: str, name: str = "", after_unix_s: float = 0.0) -> list[Event]:
        """Return the events of the type `kind`. `name`: only this learner's. `after_unix_s`: only later ones."""
        found = [e for e in self.update() if e["type"] == kind and e["unix_s"] >= after_unix_s]
        return [e for e in found if not name or e.get("name", e.get("contribution", {}).get("contributor")) == name]

    def merged_tokens(self) -> int:
        """Return how many tokens the run has merged into the model so far. Versions that were rolled back do not count."""
        rounds: list[tuple[int, int]] = []
        for event in self.update():
            if event["type"] == "RoundClosed":
                rounds.append((event["version"][1], event["tokens"]))
            elif event["type"] == "RolledBack":
                rounds = [x for x in rounds if x[0] <= event["to"][1]]
        return sum(tokens for _, tokens in rounds)
