"""Train the scripts in tests/scripts/real alone and with two learners, and compare their held-out losses.

Each script prints its loss itself. "Joined" is one process whose batch is as large as those of both learners. Writes
benchmarks/results/real_scripts.json. Ends with exit code 1 if synchronous learners differ too much from the joined batch.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.results import provenance, write_results

ROOT = Path(__file__).parents[1]
SCRIPTS = ROOT / "tests" / "scripts" / "real"
RESULTS = Path(__file__).parent / "results" / "real_scripts.json"
SEEDS = (1, 2, 3)
NOISY = {"fixmatch": 32, "one_cycle": 12}  # numbers of seeds for scripts whose seeds differ by 12 and 6 %
CLOSE = 0.03  # how far synchronous learners may be from the joined batch
LIMIT_S = 300.0  # for one run; alone, a script trains for 5 to 20 seconds


@dataclass(frozen=True)
class Script:
    """One script. loss: a regular expression; its last match in the output is the held-out loss. batch: a learner's."""

    loss: str
    batch: int
    options: tuple[str, ...] = ()
    batch_option: str = "--batch-size"


TRAINER = (
    "--do_train --do_eval --num_train_epochs 2 --learning_rate 1e-3 --warmup_steps 10 --logging_steps 20 --save_steps 50 "
    "--eval_strategy steps --eval_steps 50 --report_to none --disable_tqdm true --output_dir out"
)
TABLE = {
    "accelerate_nlp": Script(r"eval loss ([\d.]+)", 16),
    "lightning_digits": Script(r"val_loss: ([\d.]+)", 32),
    "distillation": Script(r"Test loss: ([\d.]+)", 32),
    "fixmatch": Script(r"test loss ([\d.]+)", 16),
    "gan": Script(r"Distance of held-out digits: ([\d.]+)", 32),
    "mnist": Script(r"Test set: Average loss: ([\d.]+)", 32),
    "muon": Script(r"val_loss:([\d.]+)", 8),
    "nanogpt": Script(r"val loss ([\d.]+)", 8),
    "one_cycle": Script(r"Final validation loss: ([\d.]+)", 32),
    "resnet": Script(r"Test: EMA .* Loss ([\d.]+)", 32),
    "run_clm": Script(r"eval_loss = ([\d.]+)", 16, tuple(TRAINER.split()), "--per_device_train_batch_size"),
    "sentences": Script(r"test loss ([\d.]+)", 16),
    "siamese": Script(r"held-out loss: ([\d.]+)", 32),
    "stream": Script(r"held-out loss ([\d.]+)", 32),
    "tabular": Script(r"Best validation loss: ([\d.]+)", 8),
    "vae": Script(r"Test set loss: ([\d.]+)", 32),
    "word_language_model": Script(r"test loss ([\d.]+)", 10),
}


def train(name: str, batch: int, seed: int, launcher: tuple[str, ...] = ()) -> float:
    """Run a script, and return its held-out loss. launcher: the words before it, such as `plesio run --learners 2`."""
    script = TABLE[name]
    words = [str(SCRIPTS / f"{name}.py"), script.batch_option, str(batch), "--seed", str(seed), *script.options]
    with tempfile.TemporaryDirectory() as folder:
        ran = subprocess.run(
            [sys.executable, *launcher, *words], cwd=folder, env={**os.environ, "OMP_NUM_THREADS": "1"},
            capture_output=True, text=True, timeout=LIMIT_S, check=False,
        )  # fmt: skip
        log = Path(folder) / "runs" / "real" / "logs" / "learner-0.log"
        output = log.read_text() if log.exists() else ran.stdout
    losses = re.findall(script.loss, output)
    if ran.returncode or not losses:
        raise RuntimeError(f"{' '.join([*launcher, *words])} failed:\n{ran.stdout[-3000:]}\n{ran.stderr[-3000:]}")
    return float(losses[-1])


def together(name: str, *options: str, seed: int = SEEDS[0]) -> float:
    """Run a script with two learners, and return the loss that the first one prints."""
    launcher = ("-m", "plesio", "run", "--learners", "2", "--name", "real", *options)
    return train(name, TABLE[name].batch, seed, launcher)


def compare(name: str) -> dict[str, Any]:
    """Measure how far `--strategy sync` is from the joined batch, and by how much it may differ: by 3 %.

    If the script is noisy, or the first seed differs by more, the means of all seeds are compared. They may then differ by
    three standard errors.
    """
    seeds = range(1, NOISY[name] + 1) if name in NOISY else SEEDS
    joined = [train(name, 2 * TABLE[name].batch, seed) for seed in seeds]
    mean, spread, limit = statistics.mean(joined), statistics.stdev(joined), CLOSE
    sync = [together(name, "--strategy", "sync")]
    if name in NOISY or abs(sync[0] / mean - 1) > CLOSE:
        sync += [together(name, "--strategy", "sync", seed=seed) for seed in seeds[1:]]
        spread = math.sqrt((statistics.variance(joined) + statistics.variance(sync)) / 2)
        limit = max(CLOSE, 3 * spread / mean * math.sqrt(2 / len(seeds)))
    return {
        "joined": joined,
        "spread": round(spread / mean, 4),
        "sync": sync,
        "difference": round(statistics.mean(sync) / mean - 1, 4),
        "limit": round(limit, 4),
    }


def measure(name: str) -> dict[str, Any]:
    """Return all figures of a script, also alone and with the default strategy."""
    batch = TABLE[name].batch
    return {"batch": batch, "alone": train(name, batch, SEEDS[0]), **compare(name), "default": together(name)}


def is_close(figures: dict[str, Any]) -> bool:
    """Return whether synchronous learners end with the loss of the joined batch."""
    return abs(figures["difference"]) <= figures["limit"]  # type: ignore[no-any-return]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scripts", nargs="*", help=f"of {', '.join(TABLE)}; all by default")
    parser.add_argument("--out", type=Path, default=RESULTS, help="result file; other scripts in it keep their figures")
    parser.add_argument("--missing", action="store_true", help="measure only scripts that the result file lacks")
    args = parser.parse_args()
    known = json.loads(args.out.read_text())["scripts"] if args.out.exists() else {}
    for name in args.scripts or TABLE:
        if args.missing and name in known:
            continue
        known[name] = measure(name)
        print(name, json.dumps(known[name]), flush=True)
        write_results(args.out, {**provenance(), "scripts": dict(sorted(known.items()))})
    if far := [name for name, figures in known.items() if not is_close(figures)]:
        sys.exit(f"too far from the joined batch: {', '.join(far)}")


if __name__ == "__main__":
    main()
