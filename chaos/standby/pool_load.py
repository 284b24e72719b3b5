"""The client of the scenario `pool-failover`. It keeps the pool busy, checks every answer, and logs what has completed."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import random
import sys
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from pathlib import Path

import plesio
from plesio.pool.client import Client

DONE, STOP = "done.log", "stop"  # files in the scenario's folder
HTTP_PORT = 7780
GROUP = 25  # this many tasks are submitted 20 times a second
LARGE_BYTES = (1 << 20) + 1234
LIMIT_S = 240.0


class PoolLoad:
    """Each public method is one kind of work. It runs until the file STOP exists, and returns how much it has done."""

    def __init__(self, client: Client, folder: Path) -> None:
        self._client = client
        self._folder = folder

    def tasks(self) -> int:
        """Submit tasks at a steady rate, also while the pool does not answer."""
        futures = []
        for n, began_s in self._rounds(0.05):
            futures += [self._client.submit("operator:neg", n * GROUP + i) for i in range(GROUP)]
            futures[-1].add_done_callback(partial(self._log, "tasks", began_s))
        assert self._client.gather(futures, LIMIT_S) == [-i for i in range(len(futures))], "a task has a wrong result"
        return len(futures)

    def worker(self) -> int:
        """Run tasks that only the worker on machine c can run."""
        count = 0
        for n, began_s in self._rounds(0.2):
            assert self._client.submit("operator:pos", n, requires={"remote": 1}).result(LIMIT_S) == n
            count += 1
            self._log("worker", began_s)
        return count

    def counter(self) -> int:
        """Add to a counter. Each addition must count once."""
        for n, began_s in self._rounds(0.1):
            found = self._client.counter("count").add()
            assert found == n + 1, f"the counter is {found} after {n + 1} additions"
            self._log("counter", began_s)
        return self._client.counter("count").get()

    def messages(self) -> int:
        """Put messages into a queue. At the end, it must have each of them once, in order."""
        queue, sent = self._client.queue("letters"), []
        for n, _ in self._rounds(0.1):
            queue.put(n)
            sent.append(n)
        self._client.flush(LIMIT_S)
        assert queue.drain() == sent, "messages were lost, doubled or reordered"
        return len(sent)

    def large(self) -> int:
        """Let tasks copy large values. At the end, the pool must still have the results that earlier leaders stored."""
        kept = []
        for n, began_s in self._rounds(1.5):
            value = random.Random(n).randbytes(LARGE_BYTES)
            future = self._client.submit("builtins:bytes", value)
            assert future.result(LIMIT_S) == value, "a large value was damaged"
            kept.append((future, zlib.crc32(value)))
            self._log("large", began_s)
        for future, checksum in kept:
            assert self._client.submit("zlib:crc32", future).result(LIMIT_S) == checksum, "a stored value was damaged"
        return len(kept)

    def gateway(self, letter: str, host: str) -> int:
        """Submit tasks to the HTTP gateway of a machine, with the token of machine a. A request may fail."""
        token, count = (self._folder / "a/runs/pool/http-token").read_text().strip(), 0
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        for n, began_s in self._rounds(0.2):
            link = http.client.HTTPConnection(host, HTTP_PORT, timeout=5)
            with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(link):
                link.request("POST", "/v1/tasks", json.dumps({"fn": "operator:pos", "args": [n], "wait_s": 2}), headers)
                reply = link.getresponse()
                answer = json.loads(reply.read())
                assert reply.status < 300 or reply.status == 503, answer
                if "result" in answer:
                    assert answer["result"] == n, answer
                    count += 1
                    self._log(f"http-{letter}", began_s)
        return count

    def _rounds(self, pause_s: float) -> Iterator[tuple[int, float]]:
        for n in itertools.takewhile(lambda _: not (self._folder / STOP).exists(), itertools.count()):
            yield n, time.monotonic()
            time.sleep(pause_s)

    def _log(self, kind: str, began_s: float, *_: object) -> None:
        with (self._folder / DONE).open("a") as log:
            log.write(f"{kind} {began_s} {time.monotonic()}\n")


def main() -> None:
    addresses, folder = sys.argv[1], Path(sys.argv[2])
    with plesio.connect(addresses, token_file=str(folder / "token")) as client, ThreadPoolExecutor(7) as threads:
        load = PoolLoad(client, folder)
        kinds = (load.tasks, load.worker, load.counter, load.messages, load.large)
        work = {threads.submit(kind): kind.__name__ for kind in kinds}
        for letter, address in zip("ab", addresses.split(","), strict=True):
            work[threads.submit(load.gateway, letter, address.partition(":")[0])] = f"http-{letter}"
        try:
            counts = {work[future]: future.result() for future in as_completed(work)}
        finally:
            (folder / STOP).touch()
    (folder / "counts.json").write_text(json.dumps(counts))


if __name__ == "__main__":
    main()
