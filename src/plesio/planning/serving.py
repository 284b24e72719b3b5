"""Chooses replicas, batch size and quantisation for a served model: the fewest replicas that keep a latency."""

from __future__ import annotations

import dataclasses
import heapq
import itertools
import math
import random
import time
from collections.abc import Iterator, Mapping
from statistics import median
from typing import NamedTuple

import msgspec

from plesio.errors import UserError
from plesio.planning import cost

BATCHES, MOST_REPLICAS, REQUESTS = (1, 4, 16, 64), 1024, 4000
PROBED_BATCH, PROBED_STEPS = 16, 8


class CallCost(NamedTuple):
    """A call of the model takes `step_s` for one request, and `row_s` more for each further one."""

    step_s: float
    row_s: float
    weight_bytes: float


class ServePlan(msgspec.Struct, frozen=True, kw_only=True):
    """`median_s`, `high_s`: the latency of a whole answer; `high_s` is the 95th percentile. `load`: of the capacity."""

    replicas: int
    max_batch: int
    int8: bool
    median_s: float
    high_s: float
    load: float
    weight_bytes: float

    @property
    def options(self) -> str:
        return f"--replicas {self.replicas} --max-batch {self.max_batch}" + " --int8" * self.int8


def latencies_s(call: CallCost, per_s: float, replicas: int, max_batch: int, tokens: int, seed: int = 0) -> list[float]:
    """Simulate one replica with continuous batching. Requests arrive at random, and go to the replicas in turn.

    `tokens`: how many calls an answer needs. Leaves out the reading of prompts, HTTP, and replicas that share a machine.
    """
    rng = random.Random(seed)
    arrivals_s = list(itertools.accumulate(rng.gammavariate(replicas, 1 / per_s) for _ in range(REQUESTS)))
    running: list[tuple[int, float]] = []  # (the call with which it ends, when it arrived)
    now_s, calls, admitted, found = 0.0, 0, 0, list[float]()
    while len(found) < REQUESTS:
        now_s = now_s if running else max(now_s, arrivals_s[admitted])
        while admitted < REQUESTS and arrivals_s[admitted] <= now_s and len(running) < max_batch:
            heapq.heappush(running, (calls + tokens, arrivals_s[admitted]))
            admitted += 1
        each_s, count = call.step_s + call.row_s * (len(running) - 1), running[0][0] - calls
        if admitted < REQUESTS and len(running) < max_batch:
            count = max(1, min(count, math.ceil((arrivals_s[admitted] - now_s) / each_s)))
        now_s, calls = now_s + count * each_s, calls + count
        while running and running[0][0] <= calls:
            found.append(now_s - heapq.heappop(running)[1])
    return sorted(found)


def plan_serving(calls: Mapping[bool, CallCost], per_s: float, latency_s: float, tokens: int) -> list[ServePlan]:
    """Return for each batch size the fewest replicas that answer 95 % within `latency_s`. The best plan comes first.

    `calls`: without and with int8. Raises UserError if no number of replicas is enough.
    """
    found = [
        x for int8, call in calls.items() for size in BATCHES for x in _fewest(call, int8, size, per_s, latency_s, tokens)
    ]
    if not found:
        alone_s = tokens * min(call.step_s for call in calls.values())
        raise UserError(
            f"no plan with up to {MOST_REPLICAS} replicas answers within {latency_s:g} s; one answer alone takes "
            f"{alone_s:.3g} s; raise --latency-s, or lower --answer-tokens or --rate"
        )
    return sorted(found, key=lambda plan: (plan.replicas, plan.int8, plan.high_s))


def _fewest(call: CallCost, int8: bool, size: int, per_s: float, latency_s: float, tokens: int) -> Iterator[ServePlan]:
    needed = cost.little_length(per_s, tokens * (call.step_s + call.row_s * (size - 1)) / size)  # at full load
    replicas = math.floor(needed / 0.95) + 1
    while replicas <= MOST_REPLICAS and tokens * call.step_s <= latency_s:
        found_s = latencies_s(call, per_s, replicas, size, tokens)
        if (high_s := found_s[int(0.95 * len(found_s))]) <= latency_s:
            yield ServePlan(
                replicas=replicas, max_batch=size, int8=int8, median_s=median(found_s), high_s=high_s,
                load=needed / replicas, weight_bytes=call.weight_bytes,
            )  # fmt: skip
            return
        replicas += max(1, replicas // 10)


def measure_calls(model: str) -> dict[bool, CallCost]:
    """Time the built-in engine on a language model, without int8 and, if that is installed, with it."""
    from plesio.serving import loading, shrinking
    from plesio.serving import messages as m
    from plesio.serving.engines.text import TextEngine

    loaded, found = loading.load(m.ReplicaSettings(model=model)), {}

    def step_s(rows: int) -> float:
        if not isinstance(engine := loaded.make_engine("probe"), TextEngine):
            raise UserError(f"--probe times only text generators; for {model}, give --step-s and --row-s instead")
        engine.vocabulary = dataclasses.replace(engine.vocabulary, ends=frozenset())
        for id in range(rows):
            engine.submit(m.ServeRequest(id, "complete", b'"Once"', sampling=m.Sampling(2 * PROBED_STEPS)))
        times_s = [time.perf_counter()]
        while engine.busy and engine.step() is not None:
            times_s.append(time.perf_counter())
        return median(b - a for a, b in itertools.pairwise(times_s[-PROBED_STEPS:]))

    for int8 in (False, True):
        try:
            shrinking.shrink(loaded.modules, m.ReplicaSettings(model=model, int8=True)) if int8 else None
        except UserError:
            break
        one_s = step_s(1)
        row_s = max(0.0, step_s(PROBED_BATCH) - one_s) / (PROBED_BATCH - 1)
        found[int8] = CallCost(one_s, row_s, shrinking.size_bytes(loaded.modules))
    return found
