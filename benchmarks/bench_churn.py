"""What kills and unequal speeds cost with default settings. Writes benchmarks/results/churn.json after 13 minutes.

Kills: four paced learners lose one of them every 29 s on average. The times are random, because a fixed period could
fall in step with checkpoints. A twin without kills trains at the same time, and so does DistributedDataParallel, with the
same kills.

Speeds: three learners with speeds 1:1:3 are compared with their paces.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

from benchmarks.scripts import churn
from chaos.results import provenance, write_results
from plesio.cli.training_bench import task
from plesio.training.reports.events import read_events
from plesio.training.tensors.flat import unpack_state

STEP_S, KILL_S, LEARNERS = 0.27, 29, 4


def start(folder: Path, name: str, *words: Any) -> subprocess.Popen[bytes]:
    with (folder / f"{name}.log").open("w") as log:
        command = [sys.executable, *map(str, words)]
        return subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, start_new_session=True)


def start_run(folder: Path, name: str, paces: list[float], *options: Any) -> subprocess.Popen[bytes]:
    run = ["-m", "plesio", "run", "--runs", ".", "--name", name, "--learners", len(paces)]
    return start(folder, name, *run, *options, churn.__file__, *paces)


@torch.no_grad()
def held_out(state: dict[str, torch.Tensor]) -> float:
    model = churn.make()[0].eval()
    model.load_state_dict(state)
    return round(float(task.loss_of(model, task.read_text(1024)[1])), 4)


def result_of(run_dir: Path) -> dict[str, Any]:
    """Return a run's results. seconds: from its first version to its last commit."""
    commits = [event for event in read_events(run_dir) if event["type"] == "VersionCommitted"]
    layout, flat, _ = unpack_state((run_dir / commits[-1]["snapshot"]).read_bytes())
    summary = json.loads((run_dir / "summary.json").read_text())
    found = {key: summary[key] for key in ("tokens", "faults", "units")}
    seconds = round(commits[-1]["unix_s"] - commits[0]["unix_s"], 1)
    return {**found, "loss": held_out(layout.named(flat, "")), "seconds": seconds}


def with_kills(folder: Path, kills: int, checkpoint_steps: int) -> dict[str, Any]:
    paces = [STEP_S] * LEARNERS
    dice = random.Random(0)
    times_s = {n: round((n + dice.uniform(-0.25, 0.25)) * KILL_S) for n in range(1, kills + 1)}
    faults = "; ".join(f"kill learner-{n % LEARNERS} at {at_s}s" for n, at_s in times_s.items())
    runs = [start_run(folder, "killed", paces, "--chaos", faults), start_run(folder, "twin", paces)]
    ddp = start(folder, "ddp", churn.__file__, "ddp", folder, checkpoint_steps, *paces)
    began_s = time.monotonic()
    try:
        for number, at_s in times_s.items():
            time.sleep(began_s + at_s - time.monotonic())
            if any(process.poll() is not None for process in (ddp, *runs)):
                sys.exit("a training has ended too early:\n" + "".join(x.read_text()[-1000:] for x in folder.glob("*.log")))
            os.kill(int((folder / f"pid-{number % LEARNERS}").read_text()), signal.SIGKILL)
        time.sleep(KILL_S)
    finally:
        os.killpg(ddp.pid, signal.SIGKILL)
        for run in runs:
            run.terminate()
        for process in (ddp, *runs):
            process.wait(120)
    saved = torch.load(folder / "checkpoint")
    found = {name: result_of(folder / name) for name in ("killed", "twin")}
    found["ddp"] = {"tokens": saved["steps"] * LEARNERS * churn.BATCH_TOKENS, "loss": held_out(saved["model"])}
    for row in (found["killed"], found["ddp"]):
        row |= {f"{key}_of_twin": round(row[key] / found["twin"][key], 4) for key in ("tokens", "loss")}
    return {"kills": kills, "every_s": KILL_S, "ddp_checkpoint_steps": checkpoint_steps, **found}


def with_speeds(folder: Path, seconds: float) -> dict[str, Any]:
    """Compare with the most that the scripts could do apart: each one takes a step in exactly its pace."""
    paces = [3 * STEP_S, 3 * STEP_S, STEP_S]
    run = start_run(folder, "speeds", paces)
    try:
        time.sleep(seconds)
    finally:
        run.terminate()
        run.wait(120)
    found, apart = result_of(folder / "speeds"), sum(churn.BATCH_TOKENS / pace for pace in paces)
    return {"step_s": paces, **found, "of_apart": round(found["tokens"] / found["seconds"] / apart, 4)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=21)
    parser.add_argument("--ddp-checkpoint-steps", type=int, default=1, help="1 was better for DDP than 20")
    parser.add_argument("--speeds-s", type=float, default=150.0)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "churn.json")
    args, origin = parser.parse_args(), provenance()
    with tempfile.TemporaryDirectory() as folder:
        kills = with_kills(Path(folder), args.kills, args.ddp_checkpoint_steps)
        write_results(args.out, {"kills": kills, **origin})  # in case the next part fails
        found = {"kills": kills, "speeds": with_speeds(Path(folder), args.speeds_s)}
    print(json.dumps(found, indent=1))
    write_results(args.out, {**found, **origin})


if __name__ == "__main__":
    main()
