"""Measure what 1 and 50 followers cost a run, and how far a follower is behind over a link of 20 Mbit/s.

One learner trains a model of 3.3M float32 parameters. Periods with 0, 1 and 50 follower processes take turns.
The run has one core, and the followers have the others, because real followers have other machines.
The slow link is a relay that pauses after each piece, so its real speed is a little lower. The lag is sampled from the end
of the follower's first download. Name `cost` or `lag` to measure only this part. Writes benchmarks/results/follow.json.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

import plesio
from chaos.followers import forker
from chaos.processes import connections_to
from chaos.results import provenance, write_results
from chaos.run_processes import Command, EventWatcher
from chaos.tcp_relay import Relay
from chaos.waiting import free_port, wait_for

ROOT = Path(__file__).parents[1]
WIDTH, STEP_S = 97_000, 0.35
FOLLOWERS, TURNS, VERSIONS, LAG_VERSIONS = 50, 3, 6, 22
BYTES_PER_S = 20e6 / 8
# (codec, steps in a version). Without a codec, a version has 13 MB: 4 steps are too short for the link, and 24 are not.
CASES = {"cost": [("int4", 4), ("none", 4)], "lag": [("int4", 4), ("none", 4), ("none", 24)]}
CORES = sorted(os.sched_getaffinity(0))


def build() -> nn.Module:
    return nn.Sequential(nn.Linear(32, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))


def follow(run_dir: Path, versions: Any, index: int) -> None:
    torch.set_num_threads(1)
    for version in plesio.follow(run_dir, build()):
        versions[index] = version


def newest(events: EventWatcher) -> int:
    return max((event["version"][1] for event in events.of("VersionMerged")), default=0)


def period(command: Command, events: EventWatcher) -> list[dict[str, float]]:
    """Return, for each of the next versions, its wall time and the CPU seconds of each process."""
    names = ("synchronizer", "coordinator", "learner-0")
    clocks = {f"{name}_cpu_s": ~command.wait_for_process(name) << 3 | 2 for name in names}  # clock_getcpuclockid
    clocks["wall_s"], marks, first = time.CLOCK_MONOTONIC, [], newest(events) + 1
    for number in range(first, first + VERSIONS + 1):
        wait_for(lambda number=number: newest(events) >= number, "the next version")
        time.sleep(2 * STEP_S)  # between two versions, the synchronizer is idle
        marks.append({name: time.clock_gettime(clock) for name, clock in clocks.items()})
    return [
        {name: after[name] - before[name] for name in clocks} for before, after in zip(marks, marks[1:], strict=False)
    ]


def cost(command: Command, events: EventWatcher, run_dir: Path, port: int) -> dict[str, Any]:
    counts = {"alone": 0, "one follower": 1, f"{FOLLOWERS} followers": FOLLOWERS}
    rows: dict[str, list[dict[str, float]]] = {case: [] for case in counts}
    connections = []
    for case, count in list(counts.items()) * TURNS:
        versions = forker().RawArray("q", count)
        processes = [forker().Process(target=follow, args=(run_dir, versions, i), daemon=True) for i in range(count)]
        for process in processes:
            process.start()
        wait_for(lambda versions=versions: all(versions), "all followers have weights")
        rows[case] += period(command, events)
        assert all(version >= newest(events) - 1 for version in versions), "a follower is behind"
        connections.append(sum(connections_to(process.pid, port) for process in processes))
        for process in processes:
            process.kill()
    spread = {"least": min, "median": statistics.median, "mean": statistics.mean, "most": max}
    per_version = {
        case: {name: {k: round(f([row[name] for row in found]), 4) for k, f in spread.items()} for name in found[0]}
        for case, found in rows.items()
    }
    return {"followers": FOLLOWERS, "connections": max(connections), "per_version": per_version}


def lag(events: EventWatcher, run_dir: Path, port: int) -> dict[str, Any]:
    with contextlib.closing(Relay(("127.0.0.1", port))) as relay:
        relay.down_bps, began_s = BYTES_PER_S, time.monotonic()
        address = f"127.0.0.1:{int(relay.address.rpartition(':')[2]) - 1}"
        with plesio.follow(address, build(), token_file=run_dir / "follow-token") as weights:
            first_s, start = time.monotonic() - began_s, newest(events)
            behind = [0] * LAG_VERSIONS
            while (number := newest(events)) < start + LAG_VERSIONS:
                weights.update()
                behind[number - start] = max(behind[number - start], number - weights.version)
                time.sleep(0.02)
    return {"first_download_s": round(first_s, 1), "most_behind_during_each_version": behind}


def measure(part: str, codec: str, every: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        port, run_dir = free_port(), Path(folder, "runs/r")
        words = f"run --name r --learners 1 --every {every} --start-rounds 0 --codec {codec} --listen 127.0.0.1:{port}"
        script = [str(ROOT / "tests/scripts/paced.py"), str(STEP_S), str(WIDTH)]
        os.sched_setaffinity(0, CORES[:1])  # child processes inherit their cores
        command, events = Command(f"bench-{port}", words.split() + script, Path(folder), {}), EventWatcher(run_dir)
        os.sched_setaffinity(0, CORES[1:])
        try:
            wait_for(lambda: newest(events), "the first round")
            return cost(command, events, run_dir, port + 1) if part == "cost" else lag(events, run_dir, port + 1)
        finally:
            command.kill_all()


def main() -> None:
    torch.set_num_threads(1)
    path = ROOT / "benchmarks/results/follow.json"
    result = {**(json.loads(path.read_text()) if path.exists() else {}), "what": __doc__.partition("\n")[0]}
    for part in sys.argv[1:] or ("cost", "lag"):
        cases = {f"{codec}, every {every}": measure(part, codec, every) for codec, every in CASES[part]}
        os.sched_setaffinity(0, CORES)
        result[part] = cases | provenance()
    write_results(path, result)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
