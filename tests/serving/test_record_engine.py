"""The engine for classes and functions, the models of transformers that it runs, and smaller models."""

from __future__ import annotations

import copy
import gc
import json
import re
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import save_file
from transformers import AutoConfig, AutoModelForSequenceClassification

from plesio.errors import UserError
from plesio.serving import loading, shrinking, sources
from plesio.serving.engines.base import Engine, InvalidRequest
from plesio.serving.messages import STREAM_BYTES, STREAM_WINDOW, ReplicaSettings, ServeRequest
from tests.serving import tiny
from tests.serving.test_text_engine import run, text

pytestmark = pytest.mark.usefixtures("one_thread")
LONG_ROPE = {"rope_parameters": {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [8.0] * 4}}


def settings(name: str, **options: Any) -> ReplicaSettings:
    return ReplicaSettings(model=name if "/" in name else f"tests.serving.served:{name}", **options)


def engine_of(name: str, *bodies: Any, kind: Any = "predict", stream: bool = False, **options: Any) -> Engine:
    engine = loading.load(settings(name, **options)).make_engine("old")
    for id, body in enumerate(bodies):
        engine.submit(ServeRequest(id, kind, json.dumps(body).encode(), stream))
    return engine


def test_waiting_records_share_a_batch_and_a_bad_one_fails_alone() -> None:
    assert [json.loads(text(x)) for x in run(engine_of("Words", "a", "bb"), 1).values()] == [[1, 2], [2, 2]]
    outputs = run(engine_of("Words", "a", {"do": "raise"}))
    assert outputs[0][0].end == "stop" and outputs[1][0].end == "failed" and "this record is bad" in text(outputs[1])
    assert text(run(engine_of("Halves", {"x": 8}, {}))[0]) == '{"x":4.0}', "the second call needs a new copy"
    assert text(run(engine_of("double", 21))[0]) == "42"
    assert "use /predict" in text(run(engine_of("double", ["a"], kind="embed"))[0])
    with pytest.raises(UserError, match="async def"):
        engine_of("coroutine")


def test_a_stream_waits_for_its_client_and_is_closed_when_it_is_cancelled(tmp_path: Path) -> None:
    engine = engine_of("Words", {"closed": str(tmp_path / "closed")}, stream=True)
    assert len(run(engine)[0]) == STREAM_WINDOW and not engine.busy
    engine.allow(0, 5)
    assert len(run(engine)[0]) == 5
    engine.cancel(0)
    assert (tmp_path / "closed").exists()


def test_a_stream_of_large_items_waits_for_its_client_sooner() -> None:
    engine = engine_of("Words", {"size": STREAM_BYTES // 2}, stream=True)
    assert len(run(engine)[0]) == 2 and not engine.busy
    engine.allow(0, 1)
    assert len(run(engine)[0]) == 1


def test_streams_that_take_turns_keep_their_own_modes_and_random_numbers() -> None:
    records = [{"seed": 1, "count": 2}, {"seed": 1, "count": 5}, {"seed": None, "count": 1}, {"seed": None, "count": 1}]
    alone = text(run(engine_of("Modes", records[1], stream=True))[0])
    engine = engine_of("Modes", *records, stream=True)
    engine.submit(ServeRequest(9, "predict", b"0"))
    outputs = run(engine)
    assert text(outputs[1]) == alone and alone.count("[false,true,") == 5
    assert text(outputs[2]) != text(outputs[3]), "streams without a seed draw different numbers"
    assert text(outputs[9]) == "[true,false]" and torch.is_grad_enabled() and not torch.is_autocast_enabled("cpu")


@pytest.mark.parametrize("random", [False, True])
def test_a_stream_continues_on_another_engine_only_if_it_repeats_its_items(random: bool) -> None:
    body = {"count": 5, "random": random}
    sent, engine = run(engine_of("Words", body, stream=True), 2)[0], engine_of("Words")
    engine.submit(
        replace(ServeRequest(0, "predict", json.dumps(body).encode(), True), tokens=sent[0].tokens + sent[1].tokens)
    )
    *items, last = run(engine)[0]
    assert [json.loads(item.data)["number"] for item in items] == ([] if random else [2, 3, 4])
    assert last.end == ("failed" if random else "stop")


@pytest.mark.parametrize("stream", [False, True])
def test_a_new_version_waits_for_an_answer_that_has_begun(stream: bool) -> None:
    request = ServeRequest(0, "predict" if stream else "embed", b'["a", "a"]', stream)
    loaded = loading.load(settings("Linear", max_batch=1))
    engine, new = loaded.make_engine("old"), copy.deepcopy(loaded.modules)
    new[0][0].bias.data += 1
    engine.submit(request)
    outputs = run(engine, 1)
    engine.update("new", new)
    engine.submit(replace(request, id=1))
    run(engine, outputs=outputs)
    old, newer = (
        np.array([json.loads(x.data) for x in parts[:2]])
        if stream
        else np.frombuffer(parts[0].data, "f").reshape(2, -1)
        for parts in (outputs[0], outputs[1])
    )
    assert [{x.version for x in outputs[id]} for id in range(2)] == [{"old"}, {"new"}]
    assert (old[0] == old[1]).all() and np.allclose(newer, old + 1, atol=1e-5)


@pytest.mark.parametrize("pooling", ["mean_tokens", "cls_token"])
def test_embeddings_are_pooled_as_the_folder_says_whatever_their_padding(tmp_path: Path, pooling: str) -> None:
    folder, texts = tiny.save(tmp_path, "bert", kind=""), ["a", "a longer text"]
    (tmp_path / "config-of-pooling").mkdir()
    (tmp_path / "config-of-pooling/config.json").write_text(json.dumps({f"pooling_mode_{pooling}": True}))
    modules = [
        {"type": f"sentence_transformers.models.{x}", "path": "config-of-pooling"} for x in ("Pooling", "Normalize")
    ]
    (tmp_path / "modules.json").write_text(json.dumps(modules))
    found = np.frombuffer(run(engine_of(folder, texts, kind="embed"))[0][0].data, "f").reshape(2, -1)
    for vector, one in zip(found, texts, strict=True):
        states = tiny.model("bert", kind="")(torch.tensor([tiny.tokenizer().encode(one)]))[0][0].detach()
        expected = states.mean(0) if pooling == "mean_tokens" else states[0]
        assert np.allclose(vector, expected / expected.norm(), atol=1e-5)
    with pytest.raises(InvalidRequest, match=r"input\[1\]: .*1 to 512 tokens"):
        engine_of(folder, ["a", "a" * 513], kind="embed")


def test_embeddings_use_the_prompt_the_case_and_the_width_of_sentence_transformers(tmp_path: Path) -> None:
    def embed(one: str) -> Any:
        return np.frombuffer(run(engine_of(folder, [one], kind="embed"))[0][0].data, "f")

    folder = tiny.save(tmp_path, "bert", kind="")
    expected = embed("query: a text")[:8]
    settings = {"prompts": {"query": "query: "}, "default_prompt_name": "query", "truncate_dim": 8}
    (tmp_path / "config_sentence_transformers.json").write_text(json.dumps(settings))
    (tmp_path / "sentence_bert_config.json").write_text('{"do_lower_case": true}')
    assert embed("A Text") == pytest.approx(expected)
    (tmp_path / "pooling").mkdir()
    (tmp_path / "pooling/config.json").write_text('{"pooling_mode": "mean", "include_prompt": false}')
    (tmp_path / "modules.json").write_text(json.dumps([{"type": x, "path": "pooling"} for x in ("Transformer", "Pooling")]))
    with pytest.raises(UserError, match="cannot run the Pooling module"):
        embed("a")


def test_a_cross_encoder_of_sentence_transformers_classifies(tmp_path: Path) -> None:
    folder = tiny.save(tmp_path, "bert", kind="ForSequenceClassification", id2label={0: "fits"})
    (tmp_path / "modules.json").write_text('[{"type": "sentence_transformers.base.modules.transformer.Transformer"}]')
    assert json.loads(text(run(engine_of(folder, "good"))[0]))["label"] == "fits"


def test_a_classifier_that_claims_to_embed_is_refused(tmp_path: Path) -> None:
    folder, file = tiny.save(tmp_path, "bert", kind="ForSequenceClassification"), tmp_path / "config.json"
    file.write_text(file.read_text().replace("BertForSequenceClassification", "BertModel"))
    with pytest.raises(UserError, match="which BertModel would ignore"):
        engine_of(folder, "good")


def test_a_classifier_answers_with_the_probabilities_of_its_labels(tmp_path: Path) -> None:
    options = {"kind": "ForSequenceClassification", "id2label": {0: "no", 1: "yes"}}
    found = json.loads(text(run(engine_of(tiny.save(tmp_path, "bert", **options), "good", "another text"))[0]))
    expected = tiny.model("bert", **options)(torch.tensor([tiny.tokenizer().encode("good")])).logits[0].softmax(0)
    assert list(found["scores"].values()) == pytest.approx(expected.tolist(), abs=1e-5)
    assert found["label"] == ("no", "yes")[expected.argmax()]


@pytest.mark.parametrize(
    ("family", "sizes"),
    [
        ("fnet", {"intermediate_size": 32}),
        ("convbert", {"num_attention_heads": 2}),
        ("xlnet", {"n_head": 2, "d_model": 32}),
        ("gpt2", {"n_head": 2, "pad_token_id": -1}),
        ("phi3", {"num_attention_heads": 4, "pad_token_id": 0, "original_max_position_embeddings": 8, **LONG_ROPE}),
    ],
)
def test_a_result_does_not_depend_on_its_batch_even_if_the_model_notices_padding(
    tmp_path: Path, family: str, sizes: dict[str, Any]
) -> None:
    texts, model = ["good", "a much longer text", "nice"], saved_classifier(tmp_path, family, initializer_range=0.2, **sizes)
    outputs = run(engine_of(str(tmp_path), *texts))
    for number, words in enumerate(texts):
        assert list(json.loads(text(outputs[number]))["scores"].values()) == scores_of(model, words)


def saved_classifier(folder: Path, family: str, **sizes: Any) -> Any:
    torch.manual_seed(0)
    config = AutoConfig.for_model(family, vocab_size=len(tiny.tokenizer()), hidden_size=32, num_hidden_layers=2, **sizes)
    model = AutoModelForSequenceClassification.from_config(config).eval()
    for part in (model, tiny.tokenizer()):
        part.save_pretrained(folder)
    return model


def scores_of(model: Any, words: str) -> Any:
    return pytest.approx(model(torch.tensor([tiny.tokenizer().encode(words)])).logits[0].softmax(0).tolist(), abs=1e-5)


def test_a_new_version_is_not_padded_if_only_its_weights_notice_padding(tmp_path: Path) -> None:
    texts, model = ["good", "a much longer text"], saved_classifier(tmp_path, "fnet", initializer_range=0.2)
    zeros = {name: torch.zeros_like(tensor) for name, tensor in model.state_dict().items()}
    model.save_pretrained(tmp_path, state_dict=zeros)
    engine: Any = engine_of(str(tmp_path), *texts)
    run(engine)
    engine.update("2", [model])
    run(engine)
    assert list(engine.model.batch(texts)[0]["scores"].values()) == scores_of(model, "good")


def test_the_first_followed_version_is_checked_for_padding_too(tmp_path: Path) -> None:
    model = saved_classifier(tmp_path, "fnet", initializer_range=0.2)
    model.save_pretrained(tmp_path, state_dict={name: 0 * tensor for name, tensor in model.state_dict().items()})
    loaded: Any = loading.load(settings(str(tmp_path), follow="runs/r"))
    loaded.modules[0].load_state_dict(model.state_dict())
    result = loaded.make_engine("1").model.batch(["good", "a much longer text"])[0]
    assert list(result["scores"].values()) == scores_of(model, "good")


def test_a_short_text_does_not_change_bigbirds_later_results(tmp_path: Path) -> None:
    sizes = {"num_attention_heads": 2, "block_size": 2, "num_random_blocks": 1, "initializer_range": 0.2}
    model, long = saved_classifier(tmp_path, "big_bird", **sizes), "a much longer text than the first one" * 2
    engine: Any = engine_of(str(tmp_path))
    short_result, long_result = (list(engine.model.batch([words])[0]["scores"].values()) for words in ("good", long))
    assert long_result == scores_of(model, long) and short_result == scores_of(model, "good")


def test_refused_texts_do_not_stay_in_memory(tmp_path: Path) -> None:
    engine: Any = engine_of(tiny.save(tmp_path, "bert", kind=""))
    words = "x" * (engine.model.longest + 1)
    references = sys.getrefcount(words)
    with pytest.raises(InvalidRequest, match="split longer texts"):
        engine.model.tokens(words)
    gc.collect()
    assert sys.getrefcount(words) == references


def test_an_adapter_is_refused_with_advice(tmp_path: Path) -> None:
    (tmp_path / "adapter_config.json").touch()
    with pytest.raises(UserError, match="merge_and_unload"):
        sources.check_exists(str(tmp_path))


def test_a_classifier_ranks_pairs_of_texts_but_makes_no_embeddings(tmp_path: Path) -> None:
    options = {"kind": "ForSequenceClassification", "id2label": {0: "fits"}}
    folder, pairs = tiny.save(tmp_path, "bert", **options), (["sky", "It is blue."], ["sea", "Salt."])
    outputs = run(engine_of(folder, *pairs))
    for number, pair in enumerate(pairs):
        expected = tiny.model("bert", **options)(**tiny.tokenizer()(*pair, return_tensors="pt")).logits.sigmoid().item()
        assert json.loads(text(outputs[number]))["scores"]["fits"] == pytest.approx(expected, abs=1e-5)
    with pytest.raises(InvalidRequest, match="use /predict"):
        engine_of(folder, ["sky"], kind="embed")


@pytest.mark.parametrize("layers", [1, 2])
def test_a_configuration_with_fewer_layers_than_its_weights_gets_a_warning(tmp_path: Path, layers: int) -> None:
    tiny.model(num_hidden_layers=2).save_pretrained(tmp_path)
    tiny.tokenizer().save_pretrained(tmp_path)
    tiny.model(num_hidden_layers=layers, architectures=["LlamaForCausalLM"]).config.save_pretrained(tmp_path)
    assert ("more layers" in loading.load(ReplicaSettings(model=str(tmp_path))).warning) == (layers == 1)


def test_a_folder_without_a_tokenizer_or_with_missing_weights_is_refused(tmp_path: Path) -> None:
    tiny.model().save_pretrained(tmp_path)
    with pytest.raises(UserError, match="--tokenizer"):
        engine_of(str(tmp_path))
    tiny.tokenizer().save_pretrained(tmp_path)
    tiny.model(num_hidden_layers=3, architectures=["LlamaForCausalLM"]).config.save_pretrained(tmp_path)
    with pytest.raises(UserError, match="lacks weights that .* needs, such as 'model.layers.2"):
        engine_of(str(tmp_path))
    compiled = {f"_orig_mod.{name}": x.clone() for name, x in tiny.model().state_dict().items()}
    save_file(compiled, tmp_path / "model.safetensors", {"format": "pt"})
    with pytest.raises(UserError, match="begin with '_orig_mod"):
        engine_of(str(tmp_path))


@pytest.mark.parametrize(
    ("options", "size", "error"),
    [pytest.param({"int8": True}, 0.3, (0.05, 2), marks=pytest.mark.engines), ({"prune": 0.5}, 1, (10, 70))],
)
def test_a_smaller_model_is_measured_and_takes_new_versions(
    options: Any, size: float, error: tuple[float, float]
) -> None:
    chosen = settings("Linear", samples=(b'"abc"',), **options)
    loaded = loading.load(chosen)
    before, new = shrinking.measure(loaded.modules, loaded.run_samples), copy.deepcopy(loaded.modules)
    shrinking.shrink(loaded.modules, chosen)
    after = shrinking.measure(loaded.modules, loaded.run_samples)
    shown = re.search(r"change by ([\d.]+) %", shrinking.compare(before, after))
    assert shown and error[0] < float(shown[1]) < error[1]
    assert after.size_bytes / before.size_bytes == pytest.approx(size, abs=0.03)
    for parameter in new[0].parameters():
        parameter.data *= 2
    shrinking.shrink(new, chosen)
    engine = loaded.make_engine("old")
    engine.update("new", new)
    run(engine)
    assert np.allclose(loaded.run_samples()[0], 2 * np.array(after.results), atol=1e-4)


def test_pruning_refuses_a_weight_that_is_computed() -> None:
    with pytest.raises(UserError, match="remove `weight_norm`"):
        shrinking.shrink([torch.nn.utils.parametrizations.weight_norm(torch.nn.Linear(2, 2))], settings("Linear", prune=0.5))
