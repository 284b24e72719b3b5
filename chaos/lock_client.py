"""A process that uses a lock, a read-write lock, a semaphore, a counter, an event and a barrier.

It records its calls and their results in a file, which remains if the process is killed. `histories` reads these files
for the check in chaos/linearizability.py.
"""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from chaos import pool_clients
from chaos.hanging import REQUEST, hang_if_asked
from chaos.linearizability import NEVER_S, TAKING, BarrierModel, CounterModel, EventModel, LockModel, Model, Operation
from chaos.pool_clients import STOP
from plesio.errors import LeaseLost
from plesio.pool.client.client import Client
from plesio.pool.client.counters import Barrier, Counter, Event
from plesio.pool.client.locks import HeldLock, Lock

PERMITS, PARTIES = 2, 3
READERS = 1000  # LockModel needs a limit for the readers of a read-write lock; the test never reaches it
NAME = "chaos"
HOLD_S = 0.01
TIMEOUTS_S = (0, 0.002, 0.1, 1.0)  # each `wait` has a timeout, because the client that should end it may be killed
MODELS: dict[str, Model] = {
    "lock": LockModel(1), "rwlock": LockModel(READERS), "semaphore": LockModel(PERMITS),
    "counter": CounterModel(), "event": EventModel(), "barrier": BarrierModel(PARTIES),
}  # fmt: skip


class CallRecorder:
    """Writes a line before each call and a line after its return."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def call(self, kind: str, name: str, argument: Any, function: Callable[[], Any]) -> Any:
        """Call `function` and record its result. `kind`: one of MODELS. `name` and `argument`: e.g. 'add' and 5."""
        self._write([kind, name, argument])
        result = function()
        self._write([result])
        return result

    def _write(self, row: list[Any]) -> None:
        os.write(self._file, (json.dumps([time.monotonic(), *row]) + "\n").encode())


def use_all(client: Client, folder: Path, name: str) -> None:
    """Use an object of each kind again and again until the folder has the file STOP."""
    record, rng = CallRecorder(folder / f"{name}.calls"), random.Random(name)
    rwlock = client.rwlock(NAME)
    locks = [
        ("lock", "acquire", client.lock(NAME)), ("semaphore", "acquire", client.semaphore(NAME, PERMITS)),
        ("rwlock", "read", rwlock.read()), ("rwlock", "write", rwlock.write()),
    ]  # fmt: skip
    counter, event, barrier = client.counter(NAME), client.event(NAME), client.barrier(NAME, PARTIES)
    while not (folder / STOP).exists():
        _use_lock(*rng.choice(locks), record, rng, folder)
        _use_counter(counter, record, rng)
        _use_event(event, record, rng)
        _use_barrier(barrier, record, rng)


def _use_lock(kind: str, name: str, lock: Lock, record: CallRecorder, rng: random.Random, folder: Path) -> None:
    held: list[HeldLock] = []

    def acquire() -> int:
        held.append(lock.acquire())
        return held[0].token

    token = record.call(kind, name, None, acquire)
    if kind == "lock":
        hang_if_asked(folder / REQUEST)
    time.sleep(HOLD_S * rng.random())
    record.call(kind, "check", token, lambda: _done_or_lost(held[0].check))
    record.call(kind, "release", token, lambda: _done_or_lost(held[0].release))


def _done_or_lost(call: Callable[[], None]) -> str:
    try:
        call()
    except LeaseLost:
        return "lost"
    return "done"


def _use_counter(counter: Counter, record: CallRecorder, rng: random.Random) -> None:
    amount = rng.randint(1, 9)
    value = record.call("counter", "add", amount, partial(counter.add, amount))
    if rng.random() < 0.5:
        new = value + rng.randint(1, 9)
        record.call("counter", "swap", [value, new], partial(counter.compare_and_set, value, new))
    record.call("counter", "get", None, counter.get)


def _use_event(event: Event, record: CallRecorder, rng: random.Random) -> None:
    timeout_s = rng.choice(TIMEOUTS_S)
    calls: list[tuple[str, Any, Callable[[], Any]]] = [
        ("set", None, event.set), ("clear", None, event.clear), ("get", None, event.is_set),
        ("wait", timeout_s, partial(event.wait, timeout_s)),
    ]  # fmt: skip
    record.call("event", *rng.choice(calls))


def _use_barrier(barrier: Barrier, record: CallRecorder, rng: random.Random) -> None:
    def wait() -> int | str:
        try:
            return barrier.wait(timeout_s)
        except TimeoutError:
            return "timeout"

    timeout_s = rng.choice(TIMEOUTS_S)
    record.call("barrier", "wait", timeout_s, wait)


def histories(folder: Path, faults_s: dict[str, list[float]]) -> dict[str, list[Operation]]:
    """Return the recorded operations of each kind. `faults_s`: client -> times when it was killed or suspended."""
    found: dict[str, list[Operation]] = {kind: [] for kind in MODELS}
    for path in sorted(folder.glob("*.calls")):
        for called_s, kind, name, argument, returned_s, result in _calls(path):
            if kind == "barrier":
                found[kind] += _barrier_operations(called_s, returned_s, result)
                continue
            if name in TAKING:
                argument = f"{path.stem} {called_s}"  # stands for the unknown token of a call that never returned
            elif name == "swap":
                argument = tuple(argument)
            found[kind].append(Operation(called_s, returned_s, name, argument, result))
            if name in TAKING:
                token = argument if result is None else result
                faults_after = [at_s for at_s in faults_s.get(path.stem, []) if at_s > called_s]
                found[kind] += [Operation(at_s, NEVER_S, "lose", token) for at_s in faults_after[:1]]
    return {kind: _without_released(history) for kind, history in found.items()}


def _calls(path: Path) -> Iterator[list[Any]]:
    """Yield [called_s, kind, name, argument, returned_s, result]. A call that never returned has NEVER_S and None."""
    rows = [json.loads(line) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]
    rows += [[NEVER_S, None]] * (len(rows) % 2)
    return (called + returned for called, returned in zip(rows[::2], rows[1::2], strict=True))


def _barrier_operations(called_s: float, returned_s: float, result: Any) -> list[Operation]:
    """Convert a recorded call of `Barrier.wait` to the operations 'come' and 'go'; see BarrierModel."""
    if result == "timeout":
        return []
    come = Operation(called_s, returned_s, "come", None, result)
    return [come] if result is None else [come, come._replace(name="go")]


def _without_released(history: list[Operation]) -> list[Operation]:
    """Drop the operation 'lose' (see LockModel) of each lock that was released: the pool did not revoke it."""
    released = {op.argument for op in history if op.name == "release" and op.result == "done"}
    return [op for op in history if op.name != "lose" or op.argument not in released]


if __name__ == "__main__":
    pool_clients.main(use_all)
