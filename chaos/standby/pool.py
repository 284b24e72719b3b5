"""Keep a pool with a standby busy while its leader is killed, cut off and stopped, and its database's primary is killed.

A killed leader also loses its folder. Nothing may be lost or doubled, and a displaced leader must write nothing.
The results contain the time from each fault until a task that was submitted after the fault has its result.
"""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import time
from pathlib import Path
from typing import Any

from chaos.driver import Row
from chaos.pool_verdict import problems
from chaos.postgres import PASSWORD
from chaos.processes import children, is_running, log_file
from chaos.standby.pool_load import DONE, HTTP_PORT, LIMIT_S, STOP
from chaos.standby.sites import Sites, fault_order, recovery, seed_main, with_namespaces
from chaos.waiting import wait_for
from plesio.core.shared_facts import LeaderElected
from plesio.journal.journal import Batch, Journal
from plesio.journal.urls import open_store
from plesio.pool.core.facts import TasksSubmitted
from plesio.pool.core.state import POOL
from plesio.wire import token_file

PORT = 7710
# The database itself records which machine has written each blob.
RECORD_WRITERS = "ALTER TABLE plesio_blobs ADD writer text DEFAULT host(inet_client_addr())"


def run(seed: int, folder: Path) -> Row:
    """Run the scenario for a seed."""
    return with_namespaces(__spec__.name, seed, folder)


def _run(seed: int, folder: Path) -> Row:
    token_file.read_or_create(folder / "token")
    (folder / DONE).touch()
    rng = random.Random(seed)
    with Sites(folder) as sites:
        asyncio.run(_read_journal(sites))  # creates the tables
        sites.database.sql(RECORD_WRITERS)
        _start_host(sites, "a")
        _start_host(sites, "b")
        join = ("--join", sites.addresses(PORT), "--token-file", "../token", "--slots", "1", "--tag", "remote")
        sites.start("worker", "c", "plesio", "worker", *join)
        wait_for(lambda: "joined the pool" in sites.output("worker"), "the worker joins")
        sites.start("load", "c", "chaos.standby.pool_load", sites.addresses(PORT), str(folder))
        recoveries = [_survive(sites, fault, rng.random()) for fault in fault_order(seed)]
        _settled_leader(sites)
        (folder / STOP).touch()
        assert sites.commands["load"].wait(LIMIT_S) == 0, "the client has failed"
        counts = json.loads((folder / "counts.json").read_text())
        found = _journal_problems(sites, counts["tasks"]) + _output_problems(sites)
        return {"recoveries": recoveries, "done": counts, "leaders": sites.head("epoch"), "problems": found[:20]}


def _start_host(sites: Sites, letter: str) -> None:
    words = ["--listen", f"0.0.0.0:{PORT}", "--http", f"0.0.0.0:{HTTP_PORT}", "--token-file", "../token", "--workers", "1"]
    sites.start(letter, letter, "plesio", "up", *words, *["--standby"] * (letter == "b"))


def _completed_s(sites: Sites, kind: str, after_s: float) -> float:
    """Wait until work of this kind has completed that began after `after_s`. Return when it completed."""

    def first_s() -> float:
        time.sleep(0.1)
        assert sites.commands["load"].poll() is None, "the client has failed"
        rows = [line.split() for line in (sites.folder / DONE).read_text().split("\n")[:-1]]
        return min((float(end) for name, began, end in rows if name == kind and float(began) > after_s), default=0.0)

    return float(wait_for(first_s, f"work of the kind {kind} goes on"))


def _settled_leader(sites: Sites) -> tuple[str, int]:
    """Wait until all kinds of work go on under one leader. Return its machine and its coordinator's process."""
    while True:  # on a busy machine, a leader can also lose its lease without a fault
        epoch, holder, now_s = sites.head("epoch"), str(sites.head("holder")), time.monotonic()
        for kind in ("tasks", "worker", "counter", "large", "http-a", "http-b"):
            _completed_s(sites, kind, now_s)
        letter = "a" if holder.startswith(sites.machines.address("a")) else "b"
        pids = [pid for pid in children(sites.commands[letter].pid) if log_file(pid).name == "coordinator.log"]
        if pids and sites.head("epoch") == epoch:
            return letter, pids[0]


def _survive(sites: Sites, fault: str, pause_s: float) -> Row:
    """Inject a fault, wait until work goes on, and bring the former leader back as a standby."""
    letter, pid = _settled_leader(sites)
    time.sleep(pause_s)
    began_s = time.monotonic()
    with sites.fault(fault, letter, letter, pid):
        injected_s = time.monotonic()
        row = recovery(fault, _completed_s(sites, "tasks", injected_s) - began_s)
        reachable = "ab".replace(letter, "") if fault in ("kill", "cut") else "ab"
        row["http_s"] = round(max(_completed_s(sites, f"http-{x}", injected_s) for x in reachable) - began_s, 2)
        row["worker_s"] = round(_completed_s(sites, "worker", injected_s) - began_s, 2)
    if fault == "kill":
        (sites.folder / letter / "runs/pool/logs").rename(sites.folder / "logs-of-the-killed")
        shutil.rmtree(sites.folder / letter)
        _start_host(sites, letter)
    elif fault != "database":
        wait_for(lambda: not is_running(pid) and "was displaced" in sites.output(letter), "the displaced leader ends")
    return row


async def _read_journal(sites: Sites) -> list[Batch[Any]]:
    journal: Journal[Any, Any] = Journal(open_store(sites.database.local_url, "pool"), POOL)
    await journal.store.open()
    try:
        return await journal.since(0)
    finally:
        await journal.close()


def _journal_problems(sites: Sites, tasks: int) -> list[str]:
    until_s = time.monotonic() + 60
    while True:  # the last tasks of the gateways may still run
        batches = asyncio.run(_read_journal(sites))
        facts = [fact for _, _, batch in batches for fact in batch]
        if not (found := problems(facts)) or time.monotonic() > until_s:
            break
        time.sleep(2)
    recorded = sum(len(f.args) for f in facts if isinstance(f, TasksSubmitted) and f.recipe.fn == "operator:neg")
    if recorded != tasks:
        found.append(f"the client submitted {tasks} tasks, but the journal has {recorded}")
    writers = str(sites.database.sql("SELECT string_agg(writer, ' ' ORDER BY seq) FROM plesio_blobs")).split()
    epoch, leader = 0, ""
    for (seq, _, batch), writer in zip(batches, writers, strict=False):
        if isinstance(batch[0], LeaderElected) and batch[0].epoch > epoch:
            epoch, leader = batch[0].epoch, writer
        if writer != leader:
            found.append(f"{writer} wrote batch {seq} while {leader} led with epoch {epoch}")
    return found


def _output_problems(sites: Sites) -> list[str]:
    found = [f"{name} has ended" for name in ("a", "b", "worker") if sites.commands[name].poll() is not None]
    for path in (*sites.folder.glob("*.out"), *sites.folder.rglob("*.log")):
        text = path.read_text(errors="replace")
        for words in ("Traceback", PASSWORD, "the coordinator ended"):
            if words in text:
                found.append(f"{path.relative_to(sites.folder)}: {text[text.index(words) :][:1500]}")
    return found


if __name__ == "__main__":
    seed_main(_run)
