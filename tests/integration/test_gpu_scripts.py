"""Scripts with the habits of GPU users train with two learners, or are refused with the reason. `make test-gpu`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.scripts import gpu_habits

pytestmark = pytest.mark.gpu


def train(folder: Path, habit: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "plesio", "run", "--learners", "2", "--json", *options, gpu_habits.__file__, habit]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300, check=False)


def batches(folder: Path, ran: subprocess.CompletedProcess[str]) -> list[Any]:
    """Check that the run has learnt its task. Return (epoch, samples, whether there was a gradient) for each batch."""
    assert ran.returncode == 0, ran.stderr
    summary = json.loads(ran.stdout)
    assert summary["tokens"] == gpu_habits.EPOCHS * gpu_habits.SAMPLES and summary["val_loss"] < 0.5
    return [json.loads(line) for line in (folder / "samples.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("strategy", ["decoupled", "sync", "async"])
def test_a_script_may_make_the_gpu_its_default_device(strategy: str, tmp_path: Path) -> None:
    batches(tmp_path, train(tmp_path, "default device", "--strategy", strategy))


def test_learners_shuffle_alike_on_their_gpus(tmp_path: Path) -> None:
    found = batches(tmp_path, train(tmp_path, "sampler"))
    for epoch in range(gpu_habits.EPOCHS):
        assert len({x for number, samples, _ in found if number == epoch for x in samples}) == gpu_habits.SAMPLES


@pytest.mark.parametrize("habit", ["step captured", "step captured early"])
def test_an_optimizers_step_in_a_cuda_graph_is_refused(habit: str, tmp_path: Path) -> None:
    ran = train(tmp_path, habit)
    assert ran.returncode == 2 and "captures `optimizer.step()` in a CUDA graph" in ran.stderr


def test_a_restarted_learner_keeps_the_gradients_of_its_cuda_graph(tmp_path: Path) -> None:
    """A graph writes into the tensors that it has captured. If plesio removed them, the steps would change nothing."""
    ran = train(tmp_path, "backward captured", "--strategy", "sync", "--chaos", "kill learner-1 at 300 tokens")
    assert all(has_gradient for *_, has_gradient in batches(tmp_path, ran))


def test_clipping_in_a_cuda_graph_gets_a_warning(tmp_path: Path) -> None:
    ran = train(tmp_path, "clipping captured", "--strategy", "sync")
    assert batches(tmp_path, ran) and "clips its gradients in a CUDA graph" in ran.stderr


@pytest.mark.parametrize("habit", ["graphed", "compiled"])
def test_torch_may_capture_a_prepared_model(habit: str, tmp_path: Path) -> None:
    batches(tmp_path, train(tmp_path, habit))


def test_a_model_with_statistics_must_be_on_the_gpu_before_prepare(tmp_path: Path) -> None:
    ran = train(tmp_path, "moved late")
    assert ran.returncode == 2 and "move the model first" in ran.stderr
