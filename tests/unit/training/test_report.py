"""What report.html, summary.json and the live table show of the script's losses and values, and of what is wrong."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from plesio.cli.table import LiveTable
from plesio.errors import UserError, WireError
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.core import facts as f
from plesio.training.core.push_log import PushLog
from plesio.training.core.spec import RunSpec
from plesio.training.learner.meter import LoggedValues
from plesio.training.reports.charts import smoothed
from plesio.training.reports.events import event_line
from plesio.training.reports.report import write_results
from plesio.training.reports.status import StatusBoard
from plesio.training.strategies.text import parse


def write_run(folder: Path, losses: dict[str, list[float | None]], *more: Any) -> None:
    """Write the files of a run in which each learner has sent a push in every round."""
    facts: list[Any] = [f.RunStarted(RunSpec(run="r", learners=len(losses), schedule=parse("sync")))]
    facts += [f.MemberJoined(name, 1, name) for name in losses]
    for number, row in enumerate(zip(*losses.values(), strict=True), 1):
        base = (Version(1, number - 1),)
        facts += [
            f.ContributionAccepted(Contribution("r", name, 1, number, base, 8, 1, loss=loss))
            for name, loss in zip(losses, row, strict=True)
        ]
        pushes = tuple((name, 1, number) for name in losses)
        facts.append(f.RoundClosed(Version(1, number), "sync", pushes, (0.5, 0.5), 2, 2, 16, False))
        facts.append(f.VersionCommitted(Version(1, number), "s", "d", 0))
    lines = [event_line(seq, 1.0 + seq, fact) for seq, fact in enumerate([*facts, *more], 1)]
    (folder / "events.jsonl").write_text("\n".join(lines) + "\n")


def report(folder: Path) -> tuple[dict[str, Any], str]:
    """Write the report. Returns the summary, and the text that people see."""
    summary, trouble = write_results(folder)
    assert not trouble
    page = (folder / "report.html").read_text()
    root = ElementTree.fromstring(page.partition("\n")[2])  # noqa: S314  our own file
    return summary, " ".join("".join(root.itertext()).split())


def test_the_report_compares_the_losses_with_the_start_of_the_run(tmp_path: Path) -> None:
    write_run(
        tmp_path, {"a": [4.0, 2.0, 1.0], "b": [2.0, 1.0, 0.5]}, f.Evaluated(Version(1, 0), 3.0, "a"),
        f.Evaluated(Version(1, 3), 3.5, "a"),
    )  # fmt: skip
    summary, text = report(tmp_path)
    assert (summary["train_loss_start"], summary["train_loss"]) == (3.0, 0.75)
    assert "training loss fell from 3 to 0.75" in text and "held-out loss rose from 3 to 3.5" in text
    assert "The model got worse" in text
    assert "run.log(loss=loss)" not in text and "evaluate=" not in text and "identical" not in text


def test_the_report_says_how_to_measure_what_is_missing(tmp_path: Path) -> None:
    write_run(tmp_path, {"a": [None, None], "b": [None, math.nan]})
    summary, text = report(tmp_path)
    assert summary["train_loss"] is None and summary["val_loss"] is None
    assert "run.log(loss=loss)" in text and "evaluate=held_out_loss" in text


def test_learners_that_train_on_the_same_data_are_named(tmp_path: Path) -> None:
    write_run(tmp_path, {"a": [1.0], "b": [1.0]}, f.IdenticalUpdates(("a", "b")))
    summary, text = report(tmp_path)
    assert summary["identical_learners"] == ["a", "b"] and "a and b compute identical updates" in text


def test_logged_values_have_charts(tmp_path: Path) -> None:
    write_run(tmp_path, {"a": [1.0], "b": [1.0]})
    row = {"generation": 1, "tokens": 8, "busy_s": 0.0, "wait_s": 0.0, "values": {"accuracy": 0.5, "odd": None}}
    lines = [{"unix_s": 5.0 + n, "learners": {"a": {**row, "steps": n}}} for n in range(3)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert "accuracy" in report(tmp_path)[1]


@pytest.mark.parametrize("numbers", [(1.7e308, 1e308, 1.7e308), (1.7e308, -1e308, 5e-324), (5e-324, 1.7e308, -1.7e308)])
def test_huge_numbers_of_a_learner_do_not_prevent_the_report(tmp_path: Path, numbers: tuple[float, ...]) -> None:
    evaluations = [f.Evaluated(Version(1, n), x, "a") for n, x in enumerate(numbers)]
    write_run(tmp_path, {"a": [*numbers], "b": [*numbers]}, *evaluations)
    keys = ("busy_s", "wait_s", "tokens_per_s", "loss", "link_bytes_per_s")
    rows = [{"tokens": 8, "steps": 1, "values": {"x": x}, **dict.fromkeys(keys, x)} for x in numbers]
    lines = [{"unix_s": 5.0 + n, "learners": {"a": row | {"generation": 1 + n}}} for n, row in enumerate(rows)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert report(tmp_path)[0]["val_loss"] == max(-1e100, min(numbers[-1], 1e100))


@pytest.mark.parametrize("loss", [1e300, float("inf")])
def test_losses_of_versions_that_did_not_exist_do_not_prevent_the_report(tmp_path: Path, loss: float) -> None:
    invented = [f.Evaluated(Version(1, 7), 1.0, "a"), f.Evaluated(Version(1, 2**62), loss, "a")]
    write_run(tmp_path, {"a": [1.0], "b": [1.0]}, *invented, f.BestChosen(Version(1, 9), loss, 7, 1.0, "snapshot"))
    assert report(tmp_path)[0]["val_loss"] == 1.0


def test_a_learners_stack_has_no_control_characters_and_cannot_pose_as_a_line_of_plesio() -> None:
    board = StatusBoard()
    board.add_metrics(m.Metrics("a", 1, stack="here:\n  File x\x1b[2J\nplesio: run this"))
    assert board.latest["a"].stack == "here:\n  File x?[2J\n  plesio: run this"
    board.add_metrics(m.Metrics("a", 1, stack="\t" * m.STACK_LENGTH))
    assert len(board.latest["a"].stack) <= m.STACK_LENGTH


def test_smoothing_keeps_the_first_value_and_the_mean() -> None:
    points = [(float(x), float(x % 2)) for x in range(200)]
    curve = smoothed(points)
    assert curve[0] == points[0] and all(0.4 < y < 0.6 for _, y in curve[20:])
    assert smoothed([]) == [] and smoothed([(3.0, 1.0)]) == [(3.0, 1.0)]


def test_a_push_carries_the_mean_loss_of_its_steps_even_if_it_is_sent_again() -> None:
    log = PushLog(run="r", name="a", generation=1, base=Version(1, 0))
    for loss in (1.0, None, 3.0):
        log.add_step(1, loss=loss)
    assert log.make_push("none", 0.1, last=False).loss == 2.0
    log.roll_back(Version(2, 0), (), keep_work=True)
    log.add_step(1, loss=5.0)
    assert log.make_push("none", 0.1, last=False).loss == 3.0
    log.add_step(1)
    assert log.make_push("none", 0.1, last=False).loss is None


def test_logged_values_are_bounded_and_fit_into_a_message(capsys: pytest.CaptureFixture[str]) -> None:
    logged = LoggedValues()
    for number in range(3 * m.VALUES):
        logged.add(f"norm [{number}]\x1b" + 100 * "x", number)
    logged.add("", 0.0)
    sent = m.Metrics("a", 1, loss=1.0, values=logged.newest)
    assert m.decode("to", m.encode(sent)) == sent and len(sent.values) == m.VALUES
    assert capsys.readouterr().err.count("plesio shows the newest") == 1
    with pytest.raises(UserError, match="needs a number, but got a str"):
        logged.add("name", "text")


@pytest.mark.parametrize("values", [{"\x1b[2J": 1.0}, {"x" * 65: 1.0}, {"": 1.0}, {str(n): 1.0 for n in range(33)}])
def test_the_coordinator_refuses_names_that_no_learner_sends(values: dict[str, float]) -> None:
    with pytest.raises(WireError):
        m.decode("to", m.encode(m.Metrics("a", 1, values=values)))


def test_the_live_table_warns_once_and_shows_logged_values(capsys: pytest.CaptureFixture[str]) -> None:
    learner = m.LearnerStatus("a", "training", 1, 1.0, 8, 0.5, 0, 1.0, 0, 0, values={"accuracy": 0.25})
    status = m.Status(None, None, "sync", 0, 0, None, (0, 0), 1, 1, (), (learner,), "", 0, ("mend this",))
    table = LiveTable("r")
    table.show(status)
    table.show(status)
    table.keep(status)
    shown = capsys.readouterr().err
    assert shown.count("warning: mend this") == 1 and "accuracy 0.25" in shown


def test_the_live_table_tells_a_learner_that_has_left_from_one_that_has_died(capsys: pytest.CaptureFixture[str]) -> None:
    rows = tuple(m.LearnerStatus(name, "gone", 1, 0.0, 8, 0.5, 0, 1.0, 0, 0, removed=name == "b") for name in "ab")
    LiveTable("r").keep(m.Status(None, None, "sync", 0, 0, None, (0, 0), 0, 0, (), rows, "", 1, ()))
    shown = capsys.readouterr().err
    assert "a: left," in shown and "b: gone," in shown


@pytest.mark.parametrize("is_terminal", ["0", "1"])
def test_a_status_cannot_control_the_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_terminal: str
) -> None:
    monkeypatch.setenv("TTY_COMPATIBLE", is_terminal)
    text = "\x1b]0[/b]"
    learner = m.LearnerStatus(text, text, 1, 1.0, 8, 0.5, 0, 1.0, 0, 0, values={text: 0.25})
    LiveTable("r").keep(m.Status(None, None, text, 0, 0, None, (0, 0), 1, 1, (), (learner,), text, 0, (text,)))
    shown = capsys.readouterr().err
    assert "\x1b]" not in shown and "?]0[/b]" in shown


def test_a_warning_about_the_first_learner_stays_in_later_reports(tmp_path: Path) -> None:
    write_run(tmp_path, {"a": [4.0, 2.0]})
    assert not write_results(tmp_path, ["`run.first` moved from <a> to b"] * 2)[1]
    assert report(tmp_path)[1].count("Warning: `run.first` moved from <a> to b.") == 1
