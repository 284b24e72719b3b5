"""Train with a leader and a standby on two machines, and with PostgreSQL and its synchronous standby on a third.

Each seed injects four faults in its own order: the leader is killed; its machine is cut off; its coordinator or all its
processes are stopped and woken up; the database's primary is killed. The former leader then becomes the standby. The
third machine has a viewer, and a joined learner (even seeds) or a follower (odd seeds).

Afterwards every unit must be applied exactly once, and the last leader's history must contain each event of all leaders.
A recovery lasts from the fault until the next new round is merged. It is recorded, but a late one does not fail a seed.
"""

from __future__ import annotations

import contextlib
import json
import random
import re
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from chaos import run_verdict
from chaos.driver import Row
from chaos.postgres import PASSWORD
from chaos.processes import descendants, log_file, send_signal
from chaos.run_processes import EventWatcher
from chaos.standby.sites import Sites, fault_order, recovery, seed_main, with_namespaces
from chaos.waiting import wait_for
from plesio.errors import Fenced
from plesio.journal.urls import remember_store
from plesio.training.reports.events import Event, read_events
from plesio.wire import token_file

PORT = 7700
STRATEGIES = ("decoupled --every 4 --start-rounds 8", "diloco --every 4", "sync", "localsgd --every 4", "async")
STEP_S, IDLE_STEP_S = 0.1, 2.0  # during a fault, and while a command starts
WAIT_S = 400.0
SCRIPT = str(Path(__file__).with_name("paced_script.py"))


class RunWithStandby:
    """Starts the commands of one seed, and injects its faults. The machines' commands are called a-0, b-1, a-2 and so on."""

    def __init__(self, sites: Sites, seed: int) -> None:
        self.sites = sites
        self.random = random.Random(seed)
        self.strategy = STRATEGIES[seed % len(STRATEGIES)]
        self.shared, self.pace, self.token = (sites.folder / name for name in ("shared/run", "pace", "token"))
        self.copies: dict[str, Path] = {}  # command -> its working copy
        self.watchers: dict[str, EventWatcher] = {}
        self.killed: set[str] = set()

    def start(self, letter: str) -> None:
        name, standby = f"{letter}-{len(self.copies)}", bool(self.copies)
        self.copies[name] = self.sites.folder / letter / name / ("run" + "-standby" * standby)
        options = f"--learners 1 --strategy {self.strategy} --listen 0.0.0.0:{PORT}"
        self.sites.start(
            name, letter, "plesio", "run", *options.split(), *["--standby"] * standby, "--runs", name,
            "--dir", str(self.shared), "--token-file", str(self.token), SCRIPT, str(self.pace),
        )  # fmt: skip

    def begin(self, joins: bool) -> None:
        """Start the leader, its standby and the third machine. The viewer and the joined machine know only the leader."""
        sites, first = self.sites, f"{self.sites.machines.address('a')}:{PORT}"
        token_file.read_or_create(self.token)
        self.pace.write_text(str(IDLE_STEP_S))
        self.start("a")
        self.wait(lambda: self.events("VersionCommitted"), "the run has its first version")
        sites.start("viewer", "c", "plesio", "top", first, "--json", "--token-file", str(self.token))
        if joins:
            words = ["join", first, "--name", "joined", "--token-file", str(self.token), SCRIPT, str(self.pace)]
        else:
            words = ["follow", sites.addresses(PORT), "--out", "out", "--token-file", f"{self.copies['a-0']}/follow-token"]
            words += ["--every", "1", "--json"]
        sites.start("third", "c", "plesio", *words)
        self.wait(lambda: self.has_joined("joined") or "lineage" in sites.output("third"), "the third machine takes part")
        self.wait(lambda: "{" in sites.output("viewer"), "the viewer shows the run")

    def running(self) -> list[str]:
        return [name for name in self.copies if self.sites.commands[name].poll() is None]

    def leader(self) -> str:
        """Return the command that has led last."""
        return max(self.copies, key=lambda name: ((self.copies[name] / "events.jsonl").exists(), int(name[2:])))

    def events(self, kind: str, after_unix_s: float = 0.0) -> list[Event]:
        name = self.leader()
        return self.watchers.setdefault(name, EventWatcher(self.copies[name])).of(kind, after_unix_s=after_unix_s)

    def has_joined(self, learner: str) -> bool:
        return any(event["name"] == learner for event in self.events("MemberJoined"))

    def wait(self, condition: Callable[[], object], what: str) -> Any:
        def holds() -> object:
            time.sleep(0.2)
            assert self.running(), f"all commands have ended before this happened: {what}"
            return condition()

        return wait_for(holds, what, WAIT_S)

    def has_standby(self) -> bool:
        """Start a standby if there is none. On a busy machine, a standby may also take over without a fault."""
        if len(running := self.running()) == 1:
            self.start("b" if running[0].startswith("a") else "a")
        newest = list(self.copies)[-1]
        assert len(self.copies) < 12, "the standbys end again and again"
        learners = [log.stem for log in self.copies[newest].glob("logs/learner-*.log")]
        ready = "is a standby for" in self.sites.output(newest) and any(map(self.has_joined, learners))
        return ready and self.leader() != newest

    def inject(self, kind: str) -> Row:
        """Inject a fault into the leader, wait until the run goes on, and return how long that took."""
        self.wait(self.has_standby, "a standby is ready")
        name, standby = list(self.copies)[-2:]
        command = self.sites.commands[name]
        self.pace.write_text(str(STEP_S))
        self.next_merge(time.time())
        time.sleep(self.random.uniform(0.0, 2.0))
        processes = [command.pid, *descendants(command.pid)]
        coordinator = [pid for pid in processes if log_file(pid).name == "coordinator.log"]
        stopped = self.random.choice([processes, coordinator]) if kind == "stop" else []
        self.killed |= {name} if kind == "kill" else set()
        began_unix_s = time.time()
        for pid in stopped:
            send_signal(pid, signal.SIGSTOP)
        with contextlib.nullcontext() if kind == "stop" else self.sites.fault(kind, name[0], name, 0):
            since_unix_s = time.time()
            if kind != "database":
                self.wait(lambda: self.leader() == standby, f"the standby takes over after the fault {kind!r}")
            merged_unix_s = self.next_merge(since_unix_s)
            self.pace.write_text(str(IDLE_STEP_S))
        for pid in stopped:
            send_signal(pid, signal.SIGCONT)
        if kind != "database":
            command.wait(WAIT_S)
        return recovery(kind, merged_unix_s - began_unix_s)

    def next_merge(self, after_unix_s: float) -> float:
        """Wait until the leader has closed a new round and merged it. Return the time of the merge."""

        def merges() -> list[Event]:
            elected = self.events("LeaderElected")[int(self.leader()[2:]) :]  # its own election may be missing so far
            closed = elected and self.events("RoundClosed", max(after_unix_s, elected[-1]["unix_s"]))
            versions = [event["version"] for event in closed]
            return [event for event in self.events("VersionMerged") if event["version"] in versions]

        return float(self.wait(merges, "a new version is merged")[0]["unix_s"])

    def finish(self, joins: bool) -> None:
        """Wait until the third machine works with the last leader. Then let the run end."""
        self.pace.write_text(str(STEP_S))
        rolled = self.events("RolledBack")[-1]

        def follows() -> bool:
            if joins:
                pushes = self.events("ContributionAccepted", rolled["unix_s"])
                return any(event["contribution"]["contributor"] == "joined" for event in pushes)
            return any(int(n) >= rolled["lineage"] for n in re.findall(r'"lineage": ?(\d+)', self.sites.output("third")))

        self.wait(follows, "the third machine follows the last leader")
        self.pace.unlink()
        for command in self.sites.commands.values():
            command.wait(WAIT_S)

    def problems(self) -> list[str]:
        """Describe what is wrong after the end of all commands."""
        last, events = self.leader(), read_events(self.shared)
        remember_store(self.copies[last], self.sites.database.local_url, str(self.sites.head("name")))
        found = run_verdict.problems(self.copies[last])
        former = list(self.copies)[: int(last[2:])]
        for name, command in self.sites.commands.items():
            output, code = self.sites.output(name), Fenced.exit_code if name in former else 0
            if (name not in self.killed and command.returncode != code) or "Traceback" in output or PASSWORD in output:
                found.append(f"{name} ended with code {command.returncode}: {output[-600:]}")
        for name in (*former, last):
            own = facts(read_events(self.copies[name]))
            if own != facts(events)[: len(own)]:
                found.append(f"{name} has recorded events that the history in the shared folder lacks")
        found += [f"{name} was displaced, but wrote a report" for name in former if any(self.copies[name].glob("report*"))]
        summary = json.loads((self.shared / "summary.json").read_text())
        if summary["coordinator_restarts"] < len(former) or not summary["val_loss"] < 0.5 * summary["val_loss_start"]:
            found.append(f"the summary lacks a take-over, or the model has not learned: {summary}")
        if (self.shared / "model.safetensors").read_bytes() != (self.copies[last] / "model.safetensors").read_bytes():
            found.append("the model in the shared folder is not that of the last leader")
        return found


def facts(events: list[Event]) -> list[Event]:
    return [event for event in events if "seq" in event]


def run_here(seed: int, folder: Path) -> Row:
    with Sites(folder) as sites:
        target, joins = RunWithStandby(sites, seed), seed % 2 == 0
        target.begin(joins)
        recoveries = [target.inject(kind) for kind in fault_order(seed)]
        target.finish(joins)
        return {"strategy": target.strategy, "recoveries": recoveries, "problems": target.problems()}


def run(seed: int, folder: Path) -> Row:
    return with_namespaces("chaos.standby.runs", seed, folder)


if __name__ == "__main__":
    seed_main(run_here)
