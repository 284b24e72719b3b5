"""Trainers of other libraries train with two learners, each of which is a real process."""

from __future__ import annotations

import csv
import json
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from transformers import (
    AutoModelForCausalLM,
    EarlyStoppingCallback,
    Trainer,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)

from plesio.errors import UserError
from plesio.integrations.lightning import PlesioStrategy
from plesio.integrations.lightning_callbacks import SharedCallbacks
from plesio.integrations.transformers import RunFlow, attach
from plesio.training.reports.events import read_events
from plesio.training.run import Run

SCRIPTS = Path(__file__).parents[1] / "scripts"


def train(folder: Path, script: str, *words: str, strategy: str = "", learners: int = 2, epochs: int = 0) -> list[str]:
    """Train with some learners. Returns the output of each one; the command's output is in the file `said`."""
    options = ["--strategy", strategy] * bool(strategy) + ["--epochs", str(epochs)] * bool(epochs)
    command = [sys.executable, "-m", "plesio", "run", "--learners", str(learners), "--name", "run", *options]
    ran = subprocess.run(
        [*command, str(SCRIPTS / script), *words],
        cwd=folder, capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (folder / "said").write_text(ran.stdout + ran.stderr)
    return [(folder / f"runs/run/logs/learner-{index}.log").read_text() for index in range(learners)]


def results(folder: Path) -> list[dict[str, Any]]:
    """Return what each learner has written into its file."""
    return [json.loads((folder / f"{index}.json").read_text()) for index in range(2)]


def logged(result: dict[str, Any], name: str) -> list[float]:
    return [entry[name] for entry in result["log"] if name in entry]


def test_a_trainer_ends_its_schedule_with_the_data_and_saves_once(tmp_path: Path) -> None:
    words = str(tmp_path), "num_train_epochs=3", "gradient_accumulation_steps=2"
    outputs = train(tmp_path, "trainer.py", *words, strategy="sync")
    assert "cannot repeat on the mean" not in "".join(outputs), "the learners must clip the mean gradient"
    first, second = results(tmp_path)
    steps = 3 * 24 // 2 // 2  # 24 batches in an epoch; two batches in a step; two learners
    assert len(first["saves"]) == 3 and second["saves"] == []
    assert first["saves"][-1] == first["log"][-1]["step"]
    assert [entry["epoch"] for entry in first["log"] if "eval_loss" in entry] == [1, 2, 3]
    assert len(logged(first, "eval_loss")) == 3 and not logged(second, "eval_loss")
    for result in (first, second):
        rates = logged(result, "learning_rate")
        assert rates[0] == 1e-2 and rates == sorted(rates, reverse=True)
        assert rates[-1] <= 1e-2 * 2 / steps  # one learner can get a batch more than the other
        assert logged(result, "loss")[-1] < logged(result, "loss")[0]
    saved, of_run = (
        AutoModelForCausalLM.from_pretrained(tmp_path / path).state_dict() for path in ("model", "runs/run")
    )
    for name, tensor in saved.items():
        torch.testing.assert_close(of_run[name], tensor)


@pytest.mark.slow
def test_a_killed_trainer_continues_at_the_step_of_the_run(tmp_path: Path) -> None:
    train(tmp_path, "trainer.py", str(tmp_path), "kill", "max_steps=100", strategy="sync until rounds=60; decoupled")
    first, second = results(tmp_path)
    assert second["log"][0]["step"] > 5
    assert min(first["step"], second["step"]) >= 100
    assert logged(second, "learning_rate")[1] <= 1e-2 * (1 - 10 / 100)


@pytest.mark.slow
def test_a_trainer_that_takes_over_keeps_the_best_checkpoint_and_no_epoch_is_added(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("KILL_FIRST", "1")
    best = ("metric_for_best_model='loss'", "greater_is_better=True", "save_total_limit=2")  # so the first epoch is the best
    restarted, survivor = train(tmp_path, "trainer.py", str(tmp_path), "num_train_epochs=5", *best, strategy="sync")
    kept = Path(json.loads((tmp_path / "1.json").read_text())["best"])
    assert json.loads((kept / "trainer_state.json").read_text())["epoch"] == 1
    assert json.loads((tmp_path / "runs/run/summary.json").read_text())["units"]["applied"] == 5 * 24
    history = json.loads((tmp_path / "1.json").read_text())["history"]
    assert [entry["epoch"] for entry in history if "eval_loss" in entry][:2] == [1, 2], "from the former first learner"
    assert "plesio: " not in restarted
    assert "eval_loss" in survivor and "train_runtime" in survivor


@pytest.mark.slow
def test_the_summary_and_the_model_of_the_run_are_the_last_ones_if_a_trainer_loads_its_best_model(tmp_path: Path) -> None:
    best = ("metric_for_best_model='loss'", "greater_is_better=True", "load_best_model_at_end=True")  # the first epoch's
    train(tmp_path, "trainer.py", str(tmp_path), "num_train_epochs=2", *best, strategy="sync", learners=1)
    first, last, loaded = logged(json.loads((tmp_path / "0.json").read_text()), "eval_loss")
    assert loaded == first != last
    assert json.loads((tmp_path / "runs/run/summary.json").read_text())["val_loss"] == pytest.approx(last)
    saved = load_file(tmp_path / "checkpoints/checkpoint-48/model.safetensors")
    of_run = load_file(tmp_path / "runs/run/model.safetensors")
    torch.testing.assert_close({name: of_run[name] for name in saved}, saved)


@pytest.mark.slow
def test_a_trainer_repeats_what_a_roll_back_has_lost_and_still_trains_all_epochs(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("KILL_SYNCHRONIZER", "1")
    train(tmp_path, "trainer.py", str(tmp_path), "num_train_epochs=2", strategy="sync", learners=1)
    summary = json.loads((tmp_path / "runs/run/summary.json").read_text())
    assert summary["units"]["applied"] == 2 * 24 and summary["faults"] == 1


@pytest.mark.slow
def test_lightning_repeats_what_a_roll_back_has_lost_and_still_trains_all_epochs(tmp_path: Path) -> None:
    (output,) = train(tmp_path, "counted_lightning.py", "rollback", strategy="sync", learners=1)
    summary = json.loads((tmp_path / "runs/run/summary.json").read_text())
    assert summary["units"]["applied"] == 4 * 12 and "validations 4" in output


@pytest.mark.slow
@pytest.mark.parametrize("case", ["steady", "kill"])
def test_lightning_without_a_validation_trains_each_batch_once_in_each_epoch(tmp_path: Path, case: str) -> None:
    outputs = train(tmp_path, "lightning_epochs.py", case, strategy="async")
    assert load_file(tmp_path / "runs/run/model.safetensors")["counts"].tolist() == pytest.approx([3.0] * 13, abs=0.1)
    assert "equally many steps" not in "".join(outputs)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["plain", "manual", "restart", "accumulate", "min"])
def test_lightning_trains_the_batches_of_a_learner_that_dies_at_the_end_of_the_last_epoch(tmp_path: Path, case: str) -> None:
    outputs = train(tmp_path, "lightning_epochs.py", "kill", "last", case, strategy="async")
    assert load_file(tmp_path / "runs/run/model.safetensors")["counts"].tolist() == pytest.approx([3.0] * 13, abs=0.1)
    assert outputs[0].count("validates") == 3 and "validates 39" in outputs[0]
    if case != "manual":  # that script steps its scheduler after each last batch, and the fault decides how many there are
        assert "validates 39 at rate 0.0" in outputs[0]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["steady", "kill"])
def test_lightning_warns_if_an_early_stop_leaves_the_batches_of_a_dead_learner(tmp_path: Path, case: str) -> None:
    train(tmp_path, "lightning_epochs.py", case, "last", "stop", strategy="async")
    assert ("has left some batches" in (tmp_path / "said").read_text()) == (case == "kill")


@pytest.mark.slow
def test_lightning_trains_each_batch_of_its_reloaded_loaders_once_despite_a_kill(tmp_path: Path) -> None:
    train(tmp_path, "lightning_epochs.py", "kill", "reload", strategy="async")
    assert load_file(tmp_path / "runs/run/model.safetensors")["counts"].tolist() == pytest.approx([1.0] * 39, abs=0.1)


@pytest.mark.slow
def test_lightning_misses_no_sample_if_it_reloads_several_loaders(tmp_path: Path) -> None:
    train(tmp_path, "lightning_epochs.py", "two", "reload", strategy="async")
    epochs = load_file(tmp_path / "runs/run/model.safetensors")["counts"].view(3, 13).round().tolist()
    assert list(map(sorted, epochs)) == [[1] * 12 + [2]] * 3, "one batch repeats, so that the learners have equal parts"


@pytest.mark.parametrize(
    ("loaders", "expected"),
    [((2, 2, 2, 2), [0, 0, 15, 7]), ((1, 1, 2, 2), [None, None, 15, 7]), ((2, 1, 1, 1), [0, 0, 15, 7])],
)
def test_a_late_learner_of_lightning_finds_its_place_in_epochs_that_differ(loaders: tuple[int, ...], expected: Any) -> None:
    strategy, trainer, parts = PlesioStrategy(Mock(alone=True, index=0)), Mock(accumulate_grad_batches=1), []
    strategy.run.script = Mock(learners=2, missed=24, position=Mock(repeated=0, steps=24, padding=0))
    strategy._lightning_module, strategy._missed_steps = Mock(trainer=trainer), 13 + 5 + 6
    for epoch, batches in enumerate((26, 10, 42, 14)):
        trainer.current_epoch, trainer.num_training_batches = epoch, batches
        strategy._loaders = [Mock(used=Mock(return_value=range(batches)))] * loaders[epoch]
        parts.append(strategy._equal_part())
    assert parts == expected


@pytest.mark.parametrize(("own_epoch", "wait_count"), [(5, 2), (3, 0)])
def test_early_stopping_counts_no_epoch_twice(own_epoch: int, wait_count: int, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("PLESIO_RUN_DIR", str(tmp_path))
    for is_first, epoch in ((True, 5), (False, own_epoch)):
        run = Mock(first=is_first, script=Mock(own_steps=0, replaying=not is_first))
        run.script.engine.arrivals.spec.started_unix_s = 0.0
        stopping = SimpleNamespace(state_key="loss", wait_count=2 * is_first, best_score=torch.ones(()))
        trainer = Mock(current_epoch=epoch, early_stopping_callbacks=[stopping])
        trainer.callbacks = trainer.checkpoint_callbacks = trainer.loggers = trainer.lr_scheduler_configs = []
        callbacks, run.script.replaying = SharedCallbacks(run, trainer), False
        callbacks.begin_batch(first_of_epoch=True)
    assert stopping.wait_count == wait_count


@pytest.mark.slow
def test_lightning_validates_one_model_and_saves_it_once(tmp_path: Path) -> None:
    first, second = train(tmp_path, "real/lightning_digits.py", "--max-epochs", "2", strategy="sync")
    assert first.splitlines()[-1] == second.splitlines()[-1] and "val_acc" in first
    assert len(list(tmp_path.glob("lightning_logs/*/checkpoints/*.ckpt"))) == 1


@pytest.mark.slow
def test_all_learners_load_the_same_checkpoints_of_lightning_after_a_kill_and_after_a_resume(tmp_path: Path) -> None:
    def plesio(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "plesio", *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)

    def found(stage: str) -> list[dict[str, Any]]:
        return [json.loads((tmp_path / f"{stage}-{index}.json").read_text()) for index in range(2)]

    script = str(SCRIPTS / "best_lightning.py")
    ran = plesio("run", "--learners", "2", "--name", "run", "--strategy", "localsgd(every=1)", script)
    assert "on purpose" in ran.stderr.splitlines()[-1], ran
    assert "below, correct the error and continue with `plesio resume`" in ran.stdout + ran.stderr
    restarted, survivor = found("new")
    assert restarted == survivor and "best-epoch=1-" in survivor["best"] and "epoch=4-" in survivor["last"]

    ran = plesio("resume", "runs/run")
    assert ran.returncode == 0, ran
    first, elsewhere = found("resumed")
    assert first == survivor, "the resumed run stops early at the same epoch, and keeps the checkpoints"
    assert set(tmp_path.glob("logs/**/*.ckpt")) == {tmp_path / first["best"], tmp_path / first["last"]}
    assert "saves them on another machine" in ran.stdout + ran.stderr
    of_run = load_file(tmp_path / "runs/run/model.safetensors")["layer.bias"].item()
    last = pytest.approx(first["last bias"], abs=1e-3)  # a leaving learner still pushes what its codec had rounded off
    assert of_run == last and elsewhere["best bias"] == last and first["best bias"] != last


@pytest.mark.slow
def test_lightning_prepares_its_data_once_and_keeps_its_split_and_its_csv_log_after_a_kill(tmp_path: Path) -> None:
    (earlier := tmp_path / "lightning_logs/fixed").mkdir(parents=True)
    (earlier / "metrics.csv").write_text("epoch,step\n77,0\n")  # of another run, so Lightning must still delete it
    train(tmp_path, "data_module_lightning.py", strategy="localsgd(every=1)")
    splits = (tmp_path / "splits.txt").read_text().splitlines()
    downloads = len(list(tmp_path.glob("prepares-*")))
    assert (len(splits), len(set(splits)), downloads) == (3, 1, 1)
    assert len(list(tmp_path.glob("board/version_0/events.*"))) == 2, "one file of each first learner"
    for version in ("version_0", "fixed"):
        lines = (tmp_path / "lightning_logs" / version / "metrics.csv").read_text().splitlines()
        rows = [(row["epoch"], bool(row.get("by_0"))) for row in csv.DictReader(lines)]
        assert rows[:2] == [("0", True), ("1", True)] and rows[2:] in ([("2", False), ("3", False)], [("3", False)])


@pytest.mark.slow
def test_lightning_divides_a_limit_of_batches_so_that_its_schedule_ends_with_the_run(tmp_path: Path) -> None:
    outputs = train(tmp_path, "counted_lightning.py", "limit", strategy="sync")
    assert all("steps [6, 6, 6, 6], validations 4" in output for output in outputs), outputs
    assert 36 < max(map(int, re.findall(r"schedule at (\d+)", "".join(outputs)))) <= 48  # in the last epoch of 12 batches


@pytest.mark.slow
@pytest.mark.parametrize(("learners", "case"), [(2, "steady"), (1, "kill")])
def test_lightning_keeps_a_limit_of_ordered_batches_and_its_counters_follow_the_run(
    tmp_path: Path, learners: int, case: str
) -> None:
    output = "".join(train(tmp_path, "manual_lightning.py", case, strategy="localsgd(every=1)", learners=learners))
    counts = load_file(tmp_path / "runs/run/model.safetensors")["counts"]
    assert counts[:12].all() and not counts[12:].any()
    by_batch, by_epoch, steps = zip(*(map(int, x) for x in re.findall(r"result: (\d+) (\d+) (\d+)", output)), strict=True)
    assert max(by_batch) > 36 and set(by_epoch) == {4} and sum(steps) > 2 * 42, output  # 48 batches in all
    assert "has read" not in output


@pytest.mark.slow
def test_a_scheduler_that_a_lightning_module_keeps_reaches_its_end(tmp_path: Path) -> None:
    output = "".join(train(tmp_path, "own_scheduler_lightning.py", strategy="sync"))
    by_step, by_epoch = zip(*(map(int, x) for x in re.findall(r"result: (\d+) (\d+)", output)), strict=True)
    assert 140 < max(by_step) < 170 and set(by_epoch) == {4}, output  # 160 batches in all


@pytest.mark.slow
def test_with_max_steps_a_kept_scheduler_counts_one_learners_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAX_STEPS", "50")
    output = "".join(train(tmp_path, "own_scheduler_lightning.py", strategy="sync"))
    assert 40 < max(map(int, re.findall(r"result: (\d+)", output))) < 70, output


@pytest.mark.slow
def test_a_restarted_lightning_script_skips_the_warm_up_and_the_run_gets_all_steps(tmp_path: Path) -> None:
    for output in train(tmp_path, "warming_lightning.py", strategy="localsgd(every=1)"):
        assert "rate: 1.0" in output
    assert json.loads((tmp_path / "runs/run/summary.json").read_text())["tokens"] >= 2 * 39


@pytest.mark.slow
def test_lightning_validates_with_several_loaders_and_a_restarted_learner_skips_past_epochs(tmp_path: Path) -> None:
    first, second = train(tmp_path, "counted_lightning.py", "dict", "kill", strategy="localsgd(every=1)")
    assert "steps [6, 6, 6, 6], validations 4" in first and re.search(r"steps \[0, 0, \d, [1-6]\]", second)


@pytest.mark.slow
def test_a_restarted_lightning_script_with_several_loaders_trains_its_later_epochs_in_full(tmp_path: Path) -> None:
    (output,) = train(tmp_path, "counted_lightning.py", "dict", "kill", strategy="localsgd(every=1)", learners=1)
    assert re.search(r"steps \[0, 0, (9|10|11), 12\]", output), output


@pytest.mark.slow
def test_a_restarted_lightning_script_continues_a_short_stream_until_the_runs_last_epoch(tmp_path: Path) -> None:
    words = "counted_lightning.py", "limit", "stream", "kill"
    (output,) = train(tmp_path, *words, strategy="localsgd(every=1)", learners=1, epochs=3)
    assert re.search(r"steps \[0, 0, [3-5], 0\]", output) and "cannot tell which epochs" not in output, output
    assert "are not in the model" not in (tmp_path / "said").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("layer", ["norm", "plain"])
def test_lightning_ends_with_the_average_of_stochastic_weight_averaging(tmp_path: Path, layer: str) -> None:
    assert "not the average" in "".join(train(tmp_path, "averaged_lightning.py", layer))
    for result in results(tmp_path):
        assert result["weight"] == result["average"]
        assert result.get("measured", []) == pytest.approx(result.get("mean", []), abs=1e-5)
    summary = json.loads((tmp_path / "runs/run/summary.json").read_text())
    assert summary["tokens"] == 4 * 128
    assert load_file(tmp_path / "runs/run/model.safetensors")["net.0.weight"].tolist() != result["average"]


@pytest.mark.slow
def test_accelerate_prints_once_and_accumulates_gradients(tmp_path: Path) -> None:
    first, second = train(tmp_path, "real/accelerate_nlp.py", "--gradient_accumulation_steps", "3", strategy="sync")
    assert first.count("accuracy") == 3 and "accuracy" not in second
    report = json.loads((tmp_path / "runs/run/summary.json").read_text())
    assert report["units"]["applied"] == 3 * (3000 // 16)


@pytest.mark.parametrize(
    ("setting", "reason"), [({"auto_find_batch_size": True}, "each learner could find another batch size")]
)
def test_a_trainer_that_cannot_take_part_is_refused(setting: dict[str, Any], reason: str, tmp_path: Path) -> None:
    arguments = TrainingArguments(str(tmp_path), report_to="none", **setting)
    trainer = Trainer(torch.nn.Linear(1, 1), arguments, train_dataset=[])
    with pytest.raises(UserError, match=reason):
        attach(trainer, Run(SimpleNamespace(name="learner-1"), first=False))


@pytest.mark.slow
def test_a_restarted_learner_ignores_lightnings_checkpoint_but_a_new_run_refuses_it(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "plesio", "run", "--json", "--learners", "1", str(SCRIPTS / "resumes_lightning.py")]
    first, second = (
        subprocess.run([*command[:4], "--name", name, *command[4:]], cwd=tmp_path, capture_output=True, timeout=300)
        for name in ("first", "second")
    )
    assert first.returncode == 0 and json.loads(first.stdout)["units"]["applied"] == 4 * 12, first
    assert second.returncode == 2 and b"a new run cannot resume" in second.stderr, second
    (tmp_path / "saved/last.ckpt").touch()  # as if the script had downloaded it
    again = subprocess.run([*command[:3], "resume", "runs/second"], cwd=tmp_path, capture_output=True, timeout=300)
    assert again.returncode == 2 and b"a new run cannot resume" in again.stderr, again


def test_a_slow_trainer_that_takes_over_does_not_save_under_an_existing_name(tmp_path: Path) -> None:
    (tmp_path / "checkpoint-60").mkdir()
    former, own = EarlyStoppingCallback(4), EarlyStoppingCallback(4)
    former.early_stopping_patience_counter = 2
    saved = TrainerState(global_step=60, best_metric=1.0, stateful_callbacks=[former])
    saved.save_to_json(str(tmp_path / "checkpoint-60/trainer_state.json"))
    run, trainer = Mock(first=True, finished=False), Mock(_globalstep_last_logged=40)
    trainer.callback_handler.callbacks = [own]
    run.script.ignores_steps, run.script.engine.arrivals.spec.started_unix_s = False, 0
    run.script.engine.ask_part.return_value = None
    arguments = TrainingArguments(str(tmp_path), report_to="none")
    state, control = TrainerState(epoch=0, global_step=50, save_steps=10, num_train_epochs=3), TrainerControl()
    RunFlow(run, trainer).on_step_end(arguments, state, control, train_dataloader=Mock())
    assert (state.global_step, state.best_metric, control.should_save) == (61, 1.0, False)
    assert state.global_step - trainer._globalstep_last_logged == 10
    assert own.early_stopping_patience_counter == 2


def test_accelerate_saves_in_the_first_learner_even_if_that_role_moves_after_the_last_batch(tmp_path: Path) -> None:
    (log,) = train(tmp_path, "role_moves.py", learners=1)
    assert "first: False, saves: False\nfirst: True, saves: True" in log


@pytest.mark.newer
def test_each_trainer_evaluates_for_a_greedy_schedule() -> None:
    from transformers.optimization import GreedyLR

    flow = RunFlow(Mock(first=False), Mock(callback_handler=Mock(callbacks=[])))
    flow.on_train_begin(Mock(), None, None, lr_scheduler=GreedyLR(torch.optim.SGD([torch.zeros(1)], 0.1)))
    assert flow.evaluates


def test_a_learner_that_was_killed_where_lightnings_equal_parts_begin_trains_its_whole_part() -> None:
    strategy = PlesioStrategy(Mock(alone=True, index=0))
    trainer = Mock(accumulate_grad_batches=1, current_epoch=2, num_training_batches=24)
    strategy.run.script = Mock(learners=2, missed=40, position=Mock(has_own_steps=False))
    strategy._lightning_module, strategy._loaders, strategy._missed_steps = Mock(trainer=trainer), [Mock()] * 2, 40
    assert (strategy._equal_part(), strategy.run.script.position.steps) == (12, 24)


def test_the_training_loss_is_not_divided_by_lightnings_accumulation(tmp_path: Path) -> None:
    train(tmp_path, "accumulating_lightning.py", strategy="sync", learners=1)
    events = read_events(tmp_path / "runs/run")
    assert {x["contribution"]["loss"] for x in events if x["type"] == "ContributionAccepted"} == {3.0}
