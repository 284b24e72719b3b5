"""Measures two things for a plan: a script's steps (in a short real run), and the link to a run on another machine."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from plesio.errors import PlesioError, UserError
from plesio.planning.simulation.network import PAYLOAD_SHARE
from plesio.planning.simulation.prices import FURTHER_PUSH
from plesio.training import probe as links
from plesio.training.reports.events import read_events
from plesio.training.reports.spans import read_spans
from plesio.training.viewer import Target

ENOUGH_STEPS, FEWEST_STEPS, PATIENCE_S = 24, 5, 15.0  # after PATIENCE_S of steps, FEWEST_STEPS are enough
SAY_S, END_S = 30.0, 20.0


class ScriptMeasurement(NamedTuple):
    """What `measure_script` has measured in a short run of a script.

    `step_s`: the median time to compute one step.
    `spread`: how much that time varies. It is an estimate of the standard deviation, divided by `step_s`; at most 1.
    `costs`: the seconds of plesio's own work. The keys are field names of ProcessCosts.
    """

    parameters: int
    tokens_per_step: int
    step_s: float
    spread: float
    costs: dict[str, float]


def measure_script(words: Sequence[str], learners: int, say: Callable[[str], None]) -> ScriptMeasurement:
    """Run some steps of a script, and stop it. `words`: the script and its arguments. Raises UserError if it fails.

    Each step is followed by an exchange with int8, which shows how long plesio's own work takes.
    """
    with tempfile.TemporaryDirectory(prefix="plesio-probe-") as folder:
        run_dir, output = Path(folder, "probe"), Path(folder, "output")
        options = f"run --name probe --learners {learners} --strategy localsgd(every=1) --codec int8 --runs".split()
        with output.open("w") as file:
            command = subprocess.Popen(
                [sys.executable, "-P", "-m", "plesio", *options, folder, *words], stdout=file, stderr=file,
                stdin=subprocess.DEVNULL, env={name: x for name, x in os.environ.items() if name != "PLESIO_STORE"},
            )  # fmt: skip
        try:
            _wait_for_steps(command, run_dir, say)
        finally:
            _stop(command)
        pushes = [x["contribution"] for x in _events(run_dir, "ContributionAccepted")]
        if len(_events(run_dir, "RoundClosed")) < FEWEST_STEPS:
            last = "\n".join(output.read_text(errors="replace").splitlines()[-12:])
            raise UserError(f"the probe needs {FEWEST_STEPS} steps of {words[0]}, but its run has ended earlier:\n{last}")
        tokens = round(sum(x["tokens"] for x in pushes) / max(1, sum(x["steps"] for x in pushes)))
        return _from_spans(run_dir, _events(run_dir, "ModelDeclared")[0]["parameters"], max(1, tokens), learners)


def _events(run_dir: Path, kind: str) -> list[dict[str, Any]]:
    return [event for event in read_events(run_dir) if event["type"] == kind] if run_dir.exists() else []


def _wait_for_steps(command: subprocess.Popen[bytes], run_dir: Path, say: Callable[[str], None]) -> None:
    said_s = time.monotonic()
    while command.poll() is None:
        rounds = [event["unix_s"] for event in _events(run_dir, "RoundClosed")]
        if len(rounds) >= ENOUGH_STEPS or (len(rounds) >= FEWEST_STEPS and rounds[-1] - rounds[0] > PATIENCE_S):
            return
        if time.monotonic() > said_s + SAY_S:
            say(f"the probe has {len(rounds)} of at least {FEWEST_STEPS} steps; see {run_dir / 'logs/learner-0.log'}")
            said_s = time.monotonic()
        time.sleep(0.25)


def _stop(command: subprocess.Popen[bytes]) -> None:
    """Stop the run as Ctrl-C does. The script then ends inside its loop, so it saves nothing after it."""
    command.send_signal(signal.SIGINT)
    try:
        command.wait(END_S)
    except subprocess.TimeoutExpired:
        command.send_signal(signal.SIGINT)
        command.wait()


def _from_spans(run_dir: Path, parameters: int, tokens: int, learners: int) -> ScriptMeasurement:
    """Estimate the times of a step and of a push from the run's spans.

    A cycle lasts from one push of learner-0 to its next one. The first cycle is left out, because it may compile code.
    """
    lines = (line for line in read_spans(run_dir) if line.process in ("learner-0", "synchronizer"))
    spans = sorted((x.unix_s + at / 1e6, name, us / 1e6, detail) for x in lines for name, at, us, detail in x.spans)
    cycles: list[dict[str, float]] = [defaultdict(float)]
    for _, name, seconds, detail in spans:
        cycles += [defaultdict(float)] * (name == "encode" and detail > 0)
        cycles[-1][name] += seconds
    usual = cycles[2:-1] or cycles
    costs = {f"{name}_s": median(x[name] for x in usual) for name in ("encode", "decode", "apply", "merge")}
    waited_s = sorted(x["wait"] for x in usual)[len(usual) // (2 if learners == 1 else 4)]
    costs["commit_s"] = max(0.001, waited_s - costs["encode_s"] - costs["merge_s"] - costs["decode_s"])
    costs["merge_s"] /= 1 + FURTHER_PUSH * (learners - 1)
    costs |= {"snapshot_s": median(saved)} if (saved := [x[2] for x in spans if x[1] == "snapshot"]) else {}
    step_s = max(1e-4, median(steps_s := [x["compute"] for x in usual]))
    spread = 1.48 * median(abs(x - step_s) for x in steps_s) / step_s  # a deviation that ignores outliers
    return ScriptMeasurement(parameters, tokens, step_s, min(1.0, spread), costs)


def measure_link(target: Target) -> dict[str, float]:
    """Measure the link to a run: `mbps` (upload), `down_mbps` and `latency_ms` (one way). Raises UserError."""

    async def measure() -> links.LinkMeasurement:
        prober = links.Prober()
        await prober.open(target)
        try:
            return await links.measure(prober)
        finally:
            prober.close()

    try:
        link = asyncio.run(measure())
    except (OSError, PlesioError) as error:
        advice = f"`plesio doctor {target.host}:{target.port} --token-file FILE` says why"
        raise UserError(f"the link to {target.host}:{target.port} cannot be measured ({error}); {advice}") from error
    up, down = (8 * x / 1e6 / PAYLOAD_SHARE for x in (link.up_bytes_per_s, link.down_bytes_per_s))
    return {"mbps": up, "down_mbps": down, "latency_ms": 500 * link.round_trip_s}
