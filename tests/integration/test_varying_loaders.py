"""Loaders whose epochs differ in length, loaders that take turns, and loaders whose workers die, with real processes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from safetensors.torch import load_file

from plesio.errors import UserError
from plesio.training.core.spec import RunSpec
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.reports.events import read_events
from plesio.training.strategies.text import parse

SCRIPT = Path(__file__).parents[1] / "scripts" / "varying.py"
STAGES = SCRIPT.with_name("loaders_in_turn.py")


def train(
    tmp_path: Path, strategy: str, learners: int, *argv: str, script: Path = SCRIPT
) -> tuple[list[bool], int, list[str]]:
    """Return whether each sample is in the model, the number of accepted samples, and the command's messages."""
    argv, run_dir, said = (str(tmp_path), *argv), tmp_path / "run", []
    spec = RunSpec(run="varying", learners=learners, schedule=parse(strategy), script=str(script), argv=argv)
    run_dir.mkdir()
    supervisor = Supervisor(Plan(spec=spec, run_dir=run_dir, token="0" * 32), lambda status: None, said.append)
    asyncio.run(asyncio.wait_for(supervisor.run(), 180))
    pushes = [e["contribution"] for e in read_events(run_dir) if e["type"] == "ContributionAccepted"]
    trained = load_file(run_dir / "model.safetensors")["weight"].flatten() > 0
    return trained.tolist(), sum(push["tokens"] for push in pushes), said


@pytest.mark.parametrize("strategy", ["sync", "localsgd(every=3)"])
def test_each_sample_is_trained_once_although_epochs_differ_in_length(tmp_path: Path, strategy: str) -> None:
    trained, samples, _ = train(tmp_path, strategy, 2)
    assert trained == [True] * 90 + [False] * 30 + [True] * 30  # the fourth epoch has no batch
    assert samples == 120


@pytest.mark.parametrize("method", ["fork", pytest.param("forkserver", marks=pytest.mark.slow)])
@pytest.mark.parametrize("fault", ["killed", pytest.param("killed-while-sending", marks=pytest.mark.slow)])
def test_a_learner_restarts_if_a_signal_kills_the_worker_of_its_loader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, method: str
) -> None:
    monkeypatch.setenv("START_METHOD", method)  # forkserver is the default since Python 3.14
    trained, samples, said = train(tmp_path, "sync", 1, fault)
    assert (trained, samples) == ([True] * 30, 30)
    assert "learner-0 ended (signal SIGKILL); restarting it" in said
    assert "a signal has killed a DataLoader's worker" in (tmp_path / "run" / "logs" / "learner-0.log").read_text()


@pytest.mark.slow
def test_a_worker_that_imports_the_training_names_the_missing_guard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("START_METHOD", "forkserver")
    with pytest.raises(UserError):
        train(tmp_path, "sync", 1, "no-guard")
    assert 'put the training under `if __name__ == "__main__":`' in (tmp_path / "run" / "logs" / "learner-0.log").read_text()


def test_an_exception_in_the_worker_of_a_loader_ends_the_run(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="a sample is damaged"):
        train(tmp_path, "sync", 1, "raises")
    run_dir = tmp_path / "run"
    secrets = [b"a sample is damaged", *(e["incarnation"].encode() for e in read_events(run_dir) if "incarnation" in e)]
    public = [path for path in run_dir.rglob("*") if path.is_file() and path.stat().st_mode & 0o077]
    assert len(secrets) > 1 and not [path for path in public if any(x in path.read_bytes() for x in secrets)]


@pytest.mark.parametrize(("strategy", "kind"), [("sync", "together"), ("localsgd(every=2)", "later")])
def test_loaders_in_turn_are_trained_in_order_and_completely_although_a_learner_is_killed(
    tmp_path: Path, strategy: str, kind: str
) -> None:
    trained, samples, said = train(tmp_path, strategy, 2, kind, script=STAGES)
    assert (trained, samples) == ([True] * 144, 144)
    assert any("ended (signal SIGKILL)" in line for line in said)


def test_a_restarted_learner_skips_the_missed_steps_only_once_if_streams_take_turns(tmp_path: Path) -> None:
    trained, _, said = train(tmp_path, "localsgd(every=1)", 1, "streams", script=STAGES)
    assert trained == [True] * 144
    assert any("ended (signal SIGKILL)" in line for line in said)


@pytest.mark.parametrize("made", ["before", "later"])
def test_the_schedule_of_a_second_phase_keeps_its_pace_after_a_restart(tmp_path: Path, made: str) -> None:
    _, samples, said = train(tmp_path, "localsgd(every=1)", 1, made, script=SCRIPT.with_name("two_phases.py"))
    assert samples == 80 and any("ended (signal SIGKILL)" in line for line in said)
