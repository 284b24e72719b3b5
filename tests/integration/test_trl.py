"""TRL's real asynchronous trainer gets its rollouts from a real pool."""

from __future__ import annotations

import copy
import multiprocessing
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from chaos.pool_processes import PoolProcesses
from chaos.waiting import wait_for
from plesio.errors import PlesioError, UserError
from plesio.pool.client.client import Client
from tests.pages import blocks

pytestmark = [pytest.mark.engines, pytest.mark.usefixtures("one_thread")]
(GUIDE,) = blocks("docs/guides/trl.md", "python")


@pytest.fixture(autouse=True)
def offline(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    for variable in ("HF_HUB_OFFLINE", "CI", "OMP_NUM_THREADS"):  # with CI, TRL sends no telemetry
        monkeypatch.setenv(variable, "1")


@pytest.fixture
def pool(tmp_path: Path) -> Iterator[PoolProcesses]:
    """A pool whose clients and workers do not know its folder, as on other machines."""
    with PoolProcesses(tmp_path / "pool") as processes:
        yield processes


@pytest.fixture
def client(pool: PoolProcesses) -> Iterator[Client]:
    with pool.client() as connected:
        yield connected


def tiny_task() -> dict[str, Any]:
    guide: dict[str, Any] = {"__name__": "guide"}
    exec(GUIDE, guide)
    return guide["tiny_task"]()


def trainer_of(client: Any, reward: str = "by_position", more: Any = (), **settings: Any) -> Any:
    from trl import AsyncGRPOConfig

    from plesio.integrations.trl import PoolGRPOTrainer
    from tests.scripts import trl_faults

    usual = dict(max_steps=20, learning_rate=1e-4, max_completion_length=6, token_budget=80, max_staleness=2)
    args = AsyncGRPOConfig("out", use_cpu=True, bf16=False, disable_tqdm=True, **usual | settings)
    return PoolGRPOTrainer(
        **tiny_task(), reward_funcs=getattr(trl_faults, reward), args=args, pool=client, **dict(more)
    )


def expect_nothing_left(pool: PoolProcesses, client: Client) -> None:
    wait_for(lambda: {task["state"] for task in client.ask("tasks")} <= {"done", "cancelled"}, "all tasks end")
    wait_for(lambda: not list((pool.folder / "segments").glob("[0-9a-f]" * 32)), "the weights are deleted")
    assert not [child for child in multiprocessing.active_children() if "rollout" in child.name]


def test_the_reward_of_the_guides_program_rises(tmp_path: Path) -> None:
    (tmp_path / "grpo.py").write_text(GUIDE)
    ended = subprocess.run([sys.executable, "grpo.py"], capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0 and "Traceback" not in ended.stderr, ended.stderr
    rewards = [float(number) for number in re.findall(r"'reward': '?([\d.]+)", ended.stdout)]
    assert rewards[2] > rewards[0] + 0.2, rewards


def test_a_killed_worker_loses_no_rollout_and_each_has_the_log_probabilities_of_its_version(
    pool: PoolProcesses, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tests.scripts.trl_faults import generate_or_die

    trainer = trainer_of(client, temperature=0.8, top_k=6)
    monkeypatch.setattr("plesio.integrations.trl.trainer.generate", generate_or_die)
    versions, taken, stored, get = {}, [], [], trainer.rollout_queue.get

    def recording_get(timeout: float) -> Any:
        if trainer.model_version not in versions:
            versions[trainer.model_version] = copy.deepcopy(trainer.model.state_dict())
            stored.append(len(list((pool.folder / "segments").glob("[0-9a-f]" * 32))))
        taken.append((get(timeout), trainer.model_version))
        return taken[-1][0]

    monkeypatch.setattr(trainer.rollout_queue, "get", recording_get)
    pool.start_node("doomed")
    ended = threading.Event()

    def replace_worker() -> None:
        pool.nodes["doomed"].wait()
        if not ended.is_set():
            pool.start_node("newcomer")

    threading.Thread(target=replace_worker, daemon=True).start()
    try:
        assert trainer.train().global_step == 20
    finally:
        ended.set()

    assert pool.nodes["doomed"].poll() == -9
    skipped = {item for item, _ in taken if isinstance(item, int)}
    samples = [(item, version) for item, version in taken if not isinstance(item, int)]
    groups = [sample.group_id for sample, _ in samples]
    assert groups == [group for group in range(1000) if group not in skipped for _ in range(8)][: len(groups)]
    assert skipped and groups[-1] > 12
    assert all(0 <= version - sample.model_version <= 2 for sample, version in samples)
    assert not [key for row in trainer.state.log_history for key in row if "dropped" in key]
    # In the first step, the trainer's attention over trees must agree with the workers' ordinary attention.
    assert trainer.state.log_history[0]["sampling/sampling_logp_difference/max"] < 1e-4
    model = tiny_task()["model"].requires_grad_(False)

    def error(sample: Any, version: int) -> float:
        model.load_state_dict(versions[version])
        ids = torch.tensor(sample.input_ids)
        logits = model(ids[None]).logits[0, :-1] / 0.8
        log_probs = logits.gather(1, ids[1:, None])[:, 0] - logits.topk(6).values.logsumexp(1)
        return abs((log_probs.numpy() - sample.old_log_probs[1:]) * sample.completion_mask[1:]).max()

    assert max(error(sample, sample.model_version) for sample, _ in samples) < 1e-4
    assert max(error(sample, max(1, sample.model_version - 1)) for sample, _ in samples) > 1e-2
    assert min(stored) >= 1 and max(stored) < 10  # old versions are deleted on the way
    expect_nothing_left(pool, client)


def test_a_failing_reward_function_ends_the_training(pool: PoolProcesses, client: Client) -> None:
    pool.start_node("worker")
    for reward, message in (("raising", "StopIteration: no grader is left"), ("crashing", "its process has ended")):
        trainer = trainer_of(client, reward)
        with pytest.raises(PlesioError, match=message):
            trainer.train()
        expect_nothing_left(pool, client)
    with pytest.raises(UserError, match="trained already"):
        trainer.train()


def test_settings_that_cannot_work_are_refused(client: Client) -> None:
    for message, settings in {
        "increase max_staleness": {"max_staleness": 0},
        "raise token_budget": {"token_budget": 6},
        "does not support tools": {"more": {"tools": [len]}},
    }.items():
        with pytest.raises(UserError, match=message):
            trainer_of(client, **settings)
    with pytest.raises(UserError, match="plesio.connect"):
        trainer_of("trainer:7710")
