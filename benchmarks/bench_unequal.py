"""Three paced learners of speeds 1:1:3 train a small GPT. How many tokens a second does each strategy commit, and how well?

'Apart' is the sum of the same three scripts without plesio. All runs end at the same time after their first step.
Writes benchmarks/results/unequal.json. With the argument `overlap`, measures `async` with overlap into another file.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import torch
from safetensors.torch import load_file

import plesio
from chaos.results import provenance, write_results
from plesio.cli.training_bench import task
from plesio.training.reports.events import read_events

STEPS_S, SECONDS, ROUNDS, BATCH = (0.3, 0.3, 0.9), 45.0, 3, 4
STRATEGIES = ("sync", "async(scaling=inverse)", "asyncdiloco", "decoupled")
task.WIDTH = 64


def learn(index: int) -> None:
    """Take steps that last STEPS_S[index] each. Write how many there were, and how long they took."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model, (text, held_out), run = task.GPT(), task.read_text(), plesio.join()
    optimizer, index = torch.optim.AdamW(model.parameters(), lr=3e-3), index if run.alone else run.index
    learner = run.learner(model, optimizer, evaluate=lambda model: task.loss_of(model, held_out).item())
    Path(f"ready-{index}").touch()
    while len(list(Path().glob("ready-*"))) < len(STEPS_S):
        time.sleep(0.01)
    began_s = time.time()
    for steps, unit in enumerate(run.units(len(text), BATCH), 1):
        until_s = time.monotonic() + STEPS_S[index]
        optimizer.zero_grad()
        torch.autograd.backward(task.loss_of(model, text[unit.samples]))
        optimizer.step()
        time.sleep(max(0.0, until_s - time.monotonic()))
        learner.step(tokens=BATCH * task.CONTEXT)
        if time.time() > began_s + SECONDS:
            Path(f"end-{index}").write_text(json.dumps([steps, time.time() - began_s]))
            break


def measure(strategy: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="pl-") as name:
        folder = Path(name)
        if strategy == "apart":
            scripts = [subprocess.Popen([sys.executable, __file__, str(i)], cwd=folder) for i in range(len(STEPS_S))]
            assert not any([script.wait() for script in scripts])
        else:
            words = ["run", "--name", "r", "--learners", "3", "--until-tokens", str(10**9), "--strategy", strategy]
            command = [sys.executable, "-m", "plesio", *words, __file__, "0"]
            subprocess.run(command, cwd=folder, check=True, capture_output=True)
        ends = [json.loads(path.read_text()) for path in folder.glob("end-*")]
        if strategy == "apart":
            return {"tokens_per_s": sum(steps * BATCH * task.CONTEXT / seconds for steps, seconds in ends)}
        events = read_events(folder / "runs/r")
        committed = max(x["version"][1] for x in events if x["type"] == "VersionCommitted")
        tokens = sum(x["tokens"] for x in events if x["type"] == "RoundClosed" and x["version"][1] <= committed)
        model = task.GPT()
        model.load_state_dict(load_file(folder / "runs/r/model.safetensors"))
        loss = task.loss_of(model, task.read_text(512)[1]).item()
        return {"tokens_per_s": tokens / median(seconds for _, seconds in ends), "loss": loss}


def main(strategies: tuple[str, ...] = STRATEGIES, file: str = "unequal.json") -> None:
    rounds = []
    for _ in range(ROUNDS):
        rounds.append({strategy: measure(strategy) for strategy in ("apart", *strategies)})
        medians = {
            strategy: {
                "of_apart": round(median(x[strategy]["tokens_per_s"] / x["apart"]["tokens_per_s"] for x in rounds), 3),
                "loss": round(median(x[strategy]["loss"] for x in rounds), 3),
            }
            for strategy in strategies
        }
        print(medians, flush=True)
        found = {"what": __doc__, "medians": medians, "rounds": rounds, **provenance()}
        write_results(Path(__file__).parent / "results" / file, found)


if __name__ == "__main__":
    if sys.argv[1:] == ["overlap"]:
        main(("async(overlap=1,scaling=inverse)",), "unequal_overlap.json")
    else:
        learn(int(sys.argv[1])) if sys.argv[1:] else main()
