"""The synchronizer's optimizer steps exactly as the learner's own would, and refuses invalid settings."""

from __future__ import annotations

import itertools
from typing import Any

import msgspec
import pytest
import torch

from plesio.errors import CodecError, UserError
from plesio.training.learner.optimizer_objects import state_versions
from plesio.training.tensors.optimizers import export_state
from plesio.training.tensors.served import ServedOptimizer, read_rule, rule_of

MAKERS: dict[str, Any] = {
    "sgd": lambda groups: torch.optim.SGD(groups, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
    "adam": lambda groups: torch.optim.Adam(groups, lr=0.02, amsgrad=True),
    "adamw": lambda groups: torch.optim.AdamW(groups, lr=0.02, betas=(0.8, 0.95)),
    "adagrad": lambda groups: torch.optim.Adagrad(groups, lr=0.02, lr_decay=0.1),
    "decoupled": lambda groups: torch.optim.Adam(groups, weight_decay=0.1, decoupled_weight_decay=True),
    "accumulator": lambda groups: torch.optim.Adagrad(groups, initial_accumulator_value=0.1),
}


def parameters() -> list[torch.Tensor]:
    torch.manual_seed(0)
    return [torch.nn.Parameter(torch.randn(shape)) for shape in ((3, 2), (4,), (2, 2))]


@pytest.mark.parametrize("name", [pytest.param(x, marks=pytest.mark.newer) if x == "decoupled" else x for x in MAKERS])
def test_it_steps_like_the_learners_optimizer_through_rate_changes_and_a_restart(name: str) -> None:
    mine, theirs = parameters(), [p.detach().clone() for p in parameters()]
    frozen = torch.nn.Parameter(torch.zeros(2), requires_grad=False)
    groups = [{"params": [mine[2], frozen], "lr": 0.3}, {"params": [mine[0], mine[1]]}]
    optimizer = MAKERS[name](groups)
    served = ServedOptimizer(theirs, {})
    for count in range(6):
        for parameter in mine:
            parameter.grad = torch.randn_like(parameter)
        optimizer.param_groups[0]["lr"] = 0.3 / (1 + count)
        if count == 3:
            served = ServedOptimizer(theirs, served.state())
        served.step(read_rule(rule_of([optimizer], mine), len(mine)), [p.grad for p in mine])
        optimizer.step()
    for one, other in zip(mine, theirs, strict=True):
        assert torch.equal(one, other)
    assert served.state().keys() == export_state([optimizer], mine).keys()


@pytest.mark.parametrize("names", list(itertools.permutations(["sgd", "adam", "adagrad"], 2)))
def test_a_snapshots_state_of_another_optimizer_is_dropped(names: tuple[str, str]) -> None:
    def step(name: str, state: dict[str, torch.Tensor]) -> ServedOptimizer:
        served = ServedOptimizer(own := parameters(), state)
        served.step(read_rule(rule_of([MAKERS[name](own)], own), len(own)), [torch.ones_like(p) for p in own])
        return served

    resumed, new = step(names[1], step(names[0], {}).state()), step(names[1], {})
    torch.testing.assert_close((resumed.parameters, resumed.state()), (new.parameters, new.state()))


def test_an_optimizer_that_the_synchronizer_does_not_have_is_refused() -> None:
    class Adam(torch.optim.SGD):
        """Has the name of torch's Adam, but is another class."""

    with pytest.raises(UserError, match="only the optimizers SGD, Adam, AdamW, Adagrad, SparseAdam of torch.optim"):
        rule_of([Adam(parameters(), lr=0.1)], parameters())


GOOD = {"lr": 0.1, "momentum": 0.0, "dampening": 0.0, "weight_decay": 0.0, "nesterov": False, "maximize": False}
ADAM = {"lr": 0.1, "betas": [0.9, 0.9], "eps": 0.0, "weight_decay": 0.0, "amsgrad": False, "maximize": False}


@pytest.mark.parametrize(
    "rule",
    [
        ["SGD", []],
        ["system", [[[0], GOOD]]],
        ["SGD", [[[3], GOOD]]],
        ["SGD", [[[-2], GOOD]]],
        ["SGD", [[[0, 0], GOOD]]],
        ["SGD", [[[0], GOOD], [[0], GOOD]]],
        ["SGD", [[[-1] * 1000, GOOD]]],
        ["SGD", [[[0], GOOD | {"lr": float("nan")}]]],
        ["SGD", [[[0], GOOD | {"lr": -1.0}]]],
        ["SGD", [[[0], GOOD | {"lr": [0.1, 0.2]}]]],
        ["SGD", [[[0], GOOD | {"foreach": True}]]],
        ["SGD", [[[0], {"lr": 0.1}]]],
        ["Adam", [[[0], ADAM | {"betas": [0.9, 1.0]}]]],
        "SGD",
    ],
)  # fmt: skip
def test_an_invalid_rule_is_refused(rule: Any) -> None:
    assert read_rule(msgspec.msgpack.encode(["SGD", [[[0, 2], GOOD]]]), 3).name == "SGD"
    assert read_rule(msgspec.msgpack.encode(["Adam", [[[1], ADAM]]]), 3).name == "Adam"
    with pytest.raises(CodecError):
        read_rule(msgspec.msgpack.encode(rule), 3)


def test_a_step_without_amsgrad_does_not_make_a_later_one_with_it_fail() -> None:
    server = ServedOptimizer(weights := [torch.zeros(2)], {})
    for amsgrad in (False, True):
        server.step(read_rule(rule_of([torch.optim.Adam(weights, 0.5, amsgrad=amsgrad)], weights), 1), [torch.ones(2)])
    assert weights[0].tolist() == pytest.approx([-1, -1], abs=1e-4)


def test_a_replaced_state_does_not_count_as_one_that_was_changed_in_place() -> None:
    optimizer, names = torch.optim.SGD(weights := parameters()), set()
    for _ in range(20):
        optimizer.state[weights[0]] = {"momentum_buffer": torch.zeros(3, 2)}
        assert state_versions([optimizer]) == state_versions([optimizer])
        names |= state_versions([optimizer]).keys()
    assert len(names) == 20
