"""`run.step` in scripts whose optimizers do not step equally often."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from plesio.training.prepared.script import PreparedScript
from plesio.training.prepared.step_numbers import Iterations
from plesio.training.run import Run
from tests.unit.training.test_prepared_loader import Dealer, Engine

ITERATIONS = 300
LOOPS: dict[str, Callable[[int], list[int]]] = {  # iteration -> the numbers of the optimizers that step in it
    "GAN": lambda i: [0, 1],
    "TD3": lambda i: [0, 1][: 2 - i % 2],
    "rare generator": lambda i: [0] if i % 5 else [0, 1],
    "very rare generator": lambda i: [0] if i % 50 else [0, 1],
    "rare pause": lambda i: [0, 1] if i % 5 else [0],
}


def parts() -> tuple[torch.nn.Module, list[Any]]:
    model = torch.nn.Linear(1, 1)
    return model, [torch.optim.SGD([p], lr=0.1) for p in model.parameters()]


def in_a_run() -> PreparedScript:
    model, optimizers = parts()
    return PreparedScript(Engine(Dealer(), 0), [model], optimizers, 0, False)  # type: ignore[arg-type]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("loop", LOOPS)
def test_an_iteration_is_one_step_alone_and_in_a_run(loop: str, order: int, capsys: pytest.CaptureFixture[str]) -> None:
    script, alone, (model, optimizers) = in_a_run(), Run(None, True), parts()
    alone.prepare(model, *optimizers[::order])
    for i in range(ITERATIONS):
        assert min(script.step, alone.step) >= 0
        for number in LOOPS[loop](i):
            script._after_step(script.optimizers[number], None)
            optimizers[number].step()
    assert ITERATIONS - 4 <= script.own_steps == alone.step <= ITERATIONS
    assert "run.step" not in capsys.readouterr().err


def test_several_steps_of_a_critic_get_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    script = in_a_run()
    for _ in range(5):
        assert script.step >= 0
        for number in (0, 0, 0, 1):
            script._after_step(script.optimizers[number], None)
    assert capsys.readouterr().err.count("grows faster than the loop's counter") == 1


@pytest.mark.parametrize("order", [1, -1])
def test_alone_several_steps_of_a_critic_are_one_step(order: int) -> None:
    run, (model, optimizers), iterations = Run(None, True), parts(), 0
    run.prepare(model, *optimizers[::order])
    while run.step < 20 and iterations < ITERATIONS:
        iterations += 1
        for number in (0, 0, 0, 0, 0, 1):
            optimizers[number].step()
    assert iterations == 20


def test_after_irregular_overflows_the_last_optimizer_counts_again() -> None:
    iterations = Iterations(2)
    for steps in (2, 2, 1, 2, 1, 1, 2, 2, 1, 2):
        iterations.end(range(steps))
    assert iterations.steps == 2
