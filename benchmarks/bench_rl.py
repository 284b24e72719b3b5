"""Run examples/rl.py and its synchronous twin in turns. Writes benchmarks/results/rl.json.

Generation is paced: one rollout in four takes four times as long as the others. In every run, one worker is killed.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from chaos.results import provenance, write_results

EXAMPLE = Path(__file__).parents[1] / "examples" / "rl.py"
RESULT = r"reward (?P<reward>[\d.]+), (?P<rollouts_per_s>[\d.]+) rollouts per second, the oldest was (?P<oldest>\d+) "


def train(*options: str) -> dict[str, float]:
    """Run the example with these options, and return the figures that it prints."""
    command = [sys.executable, "-m", "plesio", "run", "--learners", "1", "--strategy", "localsgd(every=1)", str(EXAMPLE)]
    with tempfile.TemporaryDirectory() as folder:
        ran = subprocess.run([*command, *options], cwd=folder, capture_output=True, text=True, timeout=400, check=False)
    found = re.search(RESULT, ran.stdout + ran.stderr)
    if ran.returncode or found is None:
        raise RuntimeError(f"the example failed:\n{ran.stdout}{ran.stderr}")
    return {name: float(value) for name, value in found.groupdict().items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "rl.json")
    args = parser.parse_args()
    pairs = [{"async": train(), "sync": train("--staleness", "0")} for _ in range(args.pairs)]
    ratio = statistics.median(pair["async"]["rollouts_per_s"] / pair["sync"]["rollouts_per_s"] for pair in pairs)
    result = {**provenance(), "load": os.getloadavg()[1], "speed_ratio": round(ratio, 2), "pairs": pairs}
    write_results(args.out, result)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
