"""A server of a run answers as transformers does with the script's own model."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import transformers

from chaos.waiting import wait_for
from plesio.errors import ModelMismatch, UserError
from plesio.serving import loading, stage_loading
from plesio.serving.messages import ReplicaSettings
from plesio.training.followers.loading import end_tokens, match_configs
from plesio.training.synchronizer.state_checks import check_files
from plesio.training.tensors.configs import UploadedConfigs
from plesio.training.tensors.models import config_files, tensors_of
from tests import background
from tests.pages import WAIT_S
from tests.serving import tiny
from tests.serving.servers import serve

SCRIPT = """
import os, time, torch, transformers, plesio

model = transformers.AutoModel{}.from_pretrained("base")
model, optimizer = plesio.join().prepare(model, torch.optim.SGD(model.parameters(), 1e-6))
while os.path.exists("pause"):
    time.sleep(0.05)
for _ in range(3):
    ids = torch.randint(256, (2, 8))
    model(ids, labels={}).loss.backward()
    optimizer.step()
"""


def write_regression(folder: Path) -> None:
    tiny.save(folder / "base", "bert", kind="ForSequenceClassification", num_labels=1)
    (folder / "train.py").write_text(SCRIPT.format("ForSequenceClassification", "torch.ones(2)"))


def train(folder: Path, *options: str) -> str:
    words = [sys.executable, "-m", "plesio", "run", "--name", "r", "--learners", "1", *options, "train.py"]
    done = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=True)
    return done.stdout + done.stderr


@pytest.mark.slow
def test_a_text_ends_at_the_end_tokens_of_the_runs_generation_config(tmp_path: Path) -> None:
    transformers.GenerationConfig(eos_token_id=[*range(256)]).save_pretrained(tiny.save(tmp_path / "base"))
    (tmp_path / "train.py").write_text(SCRIPT.format("ForCausalLM", "ids"))
    train(tmp_path)
    with serve(tmp_path, "runs/r --tokenizer base") as served:
        [choice] = served.ask("/v1/completions", {"prompt": "a", "max_tokens": 5, "temperature": 0})[1]["choices"]
    assert (choice["text"], choice["finish_reason"]) == ("", "stop")


@pytest.mark.slow
def test_a_server_learns_in_a_later_version_that_its_model_is_a_regression(tmp_path: Path) -> None:
    write_regression(tmp_path)
    (tmp_path / "pause").touch()
    with background.plesio(tmp_path, "run --name r --learners 1 train.py", "") as run:
        wait_for((tmp_path / "runs/r/run.json").exists, "the run has a folder", WAIT_S)
        with serve(tmp_path, "runs/r --tokenizer base") as served:
            (tmp_path / "pause").unlink()
            assert run.process.wait(WAIT_S) == 0 and "problem_type" not in run.text()
            model = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "runs/r")
            value = model(tiny.tokenizer().encode("text", return_tensors="pt")).logits.item()
            scores = pytest.approx({"LABEL_0": value}, abs=1e-4)
            wait_for(lambda: served.ask("/predict", "text")[1]["result"]["scores"] == scores, "the value is served", WAIT_S)


@pytest.mark.slow
def test_a_run_without_synchronous_rounds_says_that_it_lacks_the_problem_type(tmp_path: Path) -> None:
    write_regression(tmp_path)
    assert "Pass problem_type='regression'" in train(tmp_path, "--start-rounds", "0")


def test_a_follower_may_rename_the_labels_but_not_reorder_them() -> None:
    trained, renamed, reordered = (tiny.model("bert", kind="", id2label=dict(enumerate(x))) for x in ("ab", "xy", "BA"))
    assert match_configs([trained, renamed], config_files([trained, trained])) == []
    with pytest.raises(ModelMismatch, match="numbers its labels differently"):
        match_configs([reordered], config_files([trained]))
    with pytest.raises(ModelMismatch, match="numbers its labels differently"):
        match_configs([torch.nn.Sequential(reordered)], config_files([torch.nn.Sequential(trained)]))


@pytest.mark.parametrize("change", [{"rope_theta": 77.0}, {"hidden_act": "relu"}, {"num_attention_heads": 8}])
def test_a_follower_refuses_a_setting_that_changes_the_results(change: dict[str, object]) -> None:
    trained = config_files([tiny.model()])
    assert match_configs([tiny.model(use_cache=False, attention_dropout=0.3, hidden_act="swish")], trained) == []
    with pytest.raises(ModelMismatch, match=next(iter(change))):
        match_configs([tiny.model(**change)], trained)


@pytest.mark.parametrize(("size", "warns"), [(15, True), (257, False), (320, False), (5000, True)])
def test_a_server_warns_of_a_tokenizer_with_another_size(tmp_path: Path, size: int, warns: bool) -> None:
    folder = tiny.save(tmp_path, vocab_size=size)
    assert ("check --tokenizer" in loading.load(ReplicaSettings(model=folder, tokenizer=folder)).warning) == warns


def test_a_classifier_that_lacks_the_tokenizers_tokens_is_refused_with_both_sizes(tmp_path: Path) -> None:
    config = transformers.BertConfig(vocab_size=15, hidden_size=12, num_hidden_layers=1, intermediate_size=8)
    transformers.BertForSequenceClassification(config).save_pretrained(tmp_path / "model")
    with pytest.raises(UserError, match="257 tokens, but the model has 15; check --tokenizer"):
        loading.load(ReplicaSettings(model=str(tmp_path / "model"), tokenizer=tiny.save(tmp_path / "other")))


TWINS = """
from torch import nn

class Served:
    def setup(self):
        self.net = nn.Linear(2, 2)
        self.by_language = {{"en": {}}}

    def batch(self, records):
        return records
"""


@pytest.mark.parametrize(
    ("inner", "follow", "warns"),
    [("nn.Linear(2, 2)", "run", True), ("nn.Linear(2, 2)", "", False), ("self.net", "run", False),
     ("nn.Embedding(2, 2)", "run", False)],
)  # fmt: skip
def test_a_server_warns_of_a_models_twin_that_gets_no_weights(tmp_path: Path, inner: str, follow: str, warns: bool) -> None:
    (file := tmp_path / f"{tmp_path.name}.py").write_text(TWINS.format(inner))
    warning = loading.load(ReplicaSettings(model=f"{file}:Served", follow=follow)).warning
    assert ("self.by_language['en'] has the same layers as self.net" in warning) == warns


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_a_quantized_layer_is_refused_with_the_option_that_quantizes() -> None:
    model = torch.ao.quantization.quantize_dynamic(torch.nn.Sequential(torch.nn.Linear(2, 2)))
    with pytest.raises(UserError, match=r"'0' is a quantized layer.*--int8"):
        tensors_of([model], ())


@pytest.mark.parametrize(
    ("count", "size", "end", "warns"),
    [
        (49_152, 50_257, 50_256, True),  # SmolLM2's tokenizer for GPT-2
        (30_522, 50_257, None, True),  # BERT's
        (50_295, 51_200, [50_256], False),  # Phi-2 pads its vocabulary
        (18, 36, None, True),
        (65, 128, None, False),
        (259, 384, 50_256, False),  # a small GPT-2 has kept the default end token
    ],
)
def test_a_tokenizer_of_a_similar_size_is_told_from_padding(count: int, size: int, end: Any, warns: bool) -> None:
    config, settings = SimpleNamespace(vocab_size=size, eos_token_id=end), ReplicaSettings(model="m", tokenizer="t")
    assert bool(loading._tokenizer_warning(range(count), config, settings)) == warns


def test_a_mistyped_tokenizer_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(UserError, match="'tokk' is no folder.*--tokenizer"):
        loading.load_tokenizer("tokk", ReplicaSettings(model="m", tokenizer="tokk"))


def test_a_server_says_that_it_guesses_the_pooling_of_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tiny.save(tmp_path, "bert", kind="")
    monkeypatch.setattr(loading, "_folder", lambda _: contextlib.nullcontext(folder))
    assert "--follow runs/r" in loading.load(ReplicaSettings(model="runs/r", follow="runs/r")).warning
    assert "mean pooling" in loading.load(ReplicaSettings(model=folder)).warning
    Path(folder, "modules.json").write_text('[{"type": "Pooling", "path": "pooling"}]')
    with pytest.raises(UserError, match="lacks the file pooling/config"):
        loading.load(ReplicaSettings(model=folder))
    Path(folder, "pooling").mkdir()
    Path(folder, "pooling/config.json").write_text('{"pooling_mode": "cls"}')
    assert not loading.load(ReplicaSettings(model=folder, follow="runs/r")).warning


def test_the_end_tokens_of_both_configurations_count() -> None:
    (model := tiny.model()).config.eos_token_id = 6
    assert end_tokens(config_files([model])) == {6, tiny.END}


def test_a_model_of_peft_says_that_the_run_lacks_its_problem_type(capsys: pytest.CaptureFixture[str]) -> None:
    class Adapted(torch.nn.Module):
        config, get_base_model = transformers.BertConfig(), None

    (configs := UploadedConfigs([Adapted()])).files()
    Adapted.config.problem_type = "regression"
    configs.check(uploads_again=True)
    assert "Pass problem_type='regression'" in capsys.readouterr().err


def with_adapter(lora_alpha: int = 32, **settings: object) -> torch.nn.Module:
    """Return a wrapper with the attribute that PEFT's models have."""
    model = torch.nn.ModuleDict({"base_model": tiny.model(**settings)})
    model["base_model"].config.class_weights = torch.ones(2)  # not valid in JSON
    vars(model)["peft_config"] = {"default": SimpleNamespace(lora_alpha=lora_alpha, target_modules={"q_proj"})}
    return model


@pytest.mark.parametrize("change", [{"rope_theta": 77.0}, {"num_attention_heads": 8}, {"lora_alpha": 8}])
def test_a_follower_also_compares_the_settings_inside_a_wrapper(change: dict[str, Any]) -> None:
    check_files(trained := config_files([with_adapter()]))
    assert match_configs([with_adapter(use_cache=False)], trained) == []
    with pytest.raises(ModelMismatch, match=next(iter(change))):
        match_configs([with_adapter(**change)], trained)


def test_a_runs_model_is_built_from_a_replaced_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = SimpleNamespace(files=lambda: {"config.json": b"of a learner", "model.safetensors": b""})
    monkeypatch.setattr(loading, "follow_run", lambda _: contextlib.nullcontext(weights))

    def config() -> bytes:
        with loading._folder(ReplicaSettings(model=str(tmp_path), follow=str(tmp_path))) as folder:
            return Path(folder, "config.json").read_bytes()

    (tmp_path / "run.json").touch()
    assert config() == b"of a learner"
    (tmp_path / "config.json").write_bytes(b'"of the user"')
    assert config() == b'"of the user"'
    (tmp_path / "config.json").write_text('{"attn_implementation": "someone/kernel"}')
    with pytest.raises(UserError, match="may name code"):
        config()
    with pytest.raises(UserError, match="may name code"):
        loading.load(ReplicaSettings(model=str(tmp_path)))  # as for a run with ranks, which cannot be followed
    with pytest.raises(UserError, match="may name code"):
        stage_loading.load(ReplicaSettings(model=str(tmp_path), stages=2), print, print)
