"""What `plesio bench training` reads from its options, and how it shows what was measured."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
import torch

from plesio.cli.training_bench import comparison, peers, results
from plesio.cli.training_bench.cell import Cell, Conditions, Point
from plesio.cli.training_bench.methods import parse_method, parse_methods
from plesio.cli.training_bench.task import WORKLOADS
from plesio.errors import UserError

CONDITIONS = Conditions(learners=2, step_s=0.1, until_loss=2.6, limit_s=600)


def cell(method: str, reached_s: float | None, mbps: float = 20.0, error: str = "", load: float = 0.0) -> Cell:
    """A training of 100 steps of one learner, whose first step began after 10 s."""
    points = [Point(10.0, 0, 5.5), Point(reached_s or 600.0, 100 * WORKLOADS["text"].tokens, 2.5 if reached_s else 3.0)]
    reached = points[-1] if reached_s else None
    return Cell(
        method=method, mbps=mbps, first_step_s=10.0, points=points, steps=100.0, reached=reached, error=error,
        sent_mb=50.0, load=load,
    )  # fmt: skip


def test_strategies_are_separated_by_commas_outside_parentheses() -> None:
    first, second, third = parse_methods("default, diloco(every=8, lr=1) --codec int4 @5,ddp:powersgd4@0")
    assert (first.name, first.options, first.peer, first.mbps) == ("default", (), "", None)
    assert second.options == ("--strategy", "diloco(every=8, lr=1)", "--codec", "int4") and second.mbps == 5
    assert (third.name, third.peer, third.mbps) == ("ddp:powersgd4", "ddp:powersgd4", 0)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("", "is not a strategy"),
        ("decuopled", "did you mean 'decoupled'"),
        ("sync --codec int9", "did you mean 'int8'"),
        ("default --learners 3", "--learners cannot be compared"),
        ("default --every x", "whole number"),
        ("ddp:int8", "ddp:powersgd4"),
        ("ddp --every 3", "ddp takes no options; remove --every 3"),
        ("script:averaging", "script:averaging30"),
        ("sync@1.2.3", "not a rate"),
    ],
)
def test_a_wrong_strategy_is_refused_before_anything_is_trained(text: str, hint: str) -> None:
    with pytest.raises(UserError, match=hint):
        parse_method(text)


@pytest.mark.parametrize("text", ["fast", "-1", "20,", "inf", "nan"])
def test_a_wrong_rate_is_refused(text: str) -> None:
    with pytest.raises(UserError, match="Mbit/s"):
        comparison.read_rates(text)


def test_a_method_with_a_rate_of_its_own_is_trained_once_in_a_round() -> None:
    planned = comparison.cells_of(parse_methods("sync,ddp@0"), [100.0, 5.0])
    assert [(method.name, rate) for method, rate in planned] == [("sync", 100.0), ("ddp", 0.0), ("sync", 5.0)]


def test_the_table_has_medians_and_begins_with_the_fastest() -> None:
    cells = [cell("slow", 90.0), cell("fast", 30.0), cell("slow", 70.0), cell("fast", 50.0), cell("fast", 500.0)]
    fast, slow = results.table(cells, CONDITIONS)
    assert (fast["method"], fast["to a loss of 2.6"], fast["from the first step"]) == ("fast", "50 s", "40 s")
    assert slow["to a loss of 2.6"] == "80 s"
    assert (fast["steps/s"], fast["MB/step"], fast["tokens"]) == (
        "2.50",
        "0.50",
        f"{100 * WORKLOADS['text'].tokens / 1e3:.0f}k",
    )


def test_a_training_that_takes_too_long_or_fails_says_so_and_comes_last() -> None:
    cells = [cell("late", None), cell("broken", None, error="exit code 1"), cell("good", 30.0), cell("late", None)]
    rows = {row["method"]: row["to a loss of 2.6"] for row in results.table(cells, CONDITIONS)}
    assert rows == {"good": "30 s", "late": "> 600 s", "broken": "failed"} and next(iter(rows)) == "good"


def test_a_measurement_on_a_busy_machine_is_not_trusted() -> None:
    assert "measure again" in results.outcome(cell("a", 30.0, load=1000.0))
    assert "measure again" not in results.outcome(cell("a", 30.0))


def test_the_page_shows_both_charts_of_each_rate_and_every_error() -> None:
    cells = [cell("a", 30.0), cell("a", 40.0), cell("b", None, error="exit code 1"), cell("a", 20.0, mbps=0)]
    html = results.as_page(cells, results.table(cells, CONDITIONS), "the conditions")
    assert html.count("<svg") == 4 and html.count("Loss by time") == 2 and "exit code 1" in html
    ElementTree.fromstring(html.partition("\n")[2])


@pytest.mark.parametrize(("lr", "momentum", "moved"), [(1.0, 0.0, 1.0), (0.7, 0.9, 0.7 * 1.9)])
def test_a_script_merges_changes_after_its_local_steps_only(
    lr: float, momentum: float, moved: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers.LocalSteps, "mean", lambda self, change: change)  # one rank
    model = torch.nn.Linear(3, 1, bias=False)
    start = model.weight.detach().clone()
    merge = peers.LocalSteps(model, 2, lr, momentum, peers.CheckpointWriter(model, None, 1, 520))
    for steps in (1, 2):
        with torch.no_grad():
            model.weight += 1
        merge()
        torch.testing.assert_close(model.weight.detach(), start + (1 if steps == 1 else 2 * moved))


def test_without_permission_the_command_says_how_to_get_it_and_what_works_without(
    tmp_path: Path, typed_in: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> list[str]:
        raise UserError("this user may not simulate machines")

    monkeypatch.setattr(comparison, "find_prefix", refuse)
    assert "--mbps 0" in typed_in(tmp_path, "bench", "training", "--mbps", "20", code=2)
