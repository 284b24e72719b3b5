"""Scripts that change their weights after `optimizer.step()`, with real processes and an odd number of batches."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from safetensors.torch import load_file

from plesio.training.core.spec import RunSpec
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.reports.events import read_events
from plesio.training.strategies.text import parse

SCRIPT = Path(__file__).parents[1] / "scripts" / "edited.py"


def train(folder: Path, case: str, epochs: int | None = None) -> list[float]:
    """Train with two learners. Return the saved weight, and the last weight of each learner."""
    argv = (str(folder), case)
    spec = RunSpec(run="r", learners=2, schedule=parse("sync"), script=str(SCRIPT), argv=argv, epochs=epochs)
    (folder / "run").mkdir()
    supervisor = Supervisor(Plan(spec=spec, run_dir=folder / "run", token="0" * 32), lambda _: None, lambda _: None)

    async def bounded() -> None:
        await asyncio.wait_for(supervisor.run(), 180)

    asyncio.run(bounded())
    saved = load_file(folder / "run" / "model.safetensors")["weight"].item()
    return [saved, *(float((folder / f"weight-{index}").read_text()) for index in range(2))]


@pytest.mark.slow
@pytest.mark.parametrize(("case", "epochs"), [("steady", 4), ("dies", None)])
def test_the_learners_and_the_saved_model_have_the_change_once_for_each_step(
    tmp_path: Path, case: str, epochs: int | None
) -> None:
    weights, expected = train(tmp_path, case, epochs), 0.0
    for _ in range(max(e["version"][1] for e in read_events(tmp_path / "run") if e["type"] == "RoundClosed")):
        expected = 0.9 * (expected + 1)
    assert weights == pytest.approx(3 * [expected])


@pytest.mark.slow
def test_a_learner_that_has_missed_the_first_change_gets_the_weights_of_the_others(tmp_path: Path) -> None:
    saved, *learners = train(tmp_path, "late")
    assert learners == [saved, saved]


@pytest.mark.parametrize(("loop", "strategy"), [("loader", "sync"), ("counter", "localsgd(every=5)")])
def test_weights_that_a_script_loads_after_its_training_are_not_the_runs_model(
    tmp_path: Path, loop: str, strategy: str
) -> None:
    script = str(SCRIPT.with_name("loads_best.py"))
    spec = RunSpec(run="r", learners=1, schedule=parse(strategy), script=script, argv=(loop,))
    supervisor = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="0" * 32), lambda _: None, lambda _: None)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    assert load_file(tmp_path / "model.safetensors")["weight"].item() == pytest.approx(7, abs=0.1)
    assert "measured 2.0" in (tmp_path / "logs/learner-0.log").read_text()


def train_from_start(folder: Path, strategy: str, learners: int, case: str, epochs: int | None = None) -> tuple[float, str]:
    """Return the saved weight, and the command's messages."""
    script, said = str(SCRIPT.with_name("initializes_late.py")), []
    argv = (str(folder), case)
    spec = RunSpec(run="r", learners=learners, schedule=parse(strategy), script=script, argv=argv, epochs=epochs)
    supervisor = Supervisor(Plan(spec=spec, run_dir=folder, token="0" * 32), lambda _: None, said.append)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    return load_file(folder / "model.safetensors")["weight"].item(), "\n".join(said)


@pytest.mark.parametrize("strategy", ["localsgd(every=2)", "sync"])
def test_a_restarted_learner_does_not_initialize_the_runs_model_again(tmp_path: Path, strategy: str) -> None:
    assert train_from_start(tmp_path, strategy, 1, "dies")[0] == pytest.approx(100 + 12)


@pytest.mark.parametrize("case", ["alike", "different", "noise"])
def test_learners_that_initialize_their_models_differently_after_prepare_are_warned(tmp_path: Path, case: str) -> None:
    _, said = train_from_start(tmp_path, "sync", 2, case)
    assert ("Initialize the model before `prepare`" in said) == (case == "different")


def test_a_last_step_of_lbfgs_is_saved_and_a_strategy_that_merges_it_badly_is_named(tmp_path: Path) -> None:
    weight, said = train_from_start(tmp_path, "diloco(every=2, lr=1, momentum=0.01)", 1, "lbfgs")
    assert abs(weight) < 50 and "LBFGS moves the model far" in said


@pytest.mark.parametrize("case", ["pruned", "rounded"])
def test_a_script_that_prunes_between_epochs_is_warned_of_local_steps(tmp_path: Path, case: str) -> None:
    _, said = train_from_start(tmp_path, "localsgd(every=2)", 1, case)
    assert ("has changed 'weight' between two epochs" in said) == (case == "pruned")


@pytest.mark.parametrize("case", ["pruned", "random"])
def test_learners_that_reset_their_models_differently_are_warned(tmp_path: Path, case: str) -> None:
    _, said = train_from_start(tmp_path, "sync", 2, case)
    assert ("between two epochs, and the change differs" in said) == (case == "random")


@pytest.mark.parametrize("epochs", [1, 3])
def test_a_script_with_more_epochs_than_its_run_is_warned(tmp_path: Path, epochs: int) -> None:
    _, said = train_from_start(tmp_path, "sync", 1, "alike", epochs)
    assert said.count("the script begins a further epoch") == (epochs < 3)


@pytest.mark.parametrize("strategy", ["localsgd(every=1)", "sync"])
@pytest.mark.parametrize("killed_at", [8, 10, 13], ids=["at the reset", "after the reset", "an epoch later"])
def test_a_restarted_learner_resets_the_model_once_for_each_stage(tmp_path: Path, strategy: str, killed_at: int) -> None:
    script = str(SCRIPT.with_name("resets.py"))
    spec = RunSpec(run="r", learners=1, schedule=parse(strategy), script=script, argv=(str(tmp_path), str(killed_at)))
    supervisor = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="0" * 32), lambda _: None, lambda _: None)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    assert (tmp_path / "died").exists()
    assert load_file(tmp_path / "model.safetensors")["weight"].item() == pytest.approx(100 + 2 * 8)


@pytest.mark.parametrize("case", ["weights", "optimizer"])
def test_the_summary_warns_if_a_restarted_script_may_skip_its_epochs_twice(tmp_path: Path, case: str) -> None:
    script = str(SCRIPT.with_name("skips_epochs.py"))
    spec = RunSpec(run="r", learners=1, schedule=parse("sync"), script=script, argv=(str(tmp_path), case))
    supervisor = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="0" * 32), lambda _: None, lambda _: None)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    complete = load_file(tmp_path / "model.safetensors")["weight"].item() == 16
    assert complete == (case == "optimizer")
    assert complete != any("last.pt" in text and "end too early" in text for text in supervisor.lasting_warnings())


@pytest.mark.parametrize("case", ["no notes", pytest.param("always", marks=pytest.mark.slow)])
def test_a_restarted_learner_gets_a_rate_that_the_script_has_lowered_by_hand(tmp_path: Path, case: str) -> None:
    script, strategy = str(SCRIPT.with_name("anneals.py")), parse("localsgd(every=1)")
    spec = RunSpec(run="r", learners=1, schedule=strategy, script=script, argv=(str(tmp_path), case))
    supervisor = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="0" * 32), lambda _: None, lambda _: None)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    assert (tmp_path / "died").exists()
    assert load_file(tmp_path / "model.safetensors")["weight"].item() == pytest.approx(4 * (1 + 0.5 + 0.25 + 0.125 + 0.0625))


def test_no_merge_comes_between_the_steps_of_one_iteration(tmp_path: Path) -> None:
    spec = RunSpec(run="r", learners=1, schedule=parse("diloco(every=1)"), script=str(SCRIPT.with_name("rare_generator.py")))
    supervisor = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="0" * 32), lambda _: None, lambda _: None)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    assert sum(event["type"] == "RoundClosed" for event in read_events(tmp_path)) >= 20
