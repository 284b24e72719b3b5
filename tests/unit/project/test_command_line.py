"""What the command `plesio` reads from its command line, and what its help shows."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from plesio.cli import launch
from plesio.cli.main import app, main
from plesio.cli.script_output import ScriptOutput
from plesio.cli.table import LiveTable
from plesio.errors import UserError
from plesio.training.launch.gpus import share_of
from plesio.version import VERSION


def test_the_version_is_printed(tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    assert typed_in(tmp_path, "--version") == f"plesio {VERSION}\n"


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["run"], "plesio run --learners 2 train.py"),
        (["run", "--learner", "2", "train.py"], "--learners"),
        (["run", "--strateyg=sync", "train.py"], "--strategy"),
        (["run", "train.py", "--learners", "2"], "write --learners before train.py"),
        (["run", "train.py", "--web"], "write --web before train.py"),
        (["run", "train.py", "--until-tokens=2"], "write --until-tokens before train.py"),
        (["run", "pkg.train"], "write `-m pkg.train`"),
        (["run", "-m", "pkg.trian"], "module 'pkg.trian' is neither in"),
        (["run", "-m", "pkg/train.py"], "module 'pkg/train.py' is neither in"),
        (["join"], "plesio join HOST:PORT --token-file token train.py"),
    ],
)
def test_a_mistyped_line_is_refused_with_the_right_one(
    words: list[str], hint: str, tmp_path: Path, typed_in: Callable[..., Any]
) -> None:
    (tmp_path / "train.py").write_text("print('trains')\n")
    (tmp_path / "pkg").mkdir()
    (tmp_path / "pkg" / "train.py").write_text("print('trains')\n")
    assert hint in " ".join(typed_in(tmp_path, *words, code=2).split())
    assert not (tmp_path / "runs").exists()


def test_help_shows_every_word_of_every_option(
    tmp_path: Path, typed_in: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rich would take a word in brackets, such as the extra in `pip install 'plesio[http]'`, for a style."""
    monkeypatch.setenv("COLUMNS", "1000")
    for name, command in get_command(app).commands.items():  # type: ignore[attr-defined]
        shown = re.sub(r"[\s│]+", " ", typed_in(tmp_path, name, "--help"))
        for option in command.params:
            text = getattr(option, "help", None) or ""
            assert text.replace("\\[", "[") in shown, (name, option.name)


def test_each_learner_gets_one_gpu_in_turn() -> None:
    found = [share_of(learner, ("2", "5", "7")).get("CUDA_VISIBLE_DEVICES") for learner in range(4)]
    assert found == ["2", "5", "7", "2"]
    assert share_of(1, ("0",)) == share_of(1, ()) == {}


def test_a_very_long_traceback_is_not_printed_either(tmp_path: Path) -> None:
    output = ScriptOutput(log := tmp_path / "learner-0.log")
    Path(f"{log}.error").touch()
    long = "x" * 2**21
    log.write_text(f"{long}\nepoch 1\nTraceback (most recent call last):\nTypeError: {long}\n\x1b[31mfrom a guest\n")
    assert output.new_lines()[1:] == ["epoch 1"] and not output.new_lines()


def test_the_output_of_a_script_is_printed_without_progress_bars_and_its_last_traceback(tmp_path: Path) -> None:
    log = tmp_path / "learner-0.log"
    log.write_text("an earlier run\n")
    output = ScriptOutput(log)
    assert output.new_lines() == []
    with log.open("a") as file:
        file.write(" 0%|\r50%|\r100%| done\nepoch 1\nepo")
        file.flush()
        assert output.new_lines() == ["100%| done", "epoch 1"]
        file.write("ch 2\nTraceback (most recent call last):\n  ...\nValueError: caught\n")
        file.flush()
        assert len(output.new_lines()) == 4
        Path(f"{log}.error").touch()
        file.write("epoch 3\nTraceback (most recent call last):\n  ...\n")
    assert output.new_lines() == ["epoch 3"]
    log.write_text("a new log\n")
    assert output.new_lines() == ["a new log"]


def test_debug_before_the_command_shows_the_traceback_and_after_the_script_it_belongs_to_the_script(
    tmp_path: Path, typed_in: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[tuple[str, ...]] = []
    monkeypatch.setattr(launch, "execute", lambda spec, *_, **__: given.append(spec.argv))
    (tmp_path / "train.py").touch()
    typed_in(tmp_path, "run", "train.py", "--debug", "-m", "x")
    assert given == [("--debug", "-m", "x")]
    monkeypatch.setattr(sys, "argv", ["plesio", "--debug", "run", "missing.py"])
    with pytest.raises(UserError):
        main()


def test_only_the_thread_that_prints_draws_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread of rich would sometimes erase a line that the script has printed."""
    monkeypatch.setenv("FORCE_COLOR", "1")  # so that rich takes the output for a terminal
    threads = threading.active_count()
    with LiveTable("a run") as table:
        assert table.console.is_terminal and table.live.is_started
        assert threading.active_count() == threads
