"""The page's views stay right for long, damaged and hostile runs."""

from __future__ import annotations

import html
import json
import math
import os
import re
from pathlib import Path

import pytest

import plesio
from plesio.records import Version
from plesio.training.core import facts as f
from plesio.training.launch.run_lock import POOLED_FILE
from plesio.training.reports import follower_values, samples
from plesio.training.reports.spans import SpanLog
from plesio.training.tracing import Kind, Timings
from plesio.web.page.run_files import MAX_SAMPLES, WatchedRun
from plesio.web.page.run_view import run_view, speed_curve
from plesio.web.page.settings import PageSettings
from plesio.web.page.timeline import BINS, SpanBins
from plesio.web.page.views import PageViews, ViewAddress
from tests.unit.training.test_report import report, write_run

HOSTILE = "<img src=x>"


def test_the_timeline_of_a_long_run_stays_small_and_keeps_its_shares() -> None:
    whole, recent = SpanBins(whole=True), SpanBins(whole=False)
    for second in range(7000):
        for bins in (whole, recent):
            bins.add("a", "computes", second, second + 0.75)
    assert whole.shares("a", "computes")[:-1] == pytest.approx([0.75] * whole.last) and whole.first == 0
    assert sum(recent.shares("a", "computes")) == pytest.approx(0.75 * BINS, abs=1)
    assert all(len(bins.spent_s["a", "computes"]) <= 2 * BINS for bins in (whole, recent))


def test_each_span_counts_once_although_its_file_is_replaced_and_a_clock_is_wrong(tmp_path: Path) -> None:
    run, log = WatchedRun(tmp_path), SpanLog(tmp_path, rotate_bytes=500)
    run.history.started_unix_s = 1000.0
    for second in range(40):
        log.append("a", 1, Timings(1000.0 + second, ((Kind.COMPUTE, 0, 500_000, 0),)))
        if second % 3 == 0:
            run.read_details(1100.0)
    log.append("a", 1, Timings(1e18, ((Kind.COMPUTE, 0, 500_000, 0),)))
    run.read_details(1100.0)
    assert sum(run.timelines["whole"].spent_s["a", "computes"].values()) == pytest.approx(20.0)


def test_thousands_of_spans_that_cover_the_whole_run_count_as_one(tmp_path: Path) -> None:
    run = WatchedRun(tmp_path)
    run.history.started_unix_s = 1000.0
    SpanLog(tmp_path).append("guest", 1, Timings(1.0, ((Kind.COMPUTE, 0, 2**62, 0),) * 8000))
    run.read_details(1100.0)
    assert sum(run.timelines["whole"].spent_s["guest", "computes"].values()) == pytest.approx(100.0)


def test_the_samples_of_a_long_run_are_thinned_and_keep_the_newest(tmp_path: Path) -> None:
    run, log = WatchedRun(tmp_path), samples.SampleLog(tmp_path)
    for second in range(5000):
        log.append(json.dumps({"unix_s": second, "learners": {"a": {"generation": 1}}}))
    run.read_details(0.0)
    assert MAX_SAMPLES / 4 < len(run.metrics) <= MAX_SAMPLES and run.metrics[-1]["unix_s"] == 4999


def test_a_damaged_run_hides_no_other_and_names_are_escaped(tmp_path: Path) -> None:
    for name in ("damaged", HOSTILE):
        (tmp_path / name).mkdir()
        (tmp_path / name / "run.json").touch()
    (tmp_path / "damaged/events.jsonl").write_text('{"type": "RoundClosed", "unix_s": 1}\n')
    views = PageViews(PageSettings(key="", listener=-1, link_command="", runs=(str(tmp_path),)))
    for _ in range(2):
        listed = views.write(ViewAddress("view=runs"))["content"]
        assert "unreadable" in listed and "starting" in listed and "&lt;img src=x&gt;" in listed
    assert "damaged" in views.write(ViewAddress("view=run&name=damaged"))["content"].partition('class="warning"')[2]
    for view in ("runs", "compare", "run", "pool", HOSTILE):
        assert HOSTILE not in str(views.write(ViewAddress(f"view={view}&name={HOSTILE}")))
    assert "shows nothing" in views.write(ViewAddress("view=run&name=../damaged"))["content"]


@pytest.mark.parametrize("view", ["run", "pool", "tasks", "task", "compare", "other"])
def test_a_link_from_another_site_cannot_put_its_text_on_the_page(tmp_path: Path, view: str) -> None:
    with plesio.connect(folder=tmp_path / "pool", workers=1):
        views = PageViews(PageSettings(key="", listener=-1, link_command="", pools=(str(tmp_path / "pool"),)))
        for name in ("pool", "curl evil"):
            rest = "&".join(f"{key}=curl evil" for key in ("id", "state", "run", "window"))
            assert "curl evil" not in str(views.write(ViewAddress(f"view={view}&name={name}&{rest}")))
        for pool in views.pools.values():
            pool.close()


def view_of(folder: Path, query: str) -> str:
    """Return a view of the runs in a folder."""
    for run in folder.iterdir():
        (run / "run.json").touch()
    views = PageViews(PageSettings(key="", listener=-1, link_command="", runs=(str(folder),)))
    content = views.write(ViewAddress(query))["content"]
    assert "the page has failed" not in content
    return content


@pytest.fixture
def run(tmp_path: Path) -> Path:
    (tmp_path / "a").mkdir()
    return tmp_path / "a"


def test_the_values_that_followers_log_are_charted(run: Path) -> None:
    write_run(run, {"x": [2.0, 1.0]})
    assert "Measured by followers" not in view_of(run.parent, "view=run&name=a")
    for version in (1, 2):
        follower_values.add(run, version, {"accuracy": version / 4, HOSTILE: 1.0})
    view = view_of(run.parent, "view=run&name=a")
    assert "Measured by followers: accuracy" in view and HOSTILE not in view


def test_a_loss_that_is_not_finite_is_shown_until_a_finite_one_follows(run: Path) -> None:
    write_run(run, {"x": [2.0, math.nan, None]}, f.Evaluated(Version(1, 3), math.nan, "x"))
    view = view_of(run.parent, "view=run&name=a")
    assert all(f"{name} loss</dt><dd>NaN or Inf" in view for name in ("Training", "Held-out"))
    assert "not been measured" not in view and view_of(run.parent, "view=runs").count("NaN or Inf") == 2
    assert "the newest training loss of x and the newest held-out loss are NaN or infinite" in report(run)[1]
    evaluations = f.Evaluated(Version(1, 1), math.inf, "x"), f.Evaluated(Version(1, 2), 1.0, "x")
    write_run(run, {"x": [math.nan, 2.0]}, *evaluations)
    assert "NaN" not in view_of(run.parent, "view=run&name=a") + report(run)[1]


@pytest.mark.parametrize("spike", [[1.7e308] * 400, [1.7e308, -1.7e308] * 20, [1e307, 1e307, -1e307]], ids=len)
def test_a_huge_loss_breaks_no_chart_and_changes_no_later_loss(spike: list[float], run: Path) -> None:
    write_run(run, {"x": [1.0, *spike, *[3.0] * 50]})
    assert report(run)[0]["train_loss"] == 3.0
    for query in ("view=run&name=a", "view=compare"):
        assert not re.search(r"\b(nan|inf)\b", view_of(run.parent, query))


def test_empty_lines_of_metrics_and_spans_are_ignored(run: Path) -> None:
    write_run(run, {"x": [None]}, f.RunFinished(Version(1, 1), "done"))
    for name in ("metrics.jsonl", "spans.jsonl"):
        (run / name).write_text('{"unix_s": 1}\n{}\n')
    assert "The run has no training loss" in view_of(run.parent, "view=run&name=a")


def test_a_folder_whose_name_is_not_utf8_has_a_working_link(run: Path) -> None:
    write_run(run, {"x": [1.0]})
    run.rename(run.with_name(os.fsdecode(b"caf\xe9")))
    (query,) = re.findall(r'href="#(view=run&[^"]*)"', view_of(run.parent, "view=runs"))
    assert "Training loss" in view_of(run.parent, html.unescape(query))


def test_the_page_says_where_a_missing_run_is(tmp_path: Path) -> None:
    assert "folder is gone" in view_of(tmp_path, "view=run&name=deleted")
    of_pool = PageViews(PageSettings(key="", listener=-1, link_command="", pools=(str(tmp_path / "pool"),)))
    assert f"plesio web {tmp_path}/<" in of_pool.write(ViewAddress("view=runs"))["content"]


def test_a_restart_of_the_coordinator_has_a_mark_in_the_timeline(run: Path) -> None:
    write_run(run, {"x": [1.0]})
    with (run / "events.jsonl").open("a") as file:
        file.write('{"type": "CoordinatorStarted", "unix_s": 2.1}\n' * 2)
    assert re.search(r"<span>coordinator</span>((?!</div>).)*✕", view_of(run.parent, "view=run&name=a"))


def test_the_curve_of_the_speed_reaches_the_newest_round(run: Path) -> None:
    write_run(run, {"x": [1.0] * 120})
    (watched := WatchedRun(run)).read_history(0.0)
    assert speed_curve(watched.history)[-1][0] == watched.history.columns[-1].unix_s - watched.history.started_unix_s


def test_the_page_does_not_advise_to_run_a_pool_members_script_on_this_machine(tmp_path: Path) -> None:
    (tmp_path / POOLED_FILE).touch()
    (run := WatchedRun(tmp_path)).end = ""
    assert "plesio runs resume" in run_view("r", run, "recent", 0.0)
