"""Use one pool for many kinds of work at the same time, while its processes are killed one after the other.

The work: a training run, a `plesio map`, two queues of messages, a counter that is protected by a lock, and urgent tasks.
After the kills, a learner and a task hang. At the end, no result may be missing or wrong.
"""

from __future__ import annotations

import hashlib
import json
import random
import signal
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from chaos.driver import FAILURES, Row
from chaos.hanging import ask_to_hang, still_hangs, wait_for_hang
from chaos.pool_command import PoolCommand
from chaos.pool_verdict import problems, read_facts
from chaos.processes import send_signal
from chaos.tasks import survive_hung_task
from chaos.waiting import wait_for
from plesio.errors import LeaseLost
from plesio.pool.client.client import Client
from plesio.pool.client.embedded import attach
from plesio.training.reports.events import read_events

STEADY = Path(__file__).parents[1] / "tests" / "scripts" / "steady.py"
RECORDS, MESSAGES, INCREMENTS, URGENT = 20_000, 300, 60, 12
KILLS, BETWEEN_S = 6, (2.0, 6.0)
VICTIMS = ("a slot", "a slot", "the coordinator", "a learner", "the supervisor", "the supervisor's slot")
LIMIT_S = 400.0
PRELUDE = "from pathlib import Path\nfrom chaos.hanging import hang_if_asked\nsteps = 0\n"
# The end of the script's loop. The script does not hang in its first steps, for which a run waits two minutes.
HANG = """\
    if (steps := steps + 1) > 2:
        hang_if_asked(Path({request!r}))
"""


def fingerprint(record: dict[str, Any]) -> str:
    """Return a digest of the record's text. `plesio map` applies this function to all records."""
    return hashlib.sha256(record["text"].encode()).hexdigest()[:16]


def run(seed: int, folder: Path) -> Row:
    """Run the scenario in an empty folder. The seed determines which processes are killed, and when."""
    return CombinedRun(seed, folder).run()


class CombinedRun:
    """One run of the scenario, with everything that its clients sent and received."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.seed = seed
        self.slow_file = folder / "slow"  # while it exists, training is slow, so that the run outlasts the kills
        self.hang_request = folder / "hang-learner"
        self.rng = random.Random(seed)
        self.pool = PoolCommand(folder, workers=3)
        self.until_s = time.monotonic() + LIMIT_S
        self.killed: list[str] = []
        self.problems: list[str] = []
        # queue -> (priority, number) of its messages; a message counts as sent when the pool has acknowledged it
        self.sent: dict[str, list[tuple[int, int]]] = {"a": [], "b": []}
        self.received: dict[str, list[tuple[int, int]]] = {"a": [], "b": []}
        self.printed: dict[str, str] = {}  # command -> its stderr
        self.increments = 0
        self.urgent: list[int] = []

    def run(self) -> Row:
        """Start all clients, kill processes, wait for the clients, and check the results."""
        script = PRELUDE + STEADY.read_text() + HANG.format(request=str(self.hang_request))
        (self.pool.code / "steady.py").write_text(script)
        self.slow_file.touch()
        records = (json.dumps({"text": f"record {i}"}) + "\n" for i in range(RECORDS))
        (self.pool.code / "in.jsonl").write_text("".join(records))
        settings = ("--name", "r", "--learners", "2", "--strategy", "decoupled(every=8)", "--start-rounds", "4")
        trained = ("run", "--on", str(self.pool.folder), *settings, "steady.py", str(self.slow_file))
        mapped = ("map", f"{__file__}:fingerprint", "in.jsonl", "--out", "out", "--batch", "64")
        clients = {
            "training run": partial(self._run_command, *trained),
            "map": partial(self._run_command, *mapped, "--dir", str(self.pool.folder)),
            "sending to a": partial(self._send, "a"), "sending to b": partial(self._send, "b"),
            "receiving": self._receive, "counting": self._count, "urgent tasks": self._submit_urgent_tasks,
        }  # fmt: skip
        threads = [threading.Thread(target=self._run_client, args=item, daemon=True) for item in clients.items()]
        with self.pool:
            for thread in threads:
                thread.start()
            self._kill_processes()
            way, pid = self._hang_learner_and_task()
            for name, thread in zip(clients, threads, strict=True):
                thread.join(max(1.0, self.until_s - time.monotonic()))
                if thread.is_alive():
                    self.problems.append(f"{name}: did not end")
            self._check_run()
            self._check_hung_learner(pid)
            self._check_map()
            self._check_queues()
            self._check_pool()
        return {"killed": self.killed, "hang": way, "problems": self.problems + problems(read_facts(self.pool.folder))}

    def _run_client(self, name: str, work: Callable[[Client], None]) -> None:
        try:
            with attach(self.pool.folder) as client:
                work(client)
        except FAILURES as error:
            self.problems.append(f"{name}: {type(error).__name__}: {error}")

    # -- clients, each in a thread

    def _run_command(self, *words_and_client: Any) -> None:
        *words, _ = words_and_client
        process = self.pool.command(*words)
        _, errors = process.communicate(timeout=max(1.0, self.until_s - time.monotonic()))
        self.printed[words[0]] = errors
        assert process.returncode == 0, f"ended with code {process.returncode}: {errors[-300:]}"

    def _send(self, name: str, client: Client) -> None:
        queue = client.queue(name)
        for begin in range(0, MESSAGES, 10):
            batch = [(n % 2, n) for n in range(begin, begin + 10)]
            for future in [queue.put([priority, n], priority=priority) for priority, n in batch]:
                future.result(LIMIT_S)
            self.sent[name] += batch
            time.sleep(0.3)

    def _receive(self, client: Client) -> None:
        while any(len(messages) < MESSAGES for messages in self.received.values()) and time.monotonic() < self.until_s:
            for name, messages in self.received.items():
                for message in client.queue(name).get_many(7, 0.2):
                    messages.append(tuple(message.value))
                    message.ack()

    def _count(self, client: Client) -> None:
        counter, lock = client.counter("n"), client.lock("l")
        while self.increments < INCREMENTS:
            try:
                with lock as held:
                    counter.add(1, fence=held)
                    self.increments += 1
            except LeaseLost:
                continue
            time.sleep(0.2)

    def _submit_urgent_tasks(self, client: Client) -> None:
        for n in range(URGENT):
            self.urgent.append(client.submit("operator:add", n, 1, priority=9).result(LIMIT_S))
            time.sleep(1.0)

    # -- faults

    def _kill_processes(self) -> None:
        self.pool.wait_for_tokens("r", 100)
        for _ in range(KILLS):
            time.sleep(self.rng.uniform(*BETWEEN_S))
            victim = self.rng.choice(VICTIMS)
            pids = self.pool.pids(victim)
            if pids and send_signal(self.rng.choice(pids), signal.SIGKILL):
                self.killed.append(victim)

    def _hang_learner_and_task(self) -> tuple[str, int]:
        """Return how the learner hangs, and the id of its process."""
        wait_for(lambda: len(self.urgent) == URGENT, "the urgent tasks end")  # they could preempt the hung learner
        self.pool.wait_for_tokens("r", (self.pool.run("r").get("tokens") or 0) + 1)
        way = ask_to_hang(self.hang_request, self.seed)
        pid = wait_for_hang(self.hang_request)
        self.slow_file.unlink()
        with attach(self.pool.folder) as client:
            survive_hung_task(client, self.hang_request.with_name("hang-task"), self.seed + 1)
        return way, pid

    # -- checks

    def _check_hung_learner(self, pid: int) -> None:
        folder = self.pool.folder / "runs" / "r"
        if not any(event["type"] == "MemberEnded" and event["reason"] == "hung" for event in read_events(folder)):
            self.problems.append("the run has not recorded that a learner hung")
        if "hang_if_asked" not in self.printed.get("run", ""):
            self.problems.append("the command has not printed where the learner hangs")
        wait_for(lambda: not still_hangs(self.hang_request, pid), "the pool ends the hung learner")

    def _check_run(self) -> None:
        state = self.pool.run("r").get("state")
        path = self.pool.folder / "runs" / "r" / "summary.json"
        units = json.loads(path.read_text())["units"] if path.exists() else {}
        complete = units.get("applied", 0) + units.get("partial", 0) == 1024
        if state != "finished" or not complete or units["lost"] or units["duplicated"]:
            self.problems.append(f"the training run is {state}; its units: {units}")

    def _check_map(self) -> None:
        expected = "".join(json.dumps(fingerprint({"text": f"record {i}"})) + "\n" for i in range(RECORDS))
        out = "".join(p.read_text() for p in sorted((self.pool.code / "out").glob("part-*")))
        if out != expected:
            self.problems.append(f"the map's output is wrong; it has {out.count(chr(10))} of {RECORDS} lines")

    def _check_queues(self) -> None:
        for name, sent in self.sent.items():
            got = self.received[name]
            if sorted(got) != sorted(sent) or len(sent) != MESSAGES:
                self.problems.append(f"queue {name}: {len(sent)} sent, {len(got)} received, {len(set(got))} distinct")
            for priority in (0, 1):
                numbers = [n for p, n in got if p == priority]
                if numbers != sorted(numbers):
                    self.problems.append(f"queue {name}: messages of priority {priority} are out of order")

    def _check_pool(self) -> None:
        if self.urgent != [n + 1 for n in range(URGENT)]:
            self.problems.append(f"the urgent tasks returned {self.urgent}")
        with attach(self.pool.folder) as client:
            if (value := client.counter("n").get()) != self.increments:
                self.problems.append(f"the counter is {value} after {self.increments} increments")
            dead = [row for row in client.ask("tasks", "dead") if "runs.storage" not in row["fn"]]
        self.problems += [f"task {row['id']}, {row['fn']}, is dead: {row['kind']}: {row['message']}" for row in dead]
