"""Send and receive messages while the senders, the receivers and the pool are killed.

Each fault is injected after a planned number of received messages, so that the test does not depend on the machine's speed.
After the last of these faults, a receiver hangs while it holds messages.
"""

from __future__ import annotations

import random
import time
from pathlib import Path

from chaos import pool_clients
from chaos.driver import Row
from chaos.hanging import REQUEST, ask_to_hang, hang_if_asked, still_hangs, wait_for_hang
from chaos.pool_clients import STOP, PoolClients
from chaos.pool_processes import PoolProcesses
from chaos.pool_verdict import problems, read_facts
from chaos.waiting import wait_for
from plesio.pool.client.client import Client

MESSAGES = 1500
LATE = 20  # how many more messages are sent while a receiver hangs
FAULTS = 5
LIMIT_S = 240.0
KINDS = ("coordinator", "coordinator", "sender", "receiver", "receiver", "host")
CLIENTS = ("sender-0", "sender-1", "receiver-0", "receiver-1")
QUEUE = "work"


def use_queue(client: Client, folder: Path, name: str) -> None:
    """Send messages if the client's name begins with 'sender'. Otherwise receive messages."""
    (send if name.startswith("sender") else receive)(client, folder, name)


def send(client: Client, folder: Path, name: str) -> None:
    """Send numbered messages. Log each one that the pool acknowledges. A restarted sender skips the messages in its log."""
    queue, log = client.queue(QUEUE), folder / f"{name}.log"
    sent = log.read_text().count("\n") if log.exists() else 0
    with log.open("a", buffering=1) as out:
        while sent < MESSAGES // 2:
            batch = range(sent, min(MESSAGES // 2, sent + 10))
            for future in [queue.put((name, i), priority=i % 2) for i in batch]:
                future.result()
                out.write(f"{sent}\n")
                sent += 1


def receive(client: Client, folder: Path, name: str) -> None:
    """Log each message, then acknowledge it."""
    queue = client.queue(QUEUE)
    with (folder / f"{name}.log").open("a", buffering=1) as out:
        while not (folder / STOP).exists():
            for message in queue.get_many(7, 0.2):
                if message.value[0] == "late":
                    hang_if_asked(folder / REQUEST)
                out.write(f"{message.value}\n")
                message.ack()


def run(seed: int, folder: Path) -> Row:
    """Run the scenario for a seed. The receivers must get every message, and the pool's journal must be valid."""
    rng = random.Random(seed)
    plan = sorted((rng.randrange(MESSAGES // 10, MESSAGES), rng.choice(KINDS)) for _ in range(FAULTS))
    until_s = time.monotonic() + LIMIT_S
    with PoolProcesses(folder) as pool:
        with PoolClients("chaos.messages", folder, pool) as clients:
            for name in CLIENTS:
                clients.start(name)

            def wait_for_messages(count: int) -> None:
                def are_received() -> bool:
                    clients.check()
                    logs = [path.read_text().splitlines() for path in folder.glob("receiver-*.log")]
                    return len({line for log in logs for line in log}) >= count

                wait_for(are_received, f"{count} distinct messages", until_s - time.monotonic())

            for after_messages, fault in plan:
                wait_for_messages(after_messages)
                if fault in ("sender", "receiver"):
                    name = rng.choice([name for name in CLIENTS if name.startswith(fault)])
                    clients.kill(name)
                    clients.start(name)
                else:
                    pool.inject(fault, rng)
            way = ask_to_hang(folder / REQUEST, seed)
            with pool.client() as client:
                client.queue(QUEUE).put_many(("late", i) for i in range(LATE))
            pid = wait_for_hang(folder / REQUEST)
            wait_for_messages(MESSAGES + LATE)
            assert still_hangs(folder / REQUEST, pid), "the hung receiver has ended, which also frees its messages"
            clients.kill(clients.name_of(pid))
            clients.end()
        with pool.client() as client:

            def is_empty() -> bool:  # called repeatedly: messages of a killed receiver are requeued later
                client.queue(QUEUE).drain()
                counts = client.ask("counts")
                return not counts["waiting"] and not counts["running"]

            wait_for(is_empty, "the queue is empty", 60)
    return {"faults": plan, "hang": way, "troubles": problems(read_facts(folder))[:20]}


if __name__ == "__main__":
    pool_clients.main(use_queue)
