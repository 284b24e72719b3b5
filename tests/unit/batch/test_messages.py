"""What `plesio map` prints while it runs, and at its end."""

from __future__ import annotations

from pathlib import Path

import pytest

from plesio.batch import Progress, Summary
from plesio.cli.map import _progress_lines, _progress_text, _summary_text


@pytest.mark.parametrize(
    ("progress", "text"),
    [
        (
            Progress(0, 0, 0.0, 0.0, None),
            "waiting for the first results; anything that the function prints is in the workers' logs",
        ),
        (Progress(0, 0, 0.0, 0.0, None, "gpu=1 x=2"), "waiting for a worker with gpu=1 x=2; start one with "
         "`plesio worker --tag`"),
        (Progress(1200, 0, 0.25, 400.0, 9.4), "1,200 records, 400 per second, 25% done, about 9 s left"),
        (Progress(1200, 3, None, 400.0, None), "1,200 records, 400 per second, 3 failed"),
        (Progress(9, 0, 0.5, 1.0, 600.0), "9 records, 1 per second, 50% done, about 10 min left"),
        (Progress(9, 0, 0.5, 1.0, 9000.0), "9 records, 1 per second, 50% done, about 2 h 30 min left"),
    ],
)  # fmt: skip
def test_the_progress_as_text(progress: Progress, text: str) -> None:
    assert _progress_text(progress) == text


@pytest.mark.parametrize(
    ("summary", "text"),
    [
        (Summary(10, 0, 1, 2.0, 5.0, 0), "10 records in 1 part in out, 5 per second"),
        (Summary(1000, 2, 4, 2.0, 5.0, 990), "1,000 records in 4 parts in out, 5 per second; "
         "990 of them are from earlier runs; 2 failed, see out/dead.jsonl"),
        (Summary(10, 0, 2, 0.0, 0.0, 10), "10 records in 2 parts in out; 10 of them are from earlier runs"),
    ],
)  # fmt: skip
def test_the_summary_as_text(summary: Summary, text: str) -> None:
    assert _summary_text(summary, Path("out")) == text


def test_without_a_terminal_progress_is_printed_every_few_seconds(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    now_s = 100.0
    monkeypatch.setattr("plesio.cli.map.time.monotonic", lambda: now_s)
    show = _progress_lines()
    for at_s in (101.0, 104.0, 106.0, 107.0, 112.0):
        now_s = at_s
        show(Progress(int(at_s), 0, None, 1.0, None))
    assert capfd.readouterr().err.splitlines() == [f"plesio: {n} records, 1 per second" for n in (106, 112)]
