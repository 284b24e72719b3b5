"""Time four kinds of real work on one system with two worker processes. Prints one JSON object.

mix_s: 2,000 tasks that each use 5 ms of CPU time, with 10 KB in and 10 KB out. core_wait_ms: how long such a task waits
for a core, on average. array_s: 200 tasks read parts of one array of 100 MB, which the client shares first. chains_s: four
chains of 100 tasks, each of which needs the result of the one before. tree_s: 256 arrays of 80 KB are made, and added in
pairs. All systems have their default settings, so only plesio writes a journal. Every result is checked.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import logging
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import children
import environment

NUMPY = "numpy==2.4.6"
PINS = {"ray": ("ray==2.60.0", NUMPY), "dask": ("distributed==2026.11.0", NUMPY)}
CPU_S = 0.005


class System(NamedTuple):
    """The calls of a running system. `submit` and `share` return futures, which can be arguments of other tasks."""

    submit: Callable[..., Any]
    gather: Callable[[list[Any]], list[Any]]
    share: Callable[[Any], Any]


@contextlib.contextmanager
def start_plesio(folder: Path) -> Iterator[System]:
    import plesio

    with plesio.connect(folder=folder / "pool", workers=2) as client:
        yield System(client.submit, client.gather, client.put)


@contextlib.contextmanager
def start_ray(folder: Path) -> Iterator[System]:
    os.environ |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_TMPDIR": str(folder)}
    import ray

    remote = functools.cache(ray.remote)
    options = {"include_dashboard": False, "object_store_memory": 500_000_000, "_node_ip_address": "127.0.0.1"}
    with ray.init(num_cpus=2, logging_level=logging.ERROR, log_to_driver=False, **options):
        yield System(lambda fn, *args: remote(fn).remote(*args), ray.get, ray.put)


@contextlib.contextmanager
def start_dask(folder: Path) -> Iterator[System]:
    from distributed import Client

    with Client(n_workers=2, threads_per_worker=1, dashboard_address=None, local_directory=str(folder)) as client:
        share = functools.partial(client.scatter, broadcast=True, hash=False)
        yield System(functools.partial(client.submit, pure=False), client.gather, share)


def compute(data: bytes) -> tuple[bytes, float]:
    """Use CPU_S of CPU time. Return the reversed data, and the seconds in which this task had no core."""
    began_s, until_s = time.perf_counter(), time.thread_time() + CPU_S
    while time.thread_time() < until_s:
        sum(range(1000))
    return data[::-1], time.perf_counter() - began_s - CPU_S


def ones(*shape: int) -> Any:
    import numpy

    return numpy.ones(shape)


def row_sum(array: Any, row: int) -> float:
    return float(array[row].sum())


def add(a: Any, b: Any) -> Any:
    return a + b


def mix(system: System, tasks: int = 2000) -> dict[str, float]:
    inputs = [os.urandom(10_000) for _ in range(tasks)]
    results = system.gather([system.submit(compute, data) for data in inputs])
    assert [data[::-1] for data, _ in results] == inputs
    return {"core_wait_ms": round(1e3 * statistics.mean(waited_s for _, waited_s in results), 2)}


def array(system: System) -> None:
    shared = system.share(ones(200, 62_500))
    assert system.gather([system.submit(row_sum, shared, row) for row in range(200)]) == [62_500] * 200


def chains(system: System) -> None:
    ends = [0] * 4
    for _ in range(100):
        ends = [system.submit(add, end, 1) for end in ends]
    assert system.gather(ends) == [100] * 4


def tree(system: System, leaves: int = 256) -> None:
    level = [system.submit(ones, 10_000) for _ in range(leaves)]
    while len(level) > 1:
        level = [system.submit(add, a, b) for a, b in zip(level[::2], level[1::2], strict=True)]
    assert (system.gather(level)[0] == leaves).all()


def measure(system: System) -> dict[str, float]:
    mix(system, 100)  # both workers start, and import numpy
    tree(system, 32)
    found: dict[str, float] = {}
    for work in (mix, array, chains, tree):
        began_s = time.perf_counter()
        found |= work(system) or {}
        found[f"{work.__name__}_s"] = round(time.perf_counter() - began_s, 3)
    return found


def main() -> None:
    starts = {"plesio": start_plesio, "ray": start_ray, "dask": start_dask}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("system", choices=starts)
    parser.add_argument("--env", type=Path, help="folder of the peer's virtual environment")
    args = parser.parse_args()
    pins = PINS.get(args.system, ())
    if pins:
        environment.enter(args.env or environment.CACHE / args.system, pins)
    with children.folder() as folder, contextlib.redirect_stdout(sys.stderr), starts[args.system](folder) as system:
        found = measure(system)
    print(json.dumps({"system": args.system, "pins": pins, **found}), flush=True)


if __name__ == "__main__":
    main()
