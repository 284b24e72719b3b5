"""Scripts in the style of well-known projects train with two learners as one process does on the joined batches."""

from __future__ import annotations

import math
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from benchmarks.bench_scripts import SCRIPTS, TABLE, compare, is_close, together

SHORTEST = ("resnet", "vae")  # their seeds differ by less than 1 %
IN_CI = ("fixmatch", "one_cycle", "stream")  # `make acceptance` runs the others


def cases(names: Iterable[str]) -> list[Any]:
    return [name if name in IN_CI else pytest.param(name, marks=pytest.mark.acceptance) for name in names]


@pytest.mark.slow
@pytest.mark.parametrize("name", cases(SHORTEST))
def test_synchronous_learners_end_with_the_loss_of_the_joined_batch(name: str) -> None:
    figures = compare(name)
    assert is_close(figures), figures


@pytest.mark.slow
@pytest.mark.parametrize("name", cases(sorted(TABLE.keys() - set(SHORTEST))))
def test_a_script_trains_with_two_learners(name: str) -> None:
    """`make acceptance` compares all scripts with the joined batch."""
    assert math.isfinite(together(name))


@pytest.mark.slow
def test_a_killed_learner_goes_on_with_the_learning_rates_of_the_run(tmp_path: Path) -> None:
    """nanoGPT's loop computes each learning rate from the number of the iteration."""
    iterations, warmup = 300, 20
    tokens = 2 * 8 * 64  # in one iteration of a learner
    options = {"max-iters": iterations, "lr-decay-iters": iterations, "warmup-iters": warmup, "log-interval": 1}
    command = [sys.executable, "-m", "plesio", "run", "--learners", "2", "--strategy", "sync", "--name", "killed"]
    command += ["--chaos", f"kill learner-1 at {100 * tokens} tokens", str(SCRIPTS / "nanogpt.py"), "--eval-iters=1"]
    command += [f"--{name}={value}" for name, value in options.items()]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    log = (tmp_path / "runs" / "killed" / "logs" / "learner-1.log").read_text()
    steps = [(int(step), float(rate)) for step, rate in re.findall(r"iter (\d+): .* lr ([\d.]+)", log)]
    restart = [step for step, _ in steps].index(0, 1)  # the run ignores the first step of the new process
    before, after = steps[:restart], steps[restart + 1 :]
    assert warmup < before[-1][0] <= after[0][0] < iterations
    assert after[-1][0] == iterations
    rates = [rate for step, rate in before + after if step > warmup]
    assert rates == sorted(rates, reverse=True)
