"""Train a small model while processes are killed and suspended and connections are reset.

Each seed injects three of these faults (see schedules.py): kill learner; kill synchronizer; kill coordinator; stop
learner; stop synchronizer; stop coordinator; several at once (kill two to four processes); reset in a chunk (break a
connection during a transfer); all and resume (kill all processes, then resume the run); joiner killed while it pulls
state; newcomer that restarts twice; stale generation comes back (a suspended learner continues after it was replaced).
Seeds 0 to 3 inject each once; so do 4 to 7, ... Near the end of every run, one learner's script also hangs for ever.

Afterwards every unit of data must be applied exactly once, no version may be committed twice, and no process may still
run. The held-out loss must be within 5 % of the loss of a run without faults that has as many learners.
If a learner joins, this loss is interpolated between two such runs, by the mean number of learners in a round.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from chaos import run_verdict, training_script
from chaos.driver import Row
from chaos.injector import FaultMissed, InjectionRecord, RunUnderTest
from chaos.processes import with_environment
from chaos.run_processes import MARK
from chaos.schedules import FaultSchedule, schedule
from chaos.waiting import Hung, free_port, wait_for
from plesio.training.reports.events import read_events
from plesio.training.reports.history import fold
from plesio.training.reports.summary import summarise

UNDISTURBED = -1  # in the result file, a run without faults has this number as its seed
TOLERANCE = 0.05  # allowed relative difference between the held-out losses with and without faults
ATTEMPTS = 3  # if a fault comes too late, repeat the schedule, but run it at most this many times


def run(seed: int, folder: Path, earlier: list[Row]) -> Iterator[Row]:
    """Run the schedule of a seed. First train its twins without faults, unless `earlier` has them."""
    plan, twins = schedule(seed), []
    for learners in sorted({plan.learners, plan.learners + plan.newcomers}):
        key = UNDISTURBED, plan.strategy, learners
        twin = next((row for row in earlier if (row["seed"], row.get("strategy"), row.get("learners")) == key), None)
        if twin is None:
            yield (twin := perform(FaultSchedule(UNDISTURBED, plan.strategy, (), learners), [], folder / str(learners)))
        twins.append(twin)
    yield perform(plan, twins, folder)


def expected_loss(twins: list[Row], participants: float) -> float:
    """Return the loss of a run without faults that has this mean number of learners in a round. Never extrapolates."""
    points = np.array(sorted((twin["participants"], twin["loss"]) for twin in twins))
    return float(np.interp(participants, points[:, 0], points[:, 1]))


def perform(plan: FaultSchedule, twins: list[Row], folder: Path) -> Row:
    """Run a schedule, and repeat it when a fault came too late. Return its row for the result file.

    `twins`: the rows of the runs without faults to compare with; none for such a run itself.
    """
    missed: list[str] = []
    for attempt in range(ATTEMPTS):
        attempt_folder = folder / f"run-{plan.seed}-{attempt}"
        attempt_folder.mkdir(parents=True)
        row, missed_fault = attempt_once(plan, twins, attempt_folder)
        if row["problems"] or not missed_fault:
            break  # a run that has shown a problem is not repeated, because the new result would hide it
        missed.append(missed_fault)
    else:
        row["problems"] = [f"in each of {ATTEMPTS} attempts a fault came too late"]
    return {**row, "outcome": "failed" if row["problems"] else "passed", "missed": missed}


def attempt_once(plan: FaultSchedule, twins: list[Row], folder: Path) -> tuple[Row, str]:
    """Run a schedule once. Return its row, and a message about the fault that came too late; '' if none did."""
    mark = f"chaos-{folder.name}-{time.time_ns()}"
    target = RunUnderTest(folder, mark, free_port(), plan.strategy, plan.learners)
    injected: list[InjectionRecord] = []
    problems: list[str] = []
    missed_fault = ""
    try:
        try:
            for fault in plan.faults:
                target.prepare(fault)
            for fault in plan.faults:
                injected.append(target.inject(fault))
        except FaultMissed as error:
            missed_fault = str(error)
        target.kill_hung()
        problems += wrong_exits(target)
        if not problems:
            wait_for(lambda: not with_environment(f"{MARK}={mark}"), "no process outlives its command")
    except Hung as error:
        problems.append(str(error))
    finally:
        target.close()
    events = read_events(target.run_dir)
    problems += run_verdict.problems(target.run_dir) + run_verdict.unrecorded_deaths(events, injected)
    model = target.run_dir / "model.safetensors"
    loss = training_script.loss_of(model) if model.exists() else None
    participants = summarise(fold(events), [])["effective_participants"]["mean"]
    undisturbed_loss = expected_loss(twins, participants) if twins and loss is not None else None
    if loss is None:
        problems.append("the run left no model")
    elif undisturbed_loss is not None and abs(loss / undisturbed_loss - 1) > TOLERANCE:
        problems.append(f"the held-out loss {loss:.4f} is not within 5 % of {undisturbed_loss:.4f}, without faults")
    faults = [{"kind": x.kind, "what": x.what, "recovery_s": run_verdict.recovery_s(events, x)} for x in injected]
    row = {"seed": plan.seed, "strategy": plan.strategy, "learners": plan.learners, "participants": participants}
    return {**row, "faults": faults, "problems": problems, "loss": loss, "undisturbed_loss": undisturbed_loss}, missed_fault


def wrong_exits(target: RunUnderTest) -> list[str]:
    """Wait until every command has ended. Describe the commands that ended with an unexpected exit code."""
    problems = []
    for command in (target.main, *target.joined):
        code, allowed = command.end(), {0}
        if command is not target.main:
            allowed |= {-signal.SIGKILL, 2} if command in target.refused else {-signal.SIGKILL}
        if code not in allowed:
            last_lines = command.errors.read_text(errors="replace").strip().splitlines()[-3:]
            problems.append(f"{command.mark} ended with code {code}: {' / '.join(last_lines)}")
    return problems
