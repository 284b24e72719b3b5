"""Invariant I9: with default settings, no run ends worse than it started, and none needs tuning.

Simulated runs train real models with the shipped learners and synchronizer. benchmarks/stability_cases.py has the cases.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from statistics import mean
from typing import Any

import pytest
import torch

from benchmarks import stability_tasks as tasks
from benchmarks.stability_cases import AVERAGING, CASES, DEFAULT, compare, measure, problems
from plesio.sim.training.tensors import TensorCluster
from plesio.training.strategies.text import parse

pytestmark = pytest.mark.usefixtures("one_thread")
FAST = ("toy, H=4, blocking", "logistic, blocking", "six speeds")


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_one_learner_that_averages_trains_like_a_plain_script(codec: str) -> None:
    script, steps = tasks.toy(1), 100
    cluster = TensorCluster(
        script, 1, parse("decoupled(every=8, lr=1, momentum=0)", None, 5), (0.1,), steps, codec, 0.1
    )
    cluster.run()

    torch.manual_seed(1)
    models, optimizers = script.make()
    for index in range(steps):
        script.train(models, optimizers, (0, index))
    assert cluster.held_out() == pytest.approx(script.held_out(*models), rel=1e-3 if codec == "none" else 0.1)


def test_a_run_with_faults_learns_each_step_once_and_ends_better_than_it_started() -> None:
    cluster = TensorCluster(tasks.toy(2), 2, parse("decoupled", 8, 10), (0.1, 0.1, 0.2), 600, faults=15)
    start = cluster.held_out()
    cluster.run()  # checks that the model contains each step once
    assert sum(cluster.faults.counts.values()) == 15
    assert cluster.held_out() < start / 4


@pytest.mark.slow
@pytest.mark.parametrize(("every", "speeds", "steps"), [(None, (0.1, 0.1, 0.3), 200), (32, (0.1, 0.1), 150)])
def test_the_last_rounds_do_not_spoil_what_the_learners_have_learned(
    every: int | None, speeds: tuple[float, ...], steps: int
) -> None:
    """The script has no `evaluate`, so the run saves its last version. Decision 17 explains the tolerance."""
    script, own = tasks.tiny_gpt2(0), {}

    def train(models: list[torch.nn.Module], *rest: Any) -> float:
        loss = script.train(models, *rest)
        own[id(models[0])] = deepcopy(models[0]).eval()
        return loss

    watched = replace(script, train=train, evaluates=False)
    cluster = TensorCluster(watched, 0, parse("decoupled", every, 0), speeds, steps, delay_s=0.05)
    cluster.run()
    losses = [script.held_out(model) for model in own.values()]
    assert len(losses) == len(speeds)
    assert cluster.held_out() <= min(mean(losses), 1.005 * min(losses)), losses


@pytest.mark.parametrize("name", [x.name if x.name in FAST else pytest.param(x.name, marks=pytest.mark.slow) for x in CASES])
def test_default_settings_are_stable(name: str) -> None:
    (case,) = [case for case in CASES if case.name == name]
    assert not problems(measure(case, [0], [DEFAULT]))


@pytest.mark.slow
@pytest.mark.acceptance
@pytest.mark.timeout(3000)
def test_no_model_needs_tuning() -> None:
    """(.9, .5) is the best fixed choice; `benchmarks/bench_stability.py` also measures (.7, .9)."""
    results = [measure(case, range(3), [AVERAGING, "(.9, .5)"]) for case in CASES]
    assert not [problem for result in results for problem in problems(result)]
    means = compare(results)
    assert means[DEFAULT] <= min(means[AVERAGING], means["(.9, .5)"]), means
