"""Merge int8 pushes into a model with one Nesterov step, as a synchronizer does, and compare with a copy and plain torch.

Rounds alternate between the product's own step (OuterState.step), a copy of the same number of values, and plain
torch: decode and add each push in place, step with a fused torch.optim.SGD. Each number of threads has a process
of its own.

traffic_bytes: each packet is read once, parameters and momentum are read and written once. limit_gbps: the bytes that
the copy reads and writes. fraction: the step's share of that limit. cpu_fraction: the same by processor time, which
depends less on other programs. All figures are medians over the rounds. Writes benchmarks/results/aggregate.json.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from chaos.results import provenance, write_results
from plesio.codecs import Packet, parse
from plesio.codecs.base import empty_bytes
from plesio.records import Version
from plesio.training.core.effects import CloseRound
from plesio.training.strategies.base import Outer, Strategy
from plesio.training.synchronizer.outer_step import OuterOptimizer, Terms
from plesio.training.tensors.flat import Layout

ROOT = Path(__file__).parents[1]
LIMIT_S = 1200.0  # for one process
BLOCK = 256
RULE = Outer(lr=0.7, momentum=0.9)


def filled(values: int, value: float) -> Tensor:
    """Return a float32 tensor of shape (values,)."""
    return empty_bytes(4 * values).view(torch.float32).fill_(value)


def pushes(values: int, learners: int) -> list[Packet]:
    """Return int8 packets as a receiver reads them from the network."""
    generator, codec, found = torch.Generator().manual_seed(0), parse(f"int8({BLOCK})"), []
    for _ in range(learners):
        packet, _ = codec.encode(torch.randn(values, generator=generator), None)
        found.append(Packet.from_bytes(bytearray(packet.to_bytes())))
    return found


def outer_state(values: int) -> OuterOptimizer:
    """Return the outer optimizer of a model whose parameters are all 1."""
    layout = Layout(["w"], [(values,)], torch.float32)
    return OuterOptimizer(layout, filled(values, 1.0), {"momentum": filled(values, 0.0)})


class PlainTorch:
    """The same step in torch operations that allocate no memory. `values`: a multiple of BLOCK."""

    def __init__(self, values: int) -> None:
        self.theta = filled(values, 1.0).requires_grad_()
        self.mean, self.decoded = (filled(values, 0.0).view(-1, BLOCK) for _ in range(2))
        self.theta.grad = self.mean.view(-1)
        self.optimizer = torch.optim.SGD([self.theta], RULE.rate(1), RULE.momentum, nesterov=True, fused=True)

    def step(self, packets: list[Packet]) -> None:
        """Step with the mean of the packets."""
        blocks = len(self.mean)
        self.mean.zero_()
        for packet in packets:
            raw = torch.frombuffer(packet.payload, dtype=torch.uint8)
            scales, codes = raw[: 4 * blocks].view(torch.float32), raw[4 * blocks :].view(torch.int8)
            self.mean.addcmul_(self.decoded.copy_(codes.view(blocks, BLOCK)), scales[:, None], value=1 / len(packets))
        self.optimizer.step()


def timed(work: Callable[[], Any]) -> tuple[float, float]:
    """Return the wall time and the processor time of a call, in seconds."""
    wall_s, cpu_s = time.perf_counter(), time.process_time()
    work()
    return time.perf_counter() - wall_s, time.process_time() - cpu_s


def measure(values: int, learners: int, rounds: int, threads: int) -> dict[str, Any]:
    """Return the row for a number of threads."""
    torch.set_num_threads(threads)
    packets, state, plain = pushes(values, learners), outer_state(values), PlainTorch(values)
    source, copied = filled(values, 1.0), filled(values, 0.0)
    order = CloseRound(Version(1, 1), (), (), learners, False, "", "")
    terms = Terms(packets, [1 / learners] * learners, [], 1.0)
    methods: dict[str, Callable[[], Any]] = {
        "fused": lambda: state.step(order, Strategy(outer=RULE), (0, values), terms),
        "copy": lambda: copied.copy_(source),
        "plain": lambda: plain.step(packets),
    }
    for method in methods.values():  # compile the loops and touch the memory first
        method()
    torch.testing.assert_close(state.theta, plain.theta.detach(), rtol=1e-5, atol=1e-5)
    took: dict[str, list[tuple[float, float]]] = {name: [] for name in methods}
    for _ in range(rounds):
        for name, method in methods.items():
            took[name].append(timed(method))
    wall_s, cpu_s = ({name: statistics.median(one[at] for one in each) for name, each in took.items()} for at in (0, 1))
    traffic = sum(len(packet.payload) for packet in packets) + 16 * values
    return {
        "threads": threads,
        "traffic_bytes": traffic,
        "updates_per_s": round(1 / wall_s["fused"], 2),
        "gbps": round(traffic / wall_s["fused"] / 1e9, 2),
        "limit_gbps": round(8 * values / wall_s["copy"] / 1e9, 2),
        "fraction": round(traffic / wall_s["fused"] / (8 * values / wall_s["copy"]), 3),
        "cpu_fraction": round(traffic / cpu_s["fused"] / (8 * values / cpu_s["copy"]), 3),
        "plain_updates_per_s": round(1 / wall_s["plain"], 3),
        "times_plain": round(wall_s["plain"] / wall_s["fused"], 1),
        "times_plain_cpu": round(cpu_s["plain"] / cpu_s["fused"], 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=100_000_000 // BLOCK * BLOCK)
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=25)
    parser.add_argument(
        "--threads", type=int, help="measure in this process with this number of threads, and print the row"
    )
    parser.add_argument("--out", type=Path, default=ROOT / "benchmarks" / "results" / "aggregate.json")
    args = parser.parse_args()
    if args.threads:
        print(json.dumps(measure(args.values, args.learners, args.rounds, args.threads)))
        return
    before, rows = os.getloadavg(), []
    for threads in (1, 2):
        words = [sys.executable, __file__, *(f"--{k}={getattr(args, k)}" for k in ("values", "learners", "rounds"))]
        done = subprocess.run([*words, f"--threads={threads}"], stdout=subprocess.PIPE, check=True, timeout=LIMIT_S)
        rows.append(json.loads(done.stdout))
        print(rows[-1], file=sys.stderr, flush=True)
    result = {
        "what": f"{args.learners} pushes of int8({BLOCK}) into float32 parameters with one Nesterov step, float32 sums",
        "values": args.values,
        "rounds": args.rounds,
        "rows": rows,
        "load_before_and_after": [before, os.getloadavg()],
        "torch": torch.__version__,
        **provenance(),
    }
    write_results(args.out, result)
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
