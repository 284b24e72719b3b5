"""Use locks, counters, events and barriers while their clients are killed or suspended, and the coordinator is killed.

The clients run chaos/lock_client.py, which records all their calls. chaos/linearizability.py checks these records.
At the end, a client hangs while it holds a lock. It must keep the lock, and the waiting clients must name its process.
The scenario then kills this process, as the message advises.
"""

from __future__ import annotations

import itertools
import random
import re
import signal
import time
from collections import Counter
from pathlib import Path

from chaos.driver import Row
from chaos.hanging import REQUEST, ask_to_hang, still_hangs, wait_for_hang
from chaos.linearizability import is_linearizable
from chaos.lock_client import MODELS, histories
from chaos.pool_clients import PoolClients
from chaos.pool_processes import PoolProcesses
from chaos.waiting import wait_for
from plesio.pool.core.lock_table import LEASE_S

CLIENTS = 4
ROUNDS = 5
FAULTS = ("killed", "killed", "paused", "coordinator")
LEAST = 100  # after the last fault, the test continues until each kind of object has been used this many times
LIMIT_S = 60.0


def run(seed: int, folder: Path, rounds: int = ROUNDS) -> Row:
    """Run the scenario for a seed. Each round injects all FAULTS. The calls on each kind of object must be linearizable."""
    rng = random.Random(seed)
    injected: Counter[str] = Counter()
    faults_s: dict[str, list[float]] = {}  # client -> times when it was killed or suspended
    names = (f"client-{seed}-{n}" for n in itertools.count())
    (folder / "pool").mkdir(parents=True)
    with PoolProcesses(folder / "pool") as pool, PoolClients("chaos.lock_client", folder, pool) as clients:
        for name in itertools.islice(names, CLIENTS):
            clients.start(name)
        wait_for(lambda: fewest_operations(folder) >= 1, "each kind of object is used", LIMIT_S)
        for fault in itertools.chain.from_iterable(rng.sample(FAULTS, len(FAULTS)) for _ in range(rounds)):
            time.sleep(rng.uniform(0.3, 1.5))
            injected[fault] += 1
            if fault == "coordinator":
                pool.kill_coordinator()
                continue
            victim = rng.choice(sorted(clients.processes))
            faults_s.setdefault(victim, []).append(time.monotonic())
            if fault == "killed":
                clients.kill(victim)
                clients.start(next(names))
            else:
                clients.processes[victim].send_signal(signal.SIGSTOP)
                time.sleep(rng.choice((0.5, LEASE_S + 1)))
                clients.processes[victim].send_signal(signal.SIGCONT)
        used = fewest_operations(folder) + 2 * CLIENTS  # a client that was suspended must first notice its lost lock
        wait_for(lambda: fewest_operations(folder) >= used, "the clients work again", LIMIT_S)
        injected[ask_to_hang(folder / REQUEST, seed)] += 1
        victim = _wait_until_hung_holder_is_named(clients)
        faults_s.setdefault(victim, []).append(time.monotonic())
        clients.kill(victim)
        clients.start(next(names))
        least = max(LEAST, fewest_operations(folder) + 2 * CLIENTS)
        wait_for(lambda: fewest_operations(folder) >= least, f"{least} operations on each kind of object", LIMIT_S)
        clients.end()
    found = histories(folder, faults_s)
    return {
        "faults": dict(injected),
        "operations": {kind: len(history) for kind, history in found.items()},
        "lost": sum(operation.result == "lost" for history in found.values() for operation in history),
        "troubles": [f"{kind}: not linearizable" for kind in MODELS if not is_linearizable(found[kind], MODELS[kind])],
    }


def _wait_until_hung_holder_is_named(clients: PoolClients) -> str:
    """Wait until a client hangs, and another client prints its process id. Return the name of the hung client."""
    pid, known = wait_for_hang(clients.folder / REQUEST), len(clients.errors())
    notice = re.compile(rf"waiting for lock 'chaos', held by \S+:{pid} ")
    wait_for(lambda: notice.search(clients.errors(), known), "a waiting client names the hung one")
    assert still_hangs(clients.folder / REQUEST, pid), "the hung client has ended"
    return clients.name_of(pid)


def fewest_operations(folder: Path) -> int:
    """Count the operations on each kind of object, and return the smallest of these numbers."""
    return min(map(len, histories(folder, {}).values()))


def total_operations(rows: list[Row]) -> Row:
    """Count the operations of all seeds, by kind."""
    return {"operations": {kind: sum(row.get("operations", {}).get(kind, 0) for row in rows) for kind in MODELS}}
