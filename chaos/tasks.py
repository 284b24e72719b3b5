"""Run thousands of tasks on two nodes while processes of the pool are killed and suspended.

Each fault is injected after a planned number of finished tasks, so that the test does not depend on the machine's speed.
After the last of these faults, a task without a timeout hangs.
"""

from __future__ import annotations

import contextlib
import os
import random
import time
from pathlib import Path

from chaos.driver import Row
from chaos.hanging import REQUEST, ask_to_hang, hang_if_asked, still_hangs, wait_for_hang
from chaos.pool_processes import PoolProcesses
from chaos.pool_verdict import problems, read_facts
from chaos.waiting import wait_for
from plesio.pool.client.client import Client
from plesio.pool.core.schedule import WELL_KNOWN

TASKS = 5000
FAULTS = 6
LIMIT_S = 180.0
KINDS = ("slot", "slot", "node", "coordinator", "coordinator", "short pause", "long pause", "host", "client")


def double(i: int, pause_s: float) -> int:
    """Return 2 * i after a pause. All tasks call this function."""
    time.sleep(pause_s)
    return 2 * i


def process_id(request: str) -> int:
    """Return the id of the slot's process, unless the request file makes the task hang."""
    hang_if_asked(Path(request))
    return os.getpid()


def survive_hung_task(client: Client, request: Path, seed: int) -> str:
    """Make a task hang, and return how. Another slot must compute the result, and the pool must free the hung slot."""
    for _ in range(2 * WELL_KNOWN):  # the pool learns how long the function takes
        client.submit("chaos.tasks:process_id", str(request)).result(LIMIT_S)
    way = ask_to_hang(request, seed)
    future = client.submit("chaos.tasks:process_id", str(request))
    pid = wait_for_hang(request)
    wait_for(future.done, "the hung task has a result", LIMIT_S)
    assert future.result() != pid, "the hung slot has sent the result"
    wait_for(lambda: not still_hangs(request, pid), "the pool stops the hung attempt")
    return way


def run(seed: int, folder: Path) -> Row:
    """Run the scenario for a seed. Every task must return its result, and the pool's journal must be valid."""
    rng = random.Random(seed)
    plan = sorted((rng.randrange(TASKS // 20, TASKS * 9 // 10), rng.choice(KINDS)) for _ in range(FAULTS))
    until_s = time.monotonic() + LIMIT_S
    with PoolProcesses(folder) as pool, pool.client() as client:
        pool.start_node("a")
        pool.start_node("b")
        pool.wait_for_slots(client, 2)
        pauses_s = [rng.choice((0.0, 0.0, 0.001, 0.004)) for _ in range(TASKS)]
        futures = [
            client.submit("chaos.tasks:double", i, pause_s, priority=i % 2) for i, pause_s in enumerate(pauses_s)
        ]

        def wait_for_tasks(count: int) -> None:
            wait_for(
                lambda: sum(future.done() for future in futures) >= count, f"{count} tasks", until_s - time.monotonic()
            )

        for after_tasks, fault in plan:
            wait_for_tasks(after_tasks)
            break_connection(client) if fault == "client" else pool.inject(fault, rng)
        wait_for_tasks(TASKS)
        way = survive_hung_task(client, folder / REQUEST, seed)
        wrong = [i for i, future in enumerate(futures) if future.exception() or future.result() != 2 * i]
        found = [f"task {i}: {futures[i]!r} {futures[i].exception()}" for i in wrong[:10]]
    return {"faults": plan, "hang": way, "troubles": (found + problems(read_facts(folder)))[:20]}


def break_connection(client: Client) -> None:
    """Shut down a client's socket. The client connects again."""
    channel = client._connection._channel
    with contextlib.suppress(OSError):
        channel.sock.shutdown(2)  # type: ignore[union-attr]
