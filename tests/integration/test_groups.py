"""Learners that are groups of ranks, as real processes: they compute what one process computes, and any rank may die."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from chaos import groups
from chaos.processes import descendants, log_file
from chaos.waiting import free_port, wait_for
from tests import background
from tests.pages import WAIT_S

SCRIPTS = Path(__file__).parents[1] / "scripts"
SCRIPT = SCRIPTS / "grouped.py"
slow = pytest.mark.slow


def saved_model(folder: Path) -> dict[str, torch.Tensor]:
    """Return the run's last version. It has files of its own if an earlier version was better."""
    files = json.loads(min((folder / "runs/r").glob("*model.safetensors.index.json")).read_text())["weight_map"]
    return {name: load_file(folder / "runs/r" / file)[name] for name, file in files.items()}


def run(folder: Path, words: str, code: int = 0) -> str:
    with background.plesio(folder, words, "") as command:
        assert command.process.wait(WAIT_S) == code, command.text()
        return command.text()


def assert_as_alone(folder: Path, script: str) -> None:
    """The saved model, and the output of each rank's model, are those of one process without plesio."""
    (alone := folder / "alone").mkdir()
    subprocess.run([sys.executable, SCRIPT, *script.split()], cwd=alone, check=True, timeout=WAIT_S)
    torch.testing.assert_close(saved_model(folder), dict(torch.load(alone / "alone.pt")), rtol=0, atol=1e-10)
    for path in folder.glob("output-*"):
        torch.testing.assert_close(torch.load(path), torch.load(alone / "output-0-0.pt"), rtol=0, atol=1e-10)


@pytest.mark.parametrize(
    ("ranks", "strategy", "script", "alone"),
    [
        (3, "sync", "fsdp", "alone"),
        (3, "'localsgd(every=4)'", "replicas", "alone"),
        pytest.param(3, "async", "pipeline", "alone", marks=slow),
        pytest.param(2, "'localsgd(every=4)'", "tp", "unclipped", marks=slow),
        pytest.param(4, "sync", "fsdp-and-tp", "unclipped", marks=slow),
        pytest.param(2, "sync", "torch-pipeline", "whole-batches", marks=slow),
        pytest.param(2, "sync", "alone --additive", "alone --additive", marks=slow),
    ],
)
def test_a_group_computes_what_one_process_computes(
    tmp_path: Path, ranks: int, strategy: str, script: str, alone: str
) -> None:
    said = run(tmp_path, f"run --name r --learners 1 --ranks {ranks} --strategy {strategy} --codec none {SCRIPT} {script}")
    assert "torch.save has saved only one rank's part" in said
    assert len(list(tmp_path.glob("output-*"))) == (0 if script == "torch-pipeline" else ranks)
    assert_as_alone(tmp_path, alone)


@slow
@pytest.mark.parametrize("form", ["fsdp", "pipeline"])
def test_a_run_resumes_exactly_with_another_number_of_ranks(tmp_path: Path, form: str) -> None:
    script = f"{SCRIPT} {form} --stop-at 7"
    assert "the run is stopped" in run(tmp_path, f"run --name r --learners 1 --ranks 2 --strategy sync {script}")
    run(tmp_path, "resume runs/r --ranks 3")
    assert_as_alone(tmp_path, "alone")


@pytest.mark.parametrize(
    "options", ["", pytest.param("--strategy sync", marks=slow), pytest.param("--strategy async", marks=slow)]
)
def test_no_unit_is_lost_when_ranks_and_synchronizers_die(tmp_path: Path, options: str) -> None:
    victims = ["learner-1.1", "synchronizer.1", "learner-0", "synchronizer"]
    row = groups.perform(tmp_path, groups.GroupSchedule(2, 2, options.split(), "pipeline", victims))
    assert row["problems"] == []


@slow
def test_a_fragment_synchronizer_may_die_before_the_run_has_a_model(tmp_path: Path) -> None:
    words = f"run --name r --learners 1 --ranks 2 --strategy sync {SCRIPT} pipeline --mistake late"
    with background.plesio(tmp_path, words, "") as command:
        wait_for((tmp_path / "waiting-1").exists, "the group has met", WAIT_S)
        os.kill(next(x for x in descendants(command.process.pid) if log_file(x).stem == "synchronizer.1"), signal.SIGKILL)
        (tmp_path / "go").touch()
        command.expect_end(0)
    assert_as_alone(tmp_path, "alone")


@slow
def test_ranks_that_measure_different_speeds_stay_in_step(tmp_path: Path) -> None:
    options = "--learners 1 --ranks 2 --strategy 'localsgd(every=40)' --start-rounds 0 --codec none"
    run(tmp_path, f"run --name r {options} {SCRIPT} fsdp --mistake speeds")
    assert_as_alone(tmp_path, "alone")


@slow
def test_a_script_that_does_not_divide_its_model_gets_a_warning(tmp_path: Path) -> None:
    assert "all ranks do the same work" in run(tmp_path, f"run --name r --learners 1 --ranks 2 {SCRIPT} alone")


@slow
def test_a_script_that_tests_its_local_rank_gets_a_warning(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT.read_text() + "if int(os.environ['LOCAL_RANK']) == 0:\n    print('done')\n")
    assert "LOCAL_RANK is 0 in all ranks" in run(tmp_path, "run --name r --learners 1 --ranks 2 train.py pipeline")


@slow
def test_copies_stay_equal_although_a_codec_rounds_them_differently(tmp_path: Path) -> None:
    run(tmp_path, f"run --name r --learners 1 --ranks 2 --strategy sync --codec int4 {SCRIPT} tp")
    assert torch.equal(torch.load(tmp_path / "output-0-0.pt"), torch.load(tmp_path / "output-0-1.pt"))


@slow
@pytest.mark.parametrize("script", ["fsdp 0", "pipeline 1", "fsdp 1-exits", "pipeline 0-exits", "fsdp 1-stops"])
def test_sigterm_to_one_rank_does_not_finish_the_run(tmp_path: Path, script: str) -> None:
    words = f"run --name r --learners 1 --ranks 2 {SCRIPT} {script.replace(' ', ' --sigterm ')} --epochs 4"
    assert "restarting it" in run(tmp_path, words)
    assert json.loads((tmp_path / "runs/r/summary.json").read_text())["tokens"] == 800


@slow
def test_a_run_waits_for_the_preempted_machine_of_a_rank(tmp_path: Path) -> None:
    address, script = f"127.0.0.1:{free_port()}", f"--token-file token {SCRIPT} pipeline --sigterm command --epochs 4"
    join = f"join {address} --name learner-0 --rank 1 --synchronizer-token-file runs/r/synchronizer-token {script}"
    words = f"run --name r --learners 1 --ranks 2 --rank 0 --listen {address} {script}"
    with background.plesio(tmp_path, words, "learner-0 waits for rank 1") as command:
        run(tmp_path, join)
        wait_for(lambda: "restarting it" in command.text(), "rank 0 is restarted", WAIT_S)
        run(tmp_path, join)
        command.expect_end(0)
    assert json.loads((tmp_path / "runs/r/summary.json").read_text())["tokens"] == 800


@slow
def test_ranks_on_several_commands_wait_for_each_other_and_say_so(tmp_path: Path) -> None:
    address, script = f"127.0.0.1:{free_port()}", f"--token-file token {SCRIPT} pipeline"
    join = f"join {address} --name learner-0 --rank 1"
    words = f"run --name r --learners 1 --ranks 2 --rank 0 --strategy sync --listen {address} {script}"
    with background.plesio(tmp_path, words, "learner-0 waits for rank 1") as command:
        assert "token in --synchronizer-token-file" in run(tmp_path, f"{join} --synchronizer-token-file token {script}", 2)
        assert "needs --synchronizer-token-file" in run(tmp_path, f"{join} {script}", 2)
        with background.plesio(tmp_path, f"join {address} --name guest {script}", "waits for the synchronizer of rank 1"):
            pass
        run(tmp_path, f"{join} --synchronizer-token-file runs/r/synchronizer-token {script}")
        command.expect_end(0)
    assert_as_alone(tmp_path, "alone")


@slow
@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("pipeline --mistake tied", "are the same parameter; tied weights cannot be on both sides of a cut"),
        ("torch-pipeline --mistake names", "different parameters under the name '0.weight'"),
        ("alone --mistake copies", "gets different gradients there"),
        ("pipeline --mistake batches", "the ranks of this learner have got different batches"),
        ("fsdp --mistake raises", "learner-0.1: the script raised ZeroDivisionError: on purpose"),
        ("pipeline --mistake ends", "the script of rank 1 has ended, but rank 0 goes on"),
    ],
)
def test_a_wrong_script_ends_the_run_with_the_reason(tmp_path: Path, script: str, message: str) -> None:
    assert message in run(tmp_path, f"run --name r --learners 1 --ranks 2 {SCRIPT} {script}", 2)


@slow
def test_transformers_loads_a_model_that_fsdp_has_trained(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    run(tmp_path, f"run --name r --learners 2 --ranks 2 --every 4 --codec none {SCRIPTS / 'sharded_llama.py'}")
    model, tokens = AutoModelForCausalLM.from_pretrained(tmp_path / "runs/r"), torch.arange(16)[None]
    torch.testing.assert_close(model(tokens).logits, torch.load(tmp_path / "logits.pt"))
    assert model(tokens, labels=tokens).loss < 1.0 and (tmp_path / "4-of-8-samples").exists()


@slow
def test_a_language_model_trains_in_stages_as_alone_and_is_served_in_others(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    from tests.serving import servers, tiny

    start = tiny.save(tmp_path / "start", "qwen3", num_hidden_layers=4)
    script = [sys.executable, SCRIPTS / "staged_language_model.py", start]
    words = f"--learners 1 --ranks 3 --strategy sync --codec none {script[1]} {script[2]}"
    assert "add `model.lm_head.weight = " in run(tmp_path, f"run --name tied {words} tied", 2)
    run(tmp_path, f"run --name r {words}")
    subprocess.run(script, cwd=tmp_path, check=True, timeout=WAIT_S)
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "runs/r")
    torch.testing.assert_close(model.state_dict(), dict(torch.load(tmp_path / "alone.pt")), rtol=0, atol=1e-10)
    with servers.serve(tmp_path, "runs/r --stages 2 --tokenizer start") as served:
        answer = served.ask("/v1/completions", {"prompt": "abc", "max_tokens": 9, "temperature": 0})[1]
    assert answer["choices"][0]["text"] == tiny.greedy(model.float(), "abc", 9)
