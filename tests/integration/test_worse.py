"""With real processes: what a run does and says when it gets worse, and which model it leaves."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from plesio.training.reports.events import read_events
from plesio.training.reports.log import lines
from tests.scripts import worsening


def train(folder: Path, ruined_epoch: int, *options: str) -> tuple[dict[str, Any], list[str]]:
    """Return the run's summary, and the texts of the terminal, the log and the report."""
    command = [sys.executable, "-m", "plesio", "run", "--runs", ".", "--name", "r", "--json", "--keep-snapshots", "1"]
    command += [*options, worsening.__file__, str(ruined_epoch)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    texts = [done.stderr, "\n".join(lines(folder / "r")), (folder / "r" / "report.html").read_text()]
    return json.loads(done.stdout), texts


def loss_of(path: Path) -> float:
    worsening.model.load_state_dict(load_file(path))
    return worsening.held_out(worsening.model)


def test_a_run_that_gets_worse_goes_back_and_says_so(tmp_path: Path) -> None:
    summary, texts = train(tmp_path, 3, "--start-rounds", "4")
    for text in texts:
        assert "without outer momentum" in text and "goes back to the better model" in text
    assert loss_of(tmp_path / "r" / "model.safetensors") < 0.1 * summary["val_loss_start"]
    assert (summary["units"]["applied"] % 64, summary["units"]["lost"], summary["units"]["duplicated"]) == (0, 0, 0)


@pytest.mark.slow
def test_a_run_that_ends_badly_saves_its_best_version_and_its_last_one(tmp_path: Path) -> None:
    summary, texts = train(tmp_path, 6, "--epochs", "6", "--every", "64", "--start-rounds", "0")
    assert all("last-model.safetensors" in text for text in texts)
    assert loss_of(tmp_path / "r" / "model.safetensors") == pytest.approx(summary["val_loss"], abs=0.01)
    assert summary["val_loss"] <= summary["val_loss_start"] < loss_of(tmp_path / "r" / "last-model.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize("end", [(), ("--epochs", "2"), ("--until-tokens", "1000")], ids=str)
def test_the_last_push_sends_what_a_coarse_codec_still_owes(end: tuple[str, ...], tmp_path: Path) -> None:
    """Each push contains one of 65 parameters, so most of the learner's work is unsent until the end."""
    summary, _ = train(
        tmp_path, 0, "--learners", "1", "--strategy", "localsgd(every=64)", "--codec", "topk(1/64)", *end
    )
    codecs = [event["contribution"]["codec"] for event in read_events(tmp_path / "r") if "contribution" in event]
    assert set(codecs[:-1]) == {"topk(1/64)"} and codecs[-1] == "int8"
    assert loss_of(tmp_path / "r" / "model.safetensors") < 0.05 * summary["val_loss_start"]
