"""Simulated runs with 20,000 seeded faults in all. Every invariant is checked after every event."""

from __future__ import annotations

import pytest

from plesio.sim.training.cluster import Cluster
from plesio.training.strategies.text import parse

SCHEDULES = [
    parse(text, every=4)
    for text in (
        "sync",
        "sync until rounds=5; decoupled",
        "async",
        "sync until tokens=9; async(overlap=1) until tokens=40; localsgd",
        "decoupled until tokens=30; sync until rounds=30; async until rounds=40; sync",
        "stale(s=1)",
        "stale(s=0) until rounds=8; stale(s=3) until tokens=45; diloco",
        "streaming(fragments=2)",
        "streaming until rounds=9; decoupled(every=6, fragments=3, merge=radial) until tokens=50; async",
        "decoupled(fragments=4)",
        "asyncdiloco",
        "elastic until tokens=30; eager",
        "sparseloco until tokens=20; hierarchical(regional_every=2)",
        "strategy(barrier=bounded(1), fragments=2)",
    )
] + [parse("decoupled")]
FAULTS_A_RUN = 40
RUNS_A_PART = 130
PARTS = 4


@pytest.mark.parametrize("part", range(PARTS))
def test_faults_neither_break_an_invariant_nor_stop_the_run(part: int) -> None:
    injected = 0
    for seed in range(part * RUNS_A_PART, (part + 1) * RUNS_A_PART):
        schedule = SCHEDULES[seed % len(SCHEDULES)]
        steps = 1 + 2 * (seed // 2 % 2)
        cluster = Cluster(seed, schedule, learners=2 + seed % 3, units=60, steps=steps, faults=FAULTS_A_RUN)
        try:
            cluster.run()
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        injected += sum(cluster.faults.counts.values())
    print(f"{injected} faults")
    assert injected >= 20_000 / PARTS
