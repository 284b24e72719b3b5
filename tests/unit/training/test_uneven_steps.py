"""`run.step` in scripts whose optimizers do not step equally often."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from plesio.errors import UserError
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


def script_for(model: torch.nn.Module, optimizers: list[Any]) -> PreparedScript:
    engine = Engine(Dealer(), 0)
    engine.replica.layout.names, engine.replica.parameters = zip(*model.named_parameters(), strict=True)
    return PreparedScript(engine, [model], optimizers, 0, False)  # type: ignore[arg-type]


def in_a_run() -> PreparedScript:
    return script_for(*parts())


@pytest.mark.parametrize("loop", LOOPS)
def test_an_iteration_is_one_step(loop: str, capsys: pytest.CaptureFixture[str]) -> None:
    script = in_a_run()
    for i in range(ITERATIONS):
        assert script.step >= 0
        for number in LOOPS[loop](i):
            script._after_step(script.optimizers[number], None)
    assert ITERATIONS - 4 <= script.own_steps <= ITERATIONS
    assert "run.step" not in capsys.readouterr().err


def test_several_steps_of_a_critic_get_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    script = in_a_run()
    for _ in range(5):
        assert script.step >= 0
        for number in (0, 0, 0, 1):
            script._after_step(script.optimizers[number], None)
    assert capsys.readouterr().err.count("grows faster than the loop's counter") == 1


@pytest.mark.parametrize("numbers", [(0, 1), (0, 0, 0, 1)])
def test_alone_uneven_optimizers_get_a_warning(numbers: tuple[int, ...], capsys: pytest.CaptureFixture[str]) -> None:
    run, (model, optimizers) = Run(None, True), parts()
    run.prepare(model, *optimizers)
    for i in range(20):
        assert run.step == i
        for number in numbers:
            optimizers[number].step()
    assert capsys.readouterr().err.count("do not step equally often") == (len(numbers) > 2)


@pytest.mark.parametrize("numbers", [[0] * 5 + [1] * 5, [0, 0, 0, 1, 2, 0, 1, 2, 0, 1, 2]], ids=["replaced", "added"])
def test_a_new_phase_changes_no_merge(numbers: list[int]) -> None:
    script, steps = in_a_run(), []
    optimizers = [*script.optimizers, parts()[1][0]]
    script.engine.step = lambda *_, ends_unit, early=False, weight=0: steps.append((ends_unit, early))  # type: ignore
    for number in numbers:
        script._after_step(optimizers[number], None)
    assert set(steps) == {(True, False)}


def test_after_irregular_overflows_the_last_optimizer_counts_again() -> None:
    iterations = Iterations(2)
    for steps in (2, 2, 1, 2, 1, 1, 2, 2, 1, 2):
        iterations.end(steps)
    assert iterations.steps == 2


def test_alone_each_run_counts_its_own_steps() -> None:
    runs, optimizers = [], [torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1) for _ in range(2)]
    for optimizer in optimizers:
        runs.append(Run(None, first=True))
        runs[-1].prepare(torch.nn.Linear(1, 1), optimizer)
    for index in (0, 1, 1):
        optimizers[index].step()
    assert [run.step for run in runs] == [1, 2]


def test_alone_the_optimizer_of_a_later_phase_continues_the_count() -> None:
    run, (model, optimizers) = Run(None, True), parts()
    run.prepare(model, optimizers[0])
    later, foreign = [torch.optim.SGD(model.parameters(), 0.1) for _ in range(2)], parts()[1][0]
    for optimizer in [later[0], optimizers[0]] * 3 + [*later, foreign] * 4:  # 3 and 4 iterations
        optimizer.step()
    assert run.step == 7


def test_alone_a_change_of_the_optimizer_at_one_step_does_not_stop_the_count() -> None:
    run, (model, (optimizer, _)) = Run(None, True), parts()
    run.prepare(model, optimizer)
    for _ in range(10):
        optimizer = torch.optim.SGD(model.parameters(), 0.1) if run.step == 2 else optimizer
        optimizer.step()
    assert run.step == 8


def test_in_a_run_a_change_of_the_optimizer_at_one_step_does_not_stop_the_count() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer: Any = torch.optim.Adam(model.parameters())
    script = script_for(model, [optimizer])
    for _ in range(30):
        optimizer = torch.optim.SGD(model.parameters(), 0.1) if script.own_steps == 2 else optimizer
        script._after_step(optimizer, None)
    assert script.own_steps == 30


def test_a_script_may_make_many_optimizers_only_if_they_never_step() -> None:
    model, optimizers = parts()
    script = script_for(model, optimizers[:1])
    for _ in range(40):
        inner = torch.optim.SGD(model.parameters(), 0.1)
        script._after_step(optimizers[0], None)
    assert script.own_steps == 40
    with pytest.raises(UserError, match="has made 40 optimizers"):
        script._after_step(inner, None)


def test_a_new_optimizer_in_each_epoch_gets_a_warning_long_before_the_error(capsys: pytest.CaptureFixture[str]) -> None:
    model, optimizers = parts()
    script, warned = script_for(model, optimizers[:1]), []
    for _ in range(6):
        script._after_step(torch.optim.SGD(model.parameters(), 0.1), None)
        warned.append("an error at number 17" in capsys.readouterr().err)
    assert warned == [False, False, False, True, False, False]


def test_in_a_run_two_optimizers_can_be_replaced_at_one_step() -> None:
    model, optimizers = parts()
    script = script_for(model, optimizers)
    for _ in range(30):
        optimizers = [torch.optim.Adam([p]) for p in model.parameters()] if script.own_steps == 2 else optimizers
        for optimizer in optimizers:
            script._after_step(optimizer, None)
    assert script.own_steps == 30


@pytest.mark.parametrize("every", [1, 5])
def test_alone_a_new_optimizer_for_each_step_gets_a_warning(every: int, capsys: pytest.CaptureFixture[str]) -> None:
    run, (model, (optimizer, _)) = Run(None, True), parts()
    run.prepare(model, optimizer)
    for i in range(30):
        optimizer = optimizer if i % every else torch.optim.SGD(model.parameters(), 0.1)
        optimizer.step()
    assert run.step == 30 or every == 1
    assert capsys.readouterr().err.count("a new optimizer for each step") == (every == 1)
