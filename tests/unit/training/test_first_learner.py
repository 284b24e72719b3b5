"""What a script and its user notice when the first learner dies, or when learners would average a queue."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from plesio.cli.script_output import FirstLearnerOutput
from plesio.processes import launcher
from plesio.processes.child import _is_early
from plesio.processes.launcher import succeeded
from plesio.training.core.effects import SetFirst
from plesio.training.learner.first import TOO_LATE, FirstRole
from plesio.training.prepared.changes import warn_of_queues
from plesio.training.prepared.step_numbers import LAST_SAVE, PeriodicSaves, StepReads
from plesio.training.protocol import TAKES_OVER


@pytest.mark.parametrize("died", [True, False])
def test_a_busy_script_gets_the_role_only_from_a_learner_that_has_died(died: bool) -> None:
    role, message = FirstRole("learner-1"), SetFirst("learner-1", 1, True, died=died)
    role.on_arrival(message, came_late=False, restarted=False)
    assert role.held == died
    role.on_handled(message, came_late=False)
    assert role.held


@pytest.mark.parametrize("terminated", [True, False])
def test_a_successors_handler_of_sigterm_saves_unless_the_former_learners_handler_has(terminated: bool) -> None:
    role = FirstRole("learner-1")
    role.on_arrival(SetFirst("learner-1", 1, True, died=True, terminated=terminated), came_late=False, restarted=False)
    role.on_sigterm()
    assert role.saves != terminated


def test_the_successor_of_an_ended_script_saves_only_after_a_further_step() -> None:
    steps = [60]
    role, ended = FirstRole("learner-1", lambda: steps[0]), SetFirst("learner-1", 1, True, epochs=4)
    told: list[bool] = []
    role.on_change = told.append
    role.on_handled(ended, came_late=False)
    assert role.held and role.adds_nothing and told == [False]
    steps[0] += 1
    role.after_step()
    assert told == [False, True]
    role.on_handled(ended, came_late=False)  # the coordinator repeats this message
    assert role.held and not role.adds_nothing


@pytest.mark.parametrize("last_seen", [True, False, None])
def test_a_role_that_comes_too_late_is_reported(last_seen: bool | None, capsys: pytest.CaptureFixture[str]) -> None:
    role = FirstRole("learner-1")
    role.on_arrival(SetFirst("learner-1", 1, True, died=True), came_late=False, restarted=False)
    role.check_end(last_seen)
    assert (TOO_LATE in capsys.readouterr().err) == (last_seen is False)


@pytest.mark.parametrize(("came_late", "further"), [(True, 0), (True, 36), (False, 36)])
def test_steps_that_no_script_has_saved_are_reported(
    came_late: bool, further: int, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = [60]
    role, ended = FirstRole("learner-1", lambda: steps[0]), SetFirst("learner-1", 2, True, epochs=4)
    role.on_handled(ended, came_late)
    steps[0] += further
    role.on_handled(ended, came_late)  # the coordinator repeats this message
    role.check_end(role.held)
    said = capsys.readouterr().err
    assert ("lack this learner's last 36 steps" in said) if came_late and further else not said


@pytest.mark.parametrize("saw_less", [True, False])
def test_a_restarted_successor_keeps_one_copy_of_each_file_that_it_has_not_saved_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, saw_less: bool
) -> None:
    monkeypatch.setenv("PLESIO_RUN_DIR", str(tmp_path))
    role = FirstRole("learner-1")
    role.on_handled(SetFirst("learner-1", 2, True, saw_less=saw_less), came_late=True)
    for fold in "ab":
        (tmp_path / fold).mkdir()
        (tmp_path / fold / "best.pt").write_text(fold)
    for name in 2 * ("a/best.pt", "b/best.pt", "new.pt"):
        role.keep_copy(str(tmp_path / name))
        (tmp_path / name).write_text("worse")
    assert [copy.read_text() for copy in sorted(tmp_path.glob("replaced/*"))] == (["a", "b"] if saw_less else [])


def test_the_terminal_follows_the_role_but_not_while_a_resumed_run_gathers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    logs = [tmp_path / f"learner-{i}.log" for i in range(2)]
    output = FirstLearnerOutput(logs)

    def shown(index: int, died: bool) -> list[str]:
        name = f"learner-{index}"
        FirstRole(name).on_arrival(SetFirst(name, 2, True, died=died), came_late=True, restarted=True)
        with logs[index].open("a") as log:
            log.write(f"before\n{capsys.readouterr().err}result of {name}\n")
        return output.new_lines()

    assert shown(1, died=False) == []
    assert shown(1, died=True)[1:] == ["result of learner-1"]
    assert shown(0, died=False)[1:] == ["result of learner-0"]


def test_the_terminal_shows_the_learner_that_is_first_after_a_resume(tmp_path: Path) -> None:
    logs = [tmp_path / f"learner-{i}.log" for i in range(2)]
    output = FirstLearnerOutput(logs)
    logs[1].write_text(f"plesio: learner-1 {TAKES_OVER}\nresult\n")
    assert output.new_lines() == []
    output.first = "learner-1"
    assert output.new_lines()[1:] == ["result"]


@pytest.mark.parametrize("loser", [0, 1])
def test_the_terminal_forgets_a_learner_that_was_first_only_while_the_run_gathered(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], loser: int
) -> None:
    logs = [tmp_path / f"learner-{i}.log" for i in range(2)]
    output = FirstLearnerOutput(logs)
    for index, roles in ((loser, (True, False)), (1 - loser, (True,))):
        role = FirstRole(name := f"learner-{index}")
        for first in roles:
            role.on_arrival(SetFirst(name, 2, first), came_late=True, restarted=True)
        logs[index].write_text(f"{capsys.readouterr().err}result of {name}\n")
    output.first = name
    assert output.new_lines()[-1] == f"result of {name}"
    output.first = f"learner-{loser}"  # the first learner's script has ended
    assert output.new_lines() == []


def test_a_learner_that_restarts_after_the_first_script_has_ended_claims_no_role(capsys: pytest.CaptureFixture[str]) -> None:
    FirstRole("learner-0").on_arrival(SetFirst("learner-0", 2, True, epochs=2), came_late=False, restarted=True)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("last", "total", "saves_after_loop", "warns"),
    [(179, 400, False, True), (100, 400, False, True), (179, 400, True, False), (200, 400, False, False),
     (179, 398, False, False)],
)  # fmt: skip
@pytest.mark.parametrize("reads_early", [0, 1])
def test_a_missed_last_checkpoint_is_reported(
    last: int, total: int, saves_after_loop: bool, warns: bool, reads_early: int, capsys: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr("atexit.register", lambda _: None)
    monkeypatch.setattr(succeeded, "is_set", lambda: True)
    engine = SimpleNamespace(exit_requested=False, participant=SimpleNamespace(first=FirstRole("learner-0")))
    script = SimpleNamespace(engine=engine, step_reads=StepReads(), passes=1, steps=total + 2 * reads_early, learners=2)
    saves = PeriodicSaves(script)
    for step in range(1, last + 1):
        script.step_reads.read(step, step)
        script.own_steps = step + reads_early
        if script.step_reads.shown % 100 == 0:
            saves.on_save("periodic.pt")
    script.passes = 0
    if saves_after_loop:
        saves.on_save("last.pt")
    saves.at_exit()
    assert capsys.readouterr().err == f"plesio: {LAST_SAVE.format(last, 200, 100)}\n" * warns


def test_a_queue_is_reported_but_no_statistics(capsys: pytest.CaptureFixture[str]) -> None:
    before = {"queue": torch.zeros(4, 16), "center": torch.zeros(1, 16), "mask": torch.zeros(4, 4)}
    after = {"queue": before["queue"].clone(), "center": torch.ones(1, 16), "mask": before["mask"]}
    after["queue"][:, :2] = 1.0
    warn_of_queues(after, before)
    [line] = capsys.readouterr().err.splitlines()
    assert "'queue'" in line and "persistent=False" in line


@pytest.mark.parametrize(
    ("script", "early"),
    [
        ("def main():\n    pass\nif True:\n    sys.exit(\n        main(),\n    )", False),
        ("def main():\n    sys.exit(0)\nmain()", False),
        ("try:\n    sys.exit(0)\nexcept KeyboardInterrupt:\n    pass", False),
        ("import asyncio\nasync def main():\n    sys.exit(0)\nasyncio.run(main())", False),
        ("try:\n    sys.exit(0)\nexcept KeyboardInterrupt:\n    pass\nelse:\n    save()", True),
        ("def validate():\n    sys.exit(0)\nvalidate()\nsave()", True),
        ("def main():\n    sys.exit(0)\n    save()\nmain()", True),
    ],
)
def test_an_exit_is_early_if_it_skips_lines(script: str, early: bool, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(launcher.terminated, "is_set", lambda: True)
    (path := tmp_path / "script.py").write_text(script)
    with pytest.raises(SystemExit) as end:
        exec(compile(script, path, "exec"), {"sys": sys})
    assert _is_early(end.value.with_traceback(end.tb.tb_next)) == early
