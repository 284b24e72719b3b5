"""Train a small GAN with two learners, with and without outer momentum. Writes benchmarks/results/adversarial.json.

The GAN is benchmarks/scripts/small_gan.py. Its error swings, so a run's figure is the mean of its last four epochs.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean, median

from chaos.results import provenance, write_results

HERE = Path(__file__).resolve().parent
STRATEGIES = ("sync", "decoupled", "decoupled(lr=1, momentum=0)", "decoupled(every=2)")


def measure(strategy: str, seed: int) -> float:
    """Run the GAN, and return the mean of its last four errors."""
    command = [sys.executable, "-m", "plesio", "run", "--learners", "2", "--name", "gan", "--strategy", strategy]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(
            [*command, str(HERE / "scripts" / "small_gan.py"), str(seed)], cwd=folder,
            env={**os.environ, "OMP_NUM_THREADS": "1"}, capture_output=True, timeout=300, check=True,
        )  # fmt: skip
        log = (Path(folder) / "runs" / "gan" / "logs" / "learner-0.log").read_text()
    return mean(float(x) for x in re.findall(r"^error (\S+)", log, re.MULTILINE)[-4:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=6)
    parser.add_argument("--out", type=Path, default=HERE / "results" / "adversarial.json")
    args = parser.parse_args()
    rows = []
    for strategy in STRATEGIES:
        errors = [measure(strategy, seed) for seed in range(args.seeds)]
        rows.append({"strategy": strategy, "median": median(errors), "errors": errors})
        print(f"{strategy:30}median {median(errors):.2f}; by seed:", *(f"{x:.2f}" for x in errors), flush=True)
    what = "distance between the generated mean and the data's mean in the last four epochs, by strategy and seed"
    write_results(args.out, {"what": what, "rows": rows, **provenance()})


if __name__ == "__main__":
    main()
