"""The figures in README follow from all runs in the result files."""

from __future__ import annotations

import json
import math
import operator
import re
from pathlib import Path
from statistics import mean, median
from typing import Any

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks/results"
README = " ".join((ROOT / "README.md").read_text().split())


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
    assert f"In our first 23 runs, plesio kept {speed} of its speed, and its loss was {loss} higher" in README
    assert f"DDP with restarts kept {percent_range([run['ddp']['tokens_of_twin'] for run in runs])}" in README
    assert all(run["ddp"]["loss"] < run["killed"]["loss"] for run in runs)
    assert f"In {sum(run['ddp']['loss_of_twin'] < 1 for run in runs)} of them, its loss was even lower than" in README


def repeated(method: str, mbps: float) -> list[float]:
    """Return the seconds in each repetition of the whole table. Further runs of single cells would bias a comparison."""
    files = sorted(RESULTS.glob("links_text_again/*.json"))
    return [seconds(method, mbps, x.stem)[0] for x in files if len(json.loads(x.read_text())["cells"]) == 12]


def cell(method: str, mbps: float) -> str:
    times = repeated(method, mbps)
    assert f"the same {len(times)} repetitions" in README
    middle, least, most = ("> 70" if x > 70.5 else f"{x:.0f}" for x in (median(times), min(times), max(times)))
    return middle if least == most else f"{middle} ({least} to {most})"


def test_the_table_has_the_median_and_the_range_of_the_same_repetitions() -> None:
    for row in (
        [cell("default", mbps) for mbps in (100, 20, 5, 0)],
        [cell(f"ddp:powersgd{rank}-fp16", mbps) for rank, mbps in ((16, 100), (8, 20), (4, 5))],
        [cell("script:averaging30", mbps) for mbps in (100, 20, 5)],
        [cell("script:alone", 0)] * 4,
        [cell("ddp", 0)],
    ):
        assert f"| {' | '.join(row)} |" in README
    for peer, words in ((("ddp:powersgd16-fp16", 100), "PowerSGD won"), (("script:alone", 0), "it won")):
        assert f"{words} {sum(map(operator.lt, repeated(*peer), repeated('default', 100)))} of the 20" in README
    assert median(repeated("default", 5)) > median(repeated("script:alone", 0))
    assert "At 5 Mbit/s, **plesio is usually slower than one machine alone**" in README
    tuned = seconds("script:averaging75", 5)
    assert f"every 75 steps ({min(tuned):.0f} to {max(tuned):.0f} s)" in README


def test_the_later_repetitions_are_summed_up() -> None:
    tables = [{(x["method"], x["mbps"]): x["reached"] for x in file["cells"]} for file in load("readme_check/table*.json")]
    own, peer, alone = (
        [table[key]["seconds"] for table in tables]
        for key in (("default", 100), ("ddp:powersgd16-fp16", 100), ("script:alone", 0))
    )
    assert f"benchmark {len(own)} more times. At 100 Mbit/s, the medians were {median(own):.0f} s for plesio, " in README
    assert f"{median(peer):.0f} s for PowerSGD and {median(alone):.0f} s for one machine alone" in README
    assert f"PowerSGD beat plesio in {sum(map(operator.lt, peer, own))} of them" in README
    assert "One machine alone never beat plesio" in README and not any(map(operator.lt, alone, own))
    in_time = [x for table in tables if (x := table["script:averaging30", 5]) and x["seconds"] <= 70]
    assert f"the averaging script finished within 70 s in {len(in_time)} of them" in README
    own, peer, slowest = (
        [table[key]["seconds"] for table in tables] for key in (("default", 20), ("ddp:powersgd8-fp16", 20), ("default", 5))
    )
    assert f"plesio's median was {median(own):.0f} s, and PowerSGD won {sum(map(operator.lt, peer, own))} of them" in README
    assert f"At 5 Mbit/s, plesio's median was {median(slowest):.0f} s" in README
    own, peer = ([file["cells"][i]["reached"]["seconds"] for file in load("readme_check/longer*.json")] for i in (0, 1))
    assert f"all {len(own)} later runs, with medians of {median(peer):.0f} s against plesio's {median(own):.0f} s" in README
    assert all(map(operator.lt, peer, own))


def test_the_longer_run_has_the_medians_of_all_files_without_powersgds_handicap() -> None:
    older = {"", "again", "third", "fourth", "fifth", "sixth", "seventh", "eighth", "ninth"}
    files = [path.stem for path in RESULTS.glob("links_text*/longer*.json") if path.stem.partition("_")[2] not in older]
    peer, own = ([x for file in files for x in seconds(name, 20, file, 2.2)] for name in ("ddp:powersgd8-fp16", "default"))
    assert len(peer) == len(own) == 11 and max(peer) < min(own)
    assert f"a median of {median(peer):.0f} s, and plesio {median(own):.0f} s. These are the first eleven runs" in README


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
