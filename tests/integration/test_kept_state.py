"""A script's own state, with real processes."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
import torch

from tests.integration.test_groups import SCRIPTS, run


@pytest.mark.slow
def test_a_resumed_script_ends_with_the_state_of_one_that_never_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "the run is stopped" in run(tmp_path, f"run --name r --learners 1 --strategy sync {SCRIPTS / 'kept.py'}")
    said = run(tmp_path, "resume runs/r")
    assert "restored the script's Linear" in said and "a copy of its Linear" not in said
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(SCRIPTS / "kept.py"))
    torch.testing.assert_close(torch.load("resumed.pt"), torch.load("alone.pt"), rtol=0, atol=1e-10)
