"""Two learners train a model of 100M parameters: how much memory does the synchronizer take, and does a commit stall them?

A step changes the model's first rows and then sleeps, as if a GPU computed. Writes benchmarks/results/large_model.json.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch

import plesio
from chaos.processes import descendants, log_file
from chaos.results import provenance, write_results
from plesio.training.reports.events import read_events
from plesio.training.reports.spans import read_spans

WIDTH, LAYERS, STEP_S, STEPS = 2500, 16, 0.25, 640
PARAMETERS = LAYERS * WIDTH * WIDTH
RUNS = {"local steps": "--start-rounds 0", "with a synchronous start": "--start-rounds 2"}


def learn() -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    run, weight = plesio.join(), next(model.parameters())
    learner = run.learner(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.01))
    for unit in run.units(STEPS, 1):
        weight.grad = torch.zeros_like(weight).index_fill_(0, torch.tensor([unit.index]), 1.0)
        optimizer.step()
        time.sleep(STEP_S)
        learner.step()


def peak_mb(command: subprocess.Popen[bytes]) -> float:
    """Return the largest resident memory that the command's synchronizer has had."""
    peak = 0.0
    while command.poll() is None:
        for pid in (pid for pid in descendants(command.pid) if log_file(pid).stem == "synchronizer"):
            with contextlib.suppress(OSError):
                found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
                peak = max(peak, int(found[1]) * 1024 / 1e6 if found else 0.0)
        time.sleep(0.1)
    assert command.returncode == 0
    return peak


def measure(options: str, folder: Path) -> dict[str, Any]:
    """A commit lasts from the start of its snapshot until the journal has it. The run's first and last ones are left out."""
    words = ["run", "--name", "r", "--every", "32", "--keep-snapshots", "1", *options.split(), __file__, "learn"]
    peak = peak_mb(subprocess.Popen([sys.executable, "-m", "plesio", *words], cwd=folder))
    lines = read_spans(folder / "runs/r")
    spans = [(name, x.unix_s + at / 1e6, us / 1e6, number) for x in lines for name, at, us, number in x.spans]
    ends_s = {x["version"][1]: x["unix_s"] for x in read_events(folder / "runs/r") if x["type"] == "VersionCommitted"}
    commits = [(at_s, ends_s[n], s) for name, at_s, s, n in spans if name == "snapshot" and 2 < n < max(ends_s) - 1]
    waits = [s for name, at_s, s, _ in spans if name == "wait" and any(a < at_s + s and at_s < b for a, b, _ in commits)]
    return {
        "synchronizer_peak_mb": round(peak), "commits": len(commits),
        "commit_s": round(median(end_s - at_s for at_s, end_s, _ in commits), 2),
        "commit_delays_a_merge_s": round(median(seconds for *_, seconds in commits), 2),
        "longest_wait_of_a_learner_in_a_commit_s": round(max(waits, default=0.0), 4),
    }  # fmt: skip


def main() -> None:
    rows = {}
    for name, options in RUNS.items():
        with tempfile.TemporaryDirectory(prefix="pl-") as folder:
            rows[name] = measure(options, Path(folder))
        print(name, rows[name], flush=True)
    found = {"what": __doc__, "limit_mb": 16 * PARAMETERS // 10**6 + 200, "runs": rows, **provenance()}
    write_results(Path(__file__).parent / "results/large_model.json", found)


if __name__ == "__main__":
    learn() if sys.argv[1:] == ["learn"] else main()
