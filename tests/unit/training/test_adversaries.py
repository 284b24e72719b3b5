"""A script that trains like a GAN gets one warning if the run uses outer momentum. Other uses of two optimizers get none."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from plesio.training.prepared.adversaries import SWINGS
from plesio.training.prepared.objects import prepare_loaders
from plesio.training.prepared.script import PreparedScript
from plesio.training.strategies.text import parse
from tests.unit.training.test_prepared_loader import Dealer, Engine, numbers


def train(batches: str, strategy: str = "decoupled") -> None:
    """Each word is the work on one batch. `-` is a backward pass; A, B and C are optimizers' steps. C overlaps with A."""
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
    optimizers = {name: torch.optim.SGD(x.parameters()) for name, x in zip("ABC", (*model, model), strict=True)}
    engine: Any = Engine(Dealer(), 0)
    engine.arrivals.spec.schedule = parse(strategy)
    script = PreparedScript(engine, [model], [x for name, x in optimizers.items() if name in batches], 0, True)
    (loader,) = prepare_loaders([DataLoader(numbers(), 4)], script)
    for work, _ in zip(batches.split(), loader, strict=False):
        for letter in work:
            if letter == "-":
                model(torch.ones(1, 1)).sum().backward()
            else:
                script._after_step(optimizers[letter], None)


@pytest.mark.parametrize(
    ("batches", "warnings"),
    [
        pytest.param("-A-B -A-B -A-B", 1, id="GAN"),
        pytest.param("-A -A --A-B -A", 1, id="the generator steps less often"),
        pytest.param("-AB -AB --AB", 0, id="Muon and AdamW on one loss"),
        pytest.param("-B -AB -B -AB", 0, id="one of them steps less often"),
        pytest.param("-AB-AB -AB-AB", 0, id="two steps on each batch"),
        pytest.param("-A -A -B -B", 0, id="two phases"),
        pytest.param("-A-C -A-C", 0, id="common parameters"),
    ],
)
def test_only_separate_backward_passes_for_separate_parameters_cause_the_warning(
    batches: str, warnings: int, capsys: pytest.CaptureFixture[str]
) -> None:
    train(batches)
    assert capsys.readouterr().err.count(SWINGS) == warnings


def test_the_strategies_that_the_warning_names_do_not_cause_it(capsys: pytest.CaptureFixture[str]) -> None:
    first, second = re.findall(r"--strategy '?(.+?)'?`", SWINGS)
    train("-A-B -A-B", first)
    train("-A-B -A-B", second)
    assert SWINGS not in capsys.readouterr().err


def test_optimizers_that_step_inside_one_backward_pass_do_not_cause_it(capsys: pytest.CaptureFixture[str]) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
    optimizers = {p: torch.optim.SGD([p]) for p in model.parameters()}
    engine: Any = Engine(Dealer(), 0)
    engine.arrivals.spec.schedule = parse("decoupled")
    script = PreparedScript(engine, [model], list(optimizers.values()), 0, True)
    (loader,) = prepare_loaders([DataLoader(numbers(), 4)], script)
    for parameter in optimizers:
        parameter.register_post_accumulate_grad_hook(lambda p: script._after_step(optimizers[p], None))
    for _ in zip(range(2), loader, strict=False):
        model(torch.ones(1, 1)).sum().backward()
    assert SWINGS not in capsys.readouterr().err
