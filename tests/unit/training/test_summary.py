"""summary.json, from events and metrics."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from plesio.cli.launch import RunOptions, _closing_lines
from plesio.training.reports.history import fold
from plesio.training.reports.summary import summarise


def joined(generation: int, incarnation: str) -> dict[str, Any]:
    at = float(generation)
    return {"type": "MemberJoined", "unix_s": at, "name": "a", "generation": generation, "incarnation": incarnation}


def sample(generation: int, busy_s: float) -> dict[str, Any]:
    return {"unix_s": 10.0 + busy_s, "learners": {"a": {"generation": generation, "busy_s": busy_s, "wait_s": 0.0}}}


def test_the_counters_of_a_process_that_joins_again_go_on() -> None:
    events = [joined(1, "x"), joined(2, "x.1"), joined(3, "y")]
    metrics = [sample(1, 5.0), sample(2, 9.0), sample(3, 2.0)]
    [learner] = summarise(fold(events), metrics)["learners"]
    assert learner["busy_s"] == 11.0 and learner["restarts"] == 2


def test_a_run_whose_script_took_no_step_does_not_look_like_a_success(tmp_path: Path) -> None:
    summary = {
        "finished": "all scripts ended", "rounds": 8, "tokens": 0, "learners": [{"steps": 0}, {"steps": 0}], "faults": 0,
        "units": {"applied": 4, "reissued": 0, "partial": 0, "lost": 0, "duplicated": 0},
        "effective_participants": {"mean": 2.0}, "recovery_s": [], "wall_s": 6.0, "best_version": None, "incidents": [],
        "identical_learners": [], "learners_with_other_samples": [], "first_learner_died": False,
    }  # fmt: skip
    assert any("has not called `optimizer.step()`" in line for line in _closing_lines(summary, tmp_path, RunOptions()))


def test_the_last_lines_name_the_file_of_each_model(tmp_path: Path) -> None:
    for name in ("model", "model-1", "model-00001-of-00002"):
        (tmp_path / f"{name}.safetensors").touch()
    lines = _closing_lines(summarise(fold([joined(1, "x")]), []), tmp_path, RunOptions())
    assert [Path(x).stem for x in lines if x.startswith("model:")] == ["model", "model-1"]


def test_the_last_lines_name_a_learner_with_other_samples_and_the_mend(tmp_path: Path) -> None:
    summary = summarise(fold([joined(1, "x"), {"type": "OtherSamples", "unix_s": 2.0, "learners": ["a"]}]), [])
    lines = _closing_lines(summary, tmp_path, RunOptions())
    (line,) = (line for line in lines if line.startswith("warning: a and the process that began the run"))
    assert "Held-out" in line and "fixed seed" in line


@pytest.mark.parametrize(("reason", "faults"), [("left", 0), (None, 2)])
def test_a_resume_is_a_fault_only_after_a_crash_and_its_pause_does_not_count(reason: str | None, faults: int) -> None:
    spans = {"returned": [], "partial": []}
    ended = [{"type": "MemberEnded", "unix_s": 1.0, "name": "a", "generation": 1, "reason": reason, **spans}]
    events = [
        {"type": "CoordinatorStarted", "unix_s": 0.5, "by_user": True},
        {"type": "RunStarted", "unix_s": 0.5, "spec": {"run": "r"}},
        joined(1, "x"),
        *(ended if reason else ()),
        {"type": "CoordinatorStarted", "unix_s": 100.0, "by_user": True},
        {"type": "RolledBack", "unix_s": 102.0, "to": [1, 0], "reheld": [], "voided": [], **spans},
    ]
    summary = summarise(fold(events), [])
    assert (summary["faults"], summary["wall_s"]) == (faults, 2.5)


@pytest.mark.parametrize(("by_user", "recovery_s"), [(True, []), (False, [1120.0])])
def test_a_learner_that_comes_back_only_with_a_resume_has_no_recovery_time(by_user: bool, recovery_s: list[float]) -> None:
    lost = {"type": "MemberEnded", "unix_s": 2.0, "name": "a", "generation": 1, "reason": "silent"}
    events = [
        joined(1, "x"),
        {**lost, "returned": [], "partial": []},
        {"type": "CoordinatorStarted", "unix_s": 1120.0, "by_user": by_user},
        {**joined(2, "y"), "unix_s": 1122.0},
    ]
    summary = summarise(fold(events), [])
    assert (summary["faults"], summary["recovery_s"]) == (1, recovery_s)


def test_the_command_that_continues_a_run_keeps_its_address_and_its_tls(tmp_path: Path) -> None:
    summary, options = summarise(fold([joined(1, "x")]), []), RunOptions(listen="0.0.0.0:7", tls="a,b,c")
    assert _closing_lines(summary, tmp_path, RunOptions())[-1] == f"continue: plesio resume {tmp_path}"
    assert _closing_lines(summary, tmp_path, options)[-1].endswith(f"{tmp_path} --listen 0.0.0.0:7 --tls a,b,c")


def test_the_closing_lines_repeat_a_setback_if_the_run_ends_worse_than_it_began(tmp_path: Path) -> None:
    summary = summarise(fold([joined(1, "x")]), []) | {"setbacks": ["the loss has risen"], "train_loss_start": 1.5}
    for loss, warns in ((11.8, True), (0.1, False)):
        lines = _closing_lines(summary | {"train_loss": loss}, tmp_path, RunOptions())
        assert ("warning: the loss has risen" in lines) == warns


@pytest.mark.parametrize("was_first", [True, False])
@pytest.mark.parametrize("reason", ["killed", "replaced", "silent", "exited", "hung", "left", "rejoined"])
def test_only_the_first_learners_death_can_damage_the_scripts_files(reason: str, was_first: bool, tmp_path: Path) -> None:
    ended = {"type": "MemberEnded", "unix_s": 2.0, "name": "a", "generation": 1, "returned": [], "partial": []}
    summary = summarise(fold([joined(1, "x"), ended | {"reason": reason, "was_first": was_first}]), [])
    warns = any("if it was saving a file" in line for line in _closing_lines(summary, tmp_path, RunOptions()))
    assert warns == (was_first and reason not in ("hung", "left", "rejoined"))
