"""Scripts that only call `run.prepare`, with real processes: two learners compute what one would on the joined batches."""

from __future__ import annotations

import asyncio
import importlib.util
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from plesio.records import PushId, Span
from plesio.training.core.spec import RunSpec
from plesio.training.core.units import ids_in
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.prepared.order import BatchOrder
from plesio.training.reports.events import read_events
from plesio.training.strategies.text import parse

SCRIPT = Path(__file__).parents[1] / "scripts" / "prepared.py"
spec = importlib.util.spec_from_file_location("prepared", SCRIPT)
assert spec is not None and spec.loader is not None
script = importlib.util.module_from_spec(spec)
spec.loader.exec_module(script)


def train(tmp_path: Path, *argv: str, script: Path = SCRIPT, strategy: str = "sync") -> list[str]:
    """Train with two learners. Returns those that were found to train on the same data."""
    run_spec = RunSpec(run="exact", learners=2, schedule=parse(strategy), script=str(script), argv=argv)
    (tmp_path / "run").mkdir()
    plan = Plan(spec=run_spec, run_dir=tmp_path / "run", token="0" * 32)
    supervisor = Supervisor(plan, lambda status: None, lambda words: None)

    async def bounded() -> None:
        await asyncio.wait_for(supervisor.run(), 120)

    asyncio.run(bounded())
    return [name for e in read_events(tmp_path / "run") if e["type"] == "IdenticalUpdates" for name in e["learners"]]


def rounds(tmp_path: Path) -> Iterator[list[list[tuple[int, int]]]]:
    """Yield the units of each round: a list for each push with an optimizer step that counts."""
    units: dict[PushId, list[tuple[int, int]]] = {}
    for event in read_events(tmp_path / "run"):
        if event["type"] == "ContributionAccepted":
            push = event["contribution"]
            ended = list(ids_in(Span(*span) for span in push["ended"])) if push["steps"] else []
            units[push["contributor"], push["generation"], push["seq"]] = ended
        elif event["type"] == "RoundClosed":
            found = [units[tuple(push)] for push in event["pushes"] if units[tuple(push)]]
            if found:
                yield found


@pytest.mark.parametrize("source", ["global", "own"])
def test_learners_split_data_alike_without_a_seed_or_are_warned(tmp_path: Path, source: str) -> None:
    """numpy's global random numbers are equal until the learners join. A generator of the script's own cannot be."""
    train(tmp_path, str(tmp_path), source, script=SCRIPT.with_name("split.py"))
    (first, of_first), (second, of_second) = (
        (tmp_path / f"{index}.txt").read_text().rsplit(maxsplit=1) for index in range(2)
    )
    warned = [e["learners"] for e in read_events(tmp_path / "run") if e["type"] == "OtherSamples"]
    assert (first == second, len(warned)) == ((True, 0) if source == "global" else (False, 1))
    assert of_first != of_second, "after they have joined, learners have random numbers of their own"


@pytest.mark.parametrize("kind", ["plain", "accumulate", "closure", "schedule", "two", "phases", "clip"])
def test_two_learners_compute_what_one_process_computes_on_the_joined_batches(tmp_path: Path, kind: str) -> None:
    assert train(tmp_path, kind, str(tmp_path)) == []
    model, optimizers, loader = script.build(kind)
    schedulers = [torch.optim.lr_scheduler.LinearLR(o, 1.0, 0.1, script.EPOCHS * len(loader)) for o in optimizers]
    (dataset,) = [e["dataset"] for e in read_events(tmp_path / "run") if e["type"] == "DatasetDeclared"]
    order = BatchOrder(loader)
    x, y = loader.dataset.tensors
    done = 0
    for pushes in rounds(tmp_path):
        batches = [[order.batches(dataset["seed"], epoch)[batch] for epoch, batch in units] for units in pushes]
        sizes = [sum(map(len, own)) for own in batches]
        for own, size in zip(batches, sizes, strict=True):  # a learner's gradient has the weight of its samples
            for samples in own:
                (script.loss_of(model, x[samples], y[samples]) * size / sum(sizes)).backward()
            done += len(own)
        if kind == "clip":
            script.clip(model)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if kind == "phases" and done == len(loader):
            optimizers = script.next_phase(model)
        for scheduler in schedulers if kind == "schedule" else ():
            for _ in pushes:
                scheduler.step()
    assert done == script.EPOCHS * len(loader)
    for learner in range(2):
        trained: dict[str, Any] = torch.load(tmp_path / f"{learner}.pt", weights_only=True)
        for name, expected in model.state_dict().items():
            torch.testing.assert_close(trained[name], expected, rtol=0, atol=1e-10)


@pytest.mark.slow
def test_each_accumulated_batch_reaches_the_model_although_a_learner_is_killed(tmp_path: Path) -> None:
    train(tmp_path, "3", str(tmp_path / "killed"), script=SCRIPT.with_name("accumulating.py"))
    assert load_file(tmp_path / "run" / "model.safetensors")["weight"].min() > 0
    pushes = [e["contribution"] for e in read_events(tmp_path / "run") if e["type"] == "ContributionAccepted"]
    assert all(push["tokens"] == len(list(ids_in(Span(*span) for span in push["ended"]))) for push in pushes)


def test_a_guard_that_only_the_fast_learner_reaches_costs_no_step(tmp_path: Path) -> None:
    train(tmp_path, script=SCRIPT.with_name("guarded.py"), strategy="decoupled")
    merged = [unit for pushes in rounds(tmp_path) for units in pushes for unit in units]
    assert len(merged) == len(set(merged)) == 4 * 40


@pytest.mark.parametrize("strategy", ["sync", pytest.param("sync until rounds=10; decoupled", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "argv", [("torch.Generator",), ("numpy.Generator", "log"), ("torch",), ("numpy", "log")], ids=" ".join
)
def test_learners_that_draw_the_same_batches_are_found(tmp_path: Path, strategy: str, argv: tuple[str, ...]) -> None:
    same = train(tmp_path, *argv, script=SCRIPT.with_name("own_batches.py"), strategy=strategy)
    assert same == (["learner-0", "learner-1"] if "Generator" in argv[0] else [])


@pytest.mark.parametrize(
    "kind", ["schedule", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("muon", "scaler", "fused"))]
)
def test_a_learner_that_was_killed_comes_back_with_the_state_of_the_other_one(tmp_path: Path, kind: str) -> None:
    train(tmp_path, kind, str(tmp_path), script=SCRIPT.with_name("equal.py"))
    first, second = (dict(map(str.split, (tmp_path / f"{n}.txt").read_text().splitlines())) for n in range(2))
    common = first.keys() & second.keys()
    assert len(common) > 20 and all(first[version] == second[version] for version in common)


def test_a_script_may_change_the_default_device(tmp_path: Path) -> None:
    train(tmp_path, script=SCRIPT.with_name("default_device.py"), strategy="decoupled")
    assert (load_file(tmp_path / "run" / "model.safetensors")["1.weight"] < 0.9).all()
