"""Compare plesio's codecs with those of torch, bitsandbytes and hivemind, on one thread, and with a copy of memory.

Rounds alternate between `plesio bench codecs` and the peers, each of which has an environment of its own. Ratios are
calculated from medians over the rounds. gbps counts the bytes read and written: the tensor and its encoded form.
Before the rounds, the first use of each codec in a new process is timed. Writes benchmarks/results/codecs.json. With
--device cuda only plesio's codecs are measured, on a GPU; the file is then codecs_gpu.json.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

from chaos.results import provenance, write_results

ROOT = Path(__file__).parents[1]
LIMIT_S = 1200.0  # for one measurement; the first one also installs a peer
PEERS = ("torch", "bitsandbytes", "hivemind")
FIRST_USES = ("int8", "int4", "nf4", "codebook(16)", "sign", "topk(1/64)", "topk(1/64)+int2", "sr(int4)")
PROCESSES = 7  # for each first use
NO_SPINNING = {"GOMP_SPINCOUNT": "0"}  # otherwise torch's threads use their cores for 10 ms after each operation
# The peers allocate their results. With these settings, glibc reuses memory; otherwise page faults take most of their time.
REUSE_MEMORY = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 34)}
RIVALS = {  # codec -> the peers' codecs that do the same
    "int8": (
        "torch: fused 8 bit", "torch: plain int8", "torch: quantize_per_channel", "bitsandbytes: blockwise 8 bit",
        "hivemind: uniform 8 bit",
    ),
    "int4": ("torch: fused 4 bit",),
    "nf4": ("bitsandbytes: nf4",),
    "topk(1/64)": ("torch: topk 1/64",),
    "codebook(16)": ("hivemind: quantile 8 bit",),
}  # fmt: skip


def bench_codecs(*words: str) -> dict[str, Any]:
    """Return the output of `plesio bench codecs`."""
    command = [sys.executable, "-m", "plesio", "bench", "codecs", *words, "--json"]
    env = os.environ | NO_SPINNING | REUSE_MEMORY
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=LIMIT_S, env=env)
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def measure_plesio(values: int, threads: int) -> dict[str, dict[str, Any]]:
    """Return the rows of plesio's codecs, by name."""
    return {row["codec"]: row for row in bench_codecs("--values", str(values), "--threads", str(threads))["rows"]}


def measure_peer(peer: str, values: int) -> dict[str, dict[str, Any]]:
    """Return the rows of a peer's codecs, by name."""
    words = [sys.executable, str(ROOT / "benchmarks" / "peers" / "codecs_peer.py"), peer, str(values), "5"]
    done = subprocess.run(words, stdout=subprocess.PIPE, check=True, timeout=LIMIT_S, env=os.environ | REUSE_MEMORY)
    rows: dict[str, dict[str, Any]] = json.loads(done.stdout.decode().strip().splitlines()[-1])
    for row in rows.values():
        traffic = 4 * values + row["bytes"]
        row |= {f"{way}_gbps": round(traffic / row.pop(f"{way}_s") / 1e9, 3) for way in ("encode", "decode")}
        row["bytes_ratio"] = round(4 * values / row.pop("bytes"), 3)
    return {f"{peer}: {name}": row for name, row in rows.items()}


def first_uses() -> dict[str, float]:
    """Return for each codec the seconds from its import to the first decoded tensor, with compiled loops on the disk."""
    found = {}
    for codec in FIRST_USES:
        words = [sys.executable, str(ROOT / "benchmarks" / "scripts" / "first_use.py"), codec]
        times_s = [
            float(subprocess.run(words, stdout=subprocess.PIPE, check=True, timeout=LIMIT_S).stdout)
            for _ in range(PROCESSES + 1)
        ]
        found[codec] = round(statistics.median(times_s[1:]), 3)  # the first process may have compiled the loops
    return found


def medians(rounds: list[dict[str, dict[str, Any]]]) -> dict[str, dict[str, Any]]:
    """Return the rows with the median of each figure over the rounds."""
    return {
        name: {
            key: round(statistics.median(found[name][key] for found in rounds), 4)
            if isinstance(value, float)
            else value
            for key, value in row.items()
        }
        for name, row in rounds[0].items()
    }


def on_gpu(device: str, values: int, out: Path) -> None:
    """Measure plesio's codecs on a GPU and write the result."""
    found = bench_codecs("--device", device, "--values", str(values))
    what = "normally distributed float32 on a GPU; ratios: of a copy's bytes a second there; packets are the host's"
    write_results(out, {"what": what, **found, **provenance()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, help="default: 2^24 on a CPU, 2^28 on a GPU, which fewer do not fill")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    gpu, results = args.device != "cpu", ROOT / "benchmarks" / "results"
    args.values = args.values or 1 << (28 if gpu else 24)
    args.out = args.out or results / ("codecs_gpu.json" if gpu else "codecs.json")
    if gpu:
        on_gpu(args.device, args.values, args.out)
        return
    before, one, two, others = os.getloadavg(), [], [], []
    first = first_uses()
    for number in range(args.rounds):
        one.append(measure_plesio(args.values, 1))
        others.append({name: row for peer in PEERS for name, row in measure_peer(peer, args.values).items()})
        two.append(measure_plesio(args.values, 2))
        print(f"round {number + 1} of {args.rounds}", file=sys.stderr, flush=True)
    rows, peers, both = medians(one), medians(others), medians(two)
    faster = {
        codec: {
            rival: {
                way: round(rows[codec][f"{way}_gbps"] / peers[rival][f"{way}_gbps"], 2) for way in ("encode", "decode")
            }
            for rival in rivals
        }
        for codec, rivals in RIVALS.items()
    }
    result = {
        "what": "normally distributed float32, encoded and decoded, medians of rounds; ratios: of a copy's bytes a second",
        "values": args.values,
        "rounds": args.rounds,
        "one_thread": list(rows.values()),
        "two_threads": list(both.values()),
        "two_by_one": {
            codec: {way: round(both[codec][f"{way}_gbps"] / row[f"{way}_gbps"], 2) for way in ("encode", "decode")}
            for codec, row in rows.items()
        },
        "first_use_s": first,
        "peers": peers,
        "times_a_peer": faster,
        "load_before_and_after": [before, os.getloadavg()],
        **provenance(),
    }
    write_results(args.out, result)
    print(json.dumps({"times_a_peer": faster, "two_by_one": result["two_by_one"], "first_use_s": first}))


if __name__ == "__main__":
    main()
