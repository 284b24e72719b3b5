"""Measure what each store costs a pool: tasks a second, the latency of one task, and the speed of large arguments.

The stores take turns. The pools and the databases all run on this machine, so a real network adds its round trips.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

from chaos.postgres import Postgres
from chaos.results import provenance, write_results
from chaos.waiting import free_port, wait_for
from plesio.cli.bench_client import NOOP
from plesio.pool.address import running_pool
from plesio.pool.client import Client
from plesio.pool.client.embedded import attach

TASKS, ONE_BY_ONE, LARGE_MB, WORKERS = 20_000, 200, 8, 2


@contextlib.contextmanager
def pool(url: str = "", sync: str = "normal") -> Iterator[Client]:
    """Start a pool, and yield a client of it."""
    with tempfile.TemporaryDirectory(prefix="pl-") as folder:
        words = ["--dir", folder, "--workers", str(WORKERS), "--sync", sync, "--listen", f"127.0.0.1:{free_port()}"]
        command, environment = [sys.executable, "-m", "plesio", "up", *words], os.environ | {"PLESIO_STORE": url}
        with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as host:
            try:
                wait_for(lambda: running_pool(Path(folder)), "the pool starts", 60)
                with attach(folder) as client:
                    client.gather([client.submit(NOOP) for _ in range(1000)])
                    yield client
            finally:
                host.terminate()


def seconds(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


def measure(client: Client) -> dict[str, float]:
    value = os.urandom(LARGE_MB * 10**6)
    return {
        "p50_ms": 1e3 * median(seconds(lambda: client.submit(NOOP).result()) for _ in range(ONE_BY_ONE)),
        "tasks_per_s": TASKS / seconds(lambda: client.gather([client.submit(NOOP) for _ in range(TASKS)])),
        "large_mb_per_s": LARGE_MB / seconds(lambda: client.submit("builtins:len", value).result()),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "stores.json")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        clients = {
            "sqlite": enter(pool()),
            "sqlite, --sync full": enter(pool(sync="full")),
            "postgres": enter(pool(enter(Postgres()).url)),
            "postgres, synchronous standby": enter(pool(enter(Postgres(standby=True)).url)),
        }
        rounds = [{name: measure(client) for name, client in clients.items()} for _ in range(options.rounds)]
    medians = {name: {key: round(median(r[name][key] for r in rounds), 2) for key in row} for name, row in rounds[0].items()}
    for name, row in medians.items():
        print(f"{name:30} {row}")
    settings = {"tasks": TASKS, "one_by_one": ONE_BY_ONE, "large_mb": LARGE_MB, "workers": WORKERS}
    write_results(options.out, {"what": __doc__, **provenance(), **settings, "medians": medians, "rounds": rounds})


if __name__ == "__main__":
    main()
