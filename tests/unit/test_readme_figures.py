"""The figures in README follow from all runs in the result files."""

from __future__ import annotations

import json
import math
import operator
import re
from pathlib import Path
from statistics import mean, median
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks/results"
README, MEASUREMENTS = (" ".join((ROOT / x).read_text().split()) for x in ("README.md", "docs/reference/measurements.md"))


def load(pattern: str) -> list[Any]:
    return [json.loads(path.read_text()) for path in sorted(RESULTS.glob(pattern))]


def percent_range(shares: list[float]) -> str:
    return f"{100 * min(shares):.0f} to {100 * max(shares):.0f} %"


def seconds(method: str, mbps: float, files: str = "[!l]*", loss: float = 2.6) -> list[float]:
    """Return the seconds to a loss for each run of a method on a link. By default, the files `longer*` do not count."""
    cells = [cell for file in load(f"links_text*/{files}.json") for cell in file["cells"]]
    curves = [cell["points"] for cell in cells if (cell["method"], cell["mbps"]) == (method, mbps)]
    return [next((point["seconds"] for point in curve if point["loss"] <= loss), math.inf) for curve in curves]


def test_the_ranges_with_kills_come_from_the_same_runs() -> None:
    runs = [file["kills"] for file in load("churn*.json")]
    speed = percent_range([run["killed"]["tokens_of_twin"] for run in runs])
    loss = percent_range([run["killed"]["loss_of_twin"] - 1 for run in runs])
    assert len(runs) == 23
    own, peer = (100 * median(run[name]["tokens_of_twin"] for run in runs) for name in ("killed", "ddp"))
    assert f"partly with other settings, they kept {own:.0f} % and {peer:.0f} % of the tokens" in README
    assert f"In our first 23 runs, plesio kept {speed} of its tokens, and its loss was {loss} higher" in MEASUREMENTS
    assert f"DDP with restarts kept {percent_range([run['ddp']['tokens_of_twin'] for run in runs])}" in MEASUREMENTS
    assert all(run["ddp"]["loss"] < run["killed"]["loss"] for run in runs)
    assert f"In {sum(run['ddp']['loss_of_twin'] < 1 for run in runs)} of them, its loss was even lower than" in MEASUREMENTS


def repeated(method: str, mbps: float) -> list[float]:
    """Return the seconds in each repetition of the whole table. Further runs of single cells would bias a comparison."""
    files = sorted(RESULTS.glob("links_text_again/*.json"))
    return [seconds(method, mbps, x.stem)[0] for x in files if len(json.loads(x.read_text())["cells"]) == 12]


def checked(method: str, mbps: float) -> list[float]:
    """Return the seconds in each repetition of README's table. These came after the repetitions of `repeated`."""
    cells = [cell for file in load("readme_check/table*.json") for cell in file["cells"]]
    found = [x["reached"] for x in cells if (x["method"], x["mbps"]) == (method, mbps)]
    return [x["seconds"] if x else math.inf for x in found]


def cell(times: list[float]) -> str:
    middle, least, most = ("> 70" if x > 70.5 else f"{x:.0f}" for x in (median(times), min(times), max(times)))
    return middle if least == most else f"{middle} ({least} to {most})"


@pytest.mark.parametrize(("page", "times"), [(README, checked), (MEASUREMENTS, repeated)], ids=["README", "first table"])
def test_a_table_has_the_median_and_the_range_of_the_same_repetitions(page: str, times: Any) -> None:
    for row in (
        [("default", mbps) for mbps in (100, 20, 5, 0)],
        [(f"ddp:powersgd{rank}-fp16", mbps) for rank, mbps in ((16, 100), (8, 20), (4, 5))],
        [("script:averaging30", mbps) for mbps in (100, 20, 5)],
        [("script:alone", 0)] * 4,
        [("ddp", 0)],
    ):
        assert f"| {' | '.join(cell(times(*key)) for key in row)} |" in page
        assert all(f"the same {len(times(*key))} repetitions" in page for key in row)


def wins(times: Any, peer: tuple[str, float], mbps: float) -> int:
    """Return in how many repetitions a peer was faster than plesio."""
    return sum(map(operator.lt, times(*peer), times("default", mbps)))


def test_the_comparisons_below_the_table_count_all_repetitions() -> None:
    fast, slow, alone = ("ddp:powersgd16-fp16", 100), ("ddp:powersgd8-fp16", 20), ("script:alone", 0)
    assert f"won {wins(checked, fast, 100)} of the 25 times at 100 Mbit/s, and {wins(checked, slow, 20)} times at" in README
    assert f"plesio lost to one machine alone {wins(checked, alone, 5)} of the 25" in README
    tuned, earlier = seconds("script:averaging75", 5), median(repeated("default", 100))
    assert f"every 75 steps ({min(tuned):.0f} to {max(tuned):.0f} s)" in README
    assert f"its median at 100 Mbit/s was {earlier:.0f} s, and PowerSGD won {wins(repeated, fast, 100)} times" in README
    assert f"One machine alone won {wins(repeated, alone, 100)} times" in README
    own, peer = ([file["cells"][i]["reached"]["seconds"] for file in load("readme_check/longer*.json")] for i in (0, 1))
    assert f"a median of {median(peer):.0f} s, and plesio {median(own):.0f} s. It won all {len(own)} runs" in README
    assert all(map(operator.lt, peer, own))


def test_the_repetition_on_a_slow_computer_is_quoted() -> None:
    cells = load("slow_computer/table.json")[0]["cells"]
    times = {(x["method"], x["mbps"]): x["reached"]["seconds"] if x["reached"] else math.inf for x in cells}
    own, alone = [times["default", mbps] for mbps in (100, 20, 5, 0)], times["script:alone", 0]
    assert f"needed {min(own):.0f} to {max(own):.0f} s on all links, and one machine alone {alone:.0f} s" in README
    assert f"PowerSGD needed {times['ddp:powersgd16-fp16', 100]:.0f} s at 100 Mbit/s, and more than 70 s at 20" in README
    assert times["ddp:powersgd8-fp16", 20] > 70


def test_the_later_runs_with_kills_are_summed_up() -> None:
    runs = [file["kills"] for file in load("readme_check/churn*.json")]
    own, peer = (100 * median(run[name]["tokens_of_twin"] for run in runs) for name in ("killed", "ddp"))
    spans = [percent_range([run[name]["tokens_of_twin"] for run in runs]) for name in ("killed", "ddp")]
    assert f"{len(runs)} runs, plesio kept a median of {own:.0f} % of its tokens ({spans[0]})" in README
    assert f"and DDP with restarts {peer:.0f} % ({spans[1]})" in README
    assert f"loss was at most {100 * max(run['killed']['loss_of_twin'] - 1 for run in runs):.0f} % higher" in README
    assert all(run["ddp"]["loss"] < run["killed"]["loss"] for run in runs)


def test_the_longer_run_has_the_medians_of_all_files_without_powersgds_handicap() -> None:
    older = {"", "again", "third", "fourth", "fifth", "sixth", "seventh", "eighth", "ninth"}
    files = [path.stem for path in RESULTS.glob("links_text*/longer*.json") if path.stem.partition("_")[2] not in older]
    peer, own = ([x for file in files for x in seconds(name, 20, file, 2.2)] for name in ("ddp:powersgd8-fp16", "default"))
    assert len(peer) == len(own) == 11 and max(peer) < min(own)
    assert f"a median of {median(peer):.0f} s, and plesio {median(own):.0f} s. These are the first eleven" in MEASUREMENTS


def test_the_cost_at_equal_tokens_is_the_mean_of_the_newer_runs() -> None:
    older, newer = (file["rows"] for file in load("equal_tokens*.json"))
    sync = {(row["learners"], row["seed"]): row["loss"] for row in older + newer if row["strategy"] == "sync"}
    for learners in (2, 8):
        rows = [row for row in newer if (row["strategy"], row["learners"]) == ("decoupled", learners)]
        above = mean(row["loss"] / sync[learners, row["seed"]] - 1 for row in rows)
        assert f" {100 * above:.0f} % ({learners} learners)" in README


def test_the_measurements_page_lists_the_files_that_name_no_commit() -> None:
    listed = (ROOT / "docs/reference/measurements.md").read_text().partition("\n## ")[0].split("`")[1::2]
    for path in RESULTS.rglob("*.json"):
        if not re.search(r'"commit": "\w', path.read_text()):
            assert any(path.match(name) or path.parent.name == name for name in listed), path
