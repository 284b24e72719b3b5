"""Trains once with one method, and measures the held-out loss of each checkpoint until it is low enough."""

from __future__ import annotations

import contextlib
import math
import os
import string
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import torch

from plesio.cli.training_bench import script
from plesio.cli.training_bench.checkpoints import PeerCheckpoints, RunCheckpoints
from plesio.cli.training_bench.methods import ALONE, TrainingMethod
from plesio.cli.training_bench.task import WORKLOADS
from plesio.processes.machines import Machines
from plesio.wire import token_file

POLL_S = 0.1
PORT = 7700
SNAPSHOTS = 20  # how many snapshots the run keeps, so that a snapshot still exists when it is measured


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that all methods share; see `plesio bench training --help`. Link rates are divided by `slower`."""

    learners: int
    step_s: float
    until_loss: float
    limit_s: float
    kill_s: float | None = None
    slower: float = 1.0
    round_trip_s: float = 0.0
    task: str = "text"
    seed: int = 0


class Point(msgspec.Struct, frozen=True):
    """A checkpoint. `seconds`: the time since the command started. `tokens`: how many tokens all learners have trained."""

    seconds: float
    tokens: int
    loss: float


class Cell(msgspec.Struct, frozen=True, kw_only=True):
    """One training. `error`: why it ended too early, or ''.

    `steps`: how many steps each learner took until the last checkpoint, on average. `reached`: the first checkpoint that was
    good enough. `sent_mb`: the traffic on the second learner's link, in both directions; None if links have no limit.
    `load`: the load average of this computer at the end.
    """

    method: str
    mbps: float
    first_step_s: float | None
    points: list[Point]
    steps: float
    reached: Point | None
    error: str = ""
    sent_mb: float | None = None
    load: float = 0.0


def run_cell(method: TrainingMethod, mbps: float, conditions: Conditions, folder: Path) -> Cell:
    """Simulate the machines, train, and return the results. `mbps`: the rate of each machine's link; 0: no limit."""
    with network(mbps / conditions.slower, conditions.learners, conditions.round_trip_s) as machines:
        sent = sum(machines.sent_bytes("b")) if machines else 0
        if method.peer == ALONE:
            conditions = msgspec.structs.replace(conditions, learners=1)
        training = Training(method, machines, conditions, folder)
        try:
            points, error = training.measure()
        finally:
            training.kill()
        return Cell(
            method=method.name,
            mbps=mbps,
            first_step_s=training.first_step_s(),
            points=points,
            steps=points[-1].tokens / training.work.tokens / conditions.learners if points else 0.0,
            reached=next((point for point in points if point.loss <= conditions.until_loss), None),
            error=error,
            sent_mb=(sum(machines.sent_bytes("b")) - sent) / 1e6 if machines else None,
            load=round(os.getloadavg()[0], 1),
        )


@contextlib.contextmanager
def network(mbps: float, learners: int, round_trip_s: float = 0.0) -> Iterator[Machines | None]:
    """Yield a simulated machine for each learner, with links of `mbps` Mbit/s.

    If `mbps` is 0, yield None: the learners then run directly on this computer.
    """
    if not mbps:
        yield None
        return
    machines = Machines(string.ascii_lowercase[:learners], round_trip_s)
    try:
        machines.build()
        for letter in machines.names:
            machines.slow_down(letter, f"{round(mbps * 1e6)}bit")
        yield machines
    finally:
        machines.close()


class Training:
    """Owns the processes of one training. They write their output, and what is measured, into `folder`."""

    def __init__(self, method: TrainingMethod, machines: Machines | None, conditions: Conditions, folder: Path) -> None:
        self.machines, self.conditions, self.folder = machines, conditions, folder
        self.work = WORKLOADS[conditions.task]
        self.processes: list[subprocess.Popen[bytes]] = []
        self.began_unix_s = time.time()
        arguments = [
            script.__name__,
            str(folder),
            str(conditions.step_s),
            method.peer,
            conditions.task,
            str(conditions.seed),
        ]
        self.checkpoints: PeerCheckpoints | RunCheckpoints
        if not method.peer:
            self.checkpoints = RunCheckpoints(folder / "runs" / "run")
            self._start_plesio(method, arguments)
        else:
            self.checkpoints = PeerCheckpoints(folder)
            self._start_peer(arguments)

    @torch.no_grad()
    def measure(self) -> tuple[list[Point], str]:
        """Measure checkpoints until one is good enough, time is up or the training fails. Return (points, error)."""
        model, held_out = self.work.model().eval(), self.work.data()[1]
        points: list[Point] = []
        error = ""
        while not error and time.time() < self.began_unix_s + self.conditions.limit_s:
            time.sleep(POLL_S)
            self._kill_when_due()
            error = self._error()
            for unix_s, tokens, state in self.checkpoints.new():
                model.load_state_dict(state)
                loss = self.work.loss(model, held_out).item()
                if not math.isfinite(loss):
                    return points, f"a held-out loss of {loss} after {tokens} tokens"
                points.append(Point(unix_s - self.began_unix_s, tokens, loss))
                if loss <= self.conditions.until_loss:
                    return points, ""
        return points, error

    def first_step_s(self) -> float | None:
        """Return how long after the start of the command the first learner began its first step; None if none did."""
        found = [float(path.read_text() or "inf") for path in self.folder.glob("began-*")]
        return min(found) - self.began_unix_s if found else None

    def kill(self) -> None:
        """Kill all processes. Their child processes end with them."""
        for process in self.processes:
            process.kill()
            process.wait()

    def _start_plesio(self, method: TrainingMethod, arguments: list[str]) -> None:
        token = self.folder / "token"
        token_file.read_or_create(token)
        plesio = ["-m", "plesio"]
        run = [*plesio, "run", "--name", "run", "--keep-snapshots", str(SNAPSHOTS), *method.options]
        if self.machines is None:
            self._start("a", [*run, "--learners", str(self.conditions.learners), "-m", *arguments])
            return
        access = ["--token-file", str(token)]
        self._start("a", [*run, "--learners", "1", "--listen", f"0.0.0.0:{PORT}", *access, "-m", *arguments])
        for letter in list(self.machines.names)[1:]:
            join = [*plesio, "join", f"{self.machines.address('a')}:{PORT}", *access, "--name", f"on-{letter}"]
            self._start(letter, [*join, "-m", *arguments])

    def _start_peer(self, arguments: list[str]) -> None:
        for rank in range(self.conditions.learners):
            ranks = {"RANK": str(rank), "WORLD_SIZE": str(self.conditions.learners)}
            interface = {"GLOO_SOCKET_IFNAME": "eth0" if self.machines else "lo"}
            self._start(string.ascii_lowercase[rank], ["-m", *arguments], ranks | interface)

    def _start(self, letter: str, words: list[str], env: dict[str, str] | None = None) -> None:
        """Start Python on a machine, with its output in a log file."""
        command = [sys.executable, "-P", *words]
        with (self.folder / f"{letter}.log").open("wb") as log:
            process = subprocess.Popen(
                self.machines.command(letter, command) if self.machines else command,
                cwd=self.folder,
                env={**os.environ, "OMP_NUM_THREADS": "1", **(env or {})},
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        self.processes.append(process)

    def _kill_when_due(self) -> None:
        """Kill the process on the last machine `kill_s` seconds after the first step."""
        kill_s, began_s = self.conditions.kill_s, self.first_step_s()
        if kill_s is not None and began_s is not None and time.time() > self.began_unix_s + began_s + kill_s:
            self.processes[-1].kill()

    def _error(self) -> str:
        """If a process ended too early, return its exit code and its last error. Otherwise return ''."""
        killed = self.conditions.kill_s is not None
        for letter, process in zip(string.ascii_lowercase, self.processes[: -1 if killed else None], strict=False):
            if process.poll() is not None:
                lines = (self.folder / f"{letter}.log").read_text(errors="replace").strip().splitlines()
                errors = [line for line in lines if "Error: " in line] or lines or ["no output"]
                return f"exit code {process.returncode}: {errors[-1]}"
        return ""
