"""A client also works in a forked process, and leaves the work of its parent alone."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import plesio

SCRIPT = Path(__file__).parents[1] / "scripts" / "forking.py"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("pool")
    with plesio.connect(folder=folder, workers=1):
        yield folder


@pytest.mark.parametrize(
    "case", ["own_results", "all_messages", "work_of_the_parent", "with_joblib", "with_greenlets", "in_a_task"]
)
def test_a_client_works_on_both_sides_of_a_fork(folder: Path, case: str) -> None:
    done = subprocess.run([sys.executable, SCRIPT, folder, case], capture_output=True, text=True, timeout=250)
    assert done.returncode == 0 and not done.stderr, done.stderr
