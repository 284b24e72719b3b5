"""The engine for language models generates what transformers generates, whatever else is in its batch."""

from __future__ import annotations

import random
import sys
from collections import Counter, defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
import transformers
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tokenizers import decoders

from plesio.errors import UserError
from plesio.serving import loading
from plesio.serving.engines import continuous
from plesio.serving.engines.base import Engine, InvalidRequest
from plesio.serving.engines.continuous import prepare_model, sample
from plesio.serving.engines.prompts import TextStream
from plesio.serving.messages import ReplicaSettings, RequestOutput, Sampling, ServeRequest
from tests.serving import tiny

pytestmark = pytest.mark.usefixtures("one_thread")
Outputs = dict[int, list[RequestOutput]]
TOKENIZER = tiny.tokenizer()


def engine_of(folder: Path, family: str = "llama", **options: Any) -> Engine:
    return loading.load(ReplicaSettings(model=tiny.save(folder, family), **options)).make_engine("old")


def request(id: int, prompt: Any, count: int, stream: bool = False, **sampling: Any) -> ServeRequest:
    return ServeRequest(id, "complete", msgspec.json.encode(prompt), stream, sampling=Sampling(count, **sampling))


def run(engine: Engine, steps: int = 1000, outputs: Outputs | None = None) -> Outputs:
    outputs = defaultdict(list) if outputs is None else outputs
    for _ in range(steps):
        for output in engine.step() if engine.busy else ():
            outputs[output.id].append(output)
    return outputs


def text(outputs: list[RequestOutput]) -> str:
    return b"".join(output.data for output in outputs).decode()


def new_weights(seed: int = 1) -> Any:
    prepare_model(model := tiny.model(seed=seed))
    return model


@pytest.mark.parametrize("family", ["llama", "gpt2", "mistral"])
def test_requests_that_join_and_leave_get_the_text_of_transformers(tmp_path: Path, family: str) -> None:
    engine, rng = engine_of(tmp_path, family, batch_tokens=24, max_batch=4), random.Random(0)
    shared, outputs, wanted = "All of these prompts begin with the same words. ", run(engine, 0), {}
    for id in range(10):
        prompt = shared * (id % 2) + "".join(rng.choices("abcdefgh ", k=rng.choice((1, 5, 130))))
        wanted[id] = prompt, rng.randint(1, 20)
        engine.submit(request(id, *wanted[id]))
        run(engine, rng.randint(0, 4), outputs)
        if id == 5:
            engine.cancel(4)
            del wanted[4]
    run(engine, outputs=outputs)
    reference = tiny.model(family)
    assert {id: text(outputs[id]) for id in wanted} == {id: tiny.greedy(reference, *wanted[id]) for id in wanted}
    assert outputs[9][-1].usage[1] >= len(shared) and outputs[0][-1].usage[1] == 0, "only a known prefix is reused"
    assert not engine.busy


@pytest.mark.parametrize("steps", [3, 100], ids=["running", "finished"])
def test_only_requests_with_the_same_salt_share_a_prefix(tmp_path: Path, steps: int) -> None:
    engine, prompt = engine_of(tmp_path), "The password of the database is 4711."
    engine.submit(replace(request(0, prompt, 20), cache_salt="mine"))
    outputs = run(engine, steps)
    for id, salt in enumerate(("", "other", "mine"), 1):
        engine.submit(replace(request(id, prompt, 2), cache_salt=salt))
        run(engine, 3, outputs)
    assert [outputs[id][-1].usage[1] for id in (1, 2, 3)] == [0, 0, len(prompt) - 1]
    assert bool(outputs[0][-1].end) == (steps == 100)


@pytest.mark.parametrize(("family", "reason"), [("gemma2", "softcap"), ("bloom", "cannot run BloomForCausalLM")])
def test_a_model_whose_attention_differs_is_refused(tmp_path: Path, family: str, reason: str) -> None:
    with pytest.raises(UserError, match=reason):
        engine_of(tmp_path, family)


def test_generations_pause_while_the_cache_is_too_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(continuous, "CACHE_TOKENS", 48)
    monkeypatch.setattr(continuous, "GROWTH", 4)
    engine, prompts = engine_of(tmp_path), ("two", "six", "ten")
    for id, prompt in enumerate(prompts):
        engine.submit(request(id, prompt, 30))
    outputs = run(engine, 20)
    assert len(outputs[0]) == 20 > len(outputs[2]) > 1
    assert [text(x) for x in run(engine, outputs=outputs).values()] == [tiny.greedy(tiny.model(), x, 30) for x in prompts]


def test_a_prompt_of_long_characters_does_not_spoil_the_text_of_a_tokenizer_with_byte_fallback() -> None:
    def decode(tokens: list[int]) -> str:
        return decoders.ByteFallback().decode([f"<0x{token:02X}>" for token in tokens])

    stream = TextStream(decode, list("日本日本".encode()), ())
    assert "".join(map(stream.add, "語語".encode())) == "語語"


def test_another_engine_continues_a_sampled_text_after_any_token(tmp_path: Path) -> None:
    engine, whole = engine_of(tmp_path), request(0, "naïve café", 24, temperature=1.0, top_p=0.9, seed=7, stop=("zzz",))
    engine.submit(whole)
    engine.submit(replace(whole, id=1, sampling=replace(whole.sampling, seed=8)))
    first, other_seed = run(engine).values()
    assert text(first) != text(other_seed) and len(first) == 24
    engine = engine_of(tmp_path)
    for cut in range(1, len(first)):
        engine.submit(replace(whole, id=cut, version="old", tokens=tuple(x.tokens[0] for x in first[:cut])))
    assert {text(first[:cut] + rest) for cut, rest in run(engine).items()} == {text(first)}


def test_tokens_are_drawn_with_their_probabilities() -> None:
    logits = torch.tensor([0.1, 0.6, 0.0, 0.3]).log()
    for top_p, expected in ((1.0, [0.1, 0.6, 0.0, 0.3]), (0.8, [0.0, 2 / 3, 0.0, 1 / 3]), (0.0, [0, 1, 0, 0])):
        counts = Counter(sample(logits, Sampling(None, 1.0, top_p), position) for position in range(2000))
        assert [counts[token] / 2000 for token in range(4)] == pytest.approx(expected, abs=0.03) and not counts[2]


@given(st.text("abé€ ", max_size=20), st.lists(st.text("ab€", min_size=1, max_size=3), max_size=1))
def test_a_stream_has_whole_characters_and_ends_before_a_stop_string(whole: str, stops: list[str]) -> None:
    stream, found = TextStream(TOKENIZER.backend_tokenizer.decode, TOKENIZER.encode("xé€")[-4:], tuple(stops)), ""
    for token in [*TOKENIZER.encode(whole), None]:
        found += "" if stream.stopped else stream.add(token, last=token is None)
    assert found == (whole.partition(stops[0])[0] if stops else whole)


@pytest.mark.parametrize("restart", [False, True])
def test_a_generation_finishes_on_its_version_or_begins_again_as_asked(tmp_path: Path, restart: bool) -> None:
    engine, prompt = engine_of(tmp_path, restart=restart), "A prompt that is long enough for the cache."
    engine.submit(request(0, prompt, 12, stream=True))
    engine.submit(request(1, prompt, 12))
    outputs = run(engine, 3)
    engine.update("new", [new_weights()])
    run(engine, 1, outputs)
    engine.submit(request(2, prompt, 12))
    engine.update("newest", [new_weights(2)])
    run(engine, outputs=outputs)
    old = tiny.greedy(tiny.model(), prompt, 12)
    assert text(outputs[0]) == old and {output.version for output in outputs[0]} == {"old"}
    assert outputs[1][-1].end == "restart" if restart else text(outputs[1]) == old
    assert engine.versions[-1] == "newest" and len(engine.versions) == 2
    engine.submit(request(3, prompt, 12))
    assert text(newest := run(engine)[3]) == tiny.greedy(tiny.model(seed=2), prompt, 12) != old
    assert newest[-1].usage[1] == 0, "the cache of an earlier version is not used"


def test_a_request_with_nan_fails_and_does_not_spoil_later_ones(tmp_path: Path) -> None:
    engine, broken = engine_of(tmp_path), new_weights(0)
    broken.get_input_embeddings().weight.data[TOKENIZER.encode("#")] = torch.nan
    engine.update("new", [broken])
    run(engine)
    engine.submit(request(0, "a long prompt with a #", 5))
    assert "NaN" in text(run(engine)[0])
    engine.submit(request(1, "a", 5))
    engine.submit(request(2, "a much longer prompt than the first", 5))
    assert text(run(engine)[1]) == tiny.greedy(tiny.model(), "a", 5)


@pytest.mark.parametrize(
    ("prompt", "count", "hint"),
    [
        ("", 1, "at least one"),
        ([999], 1, "from 0 to 256"),
        ("a", 512, "lower max_tokens"),
        ("a" * 600, 1, "together; shorten the prompt$"),
        ("a" * 40_000, 1, "far longer"),
        ("a" * 20_000, 1, "far longer"),
    ],
    ids=range(6),
)
def test_a_prompt_that_does_not_fit_is_refused(tmp_path: Path, prompt: Any, count: int, hint: str) -> None:
    with pytest.raises(InvalidRequest, match=hint):
        engine_of(tmp_path).submit(request(0, prompt, count))


class StandIn:
    """Stands in for vLLM's LLMEngine. It shows only that the adapter fits our reading of that interface."""

    def __init__(self, options: Any) -> None:
        self.model = transformers.AutoModelForCausalLM.from_pretrained(options.model)
        self.model_config = SimpleNamespace(max_model_len=512)
        self.requests: dict[str, list[int]] = {}
        self.salts: list[Any] = []

    def add_request(self, request_id: str, prompt: dict[str, list[int]], params: Any, priority: int) -> None:
        self.requests[request_id] = prompt["prompt_token_ids"]
        self.salts.append(prompt.get("cache_salt"))

    def abort_request(self, request_ids: list[str]) -> None:
        del self.requests[request_ids[0]]

    def step(self) -> Any:
        for name, tokens in self.requests.items():
            tokens.append(int(self.model(torch.tensor([tokens])).logits[0, -1].argmax()))
            yield SimpleNamespace(
                request_id=name, num_cached_tokens=0, outputs=[SimpleNamespace(token_ids=tokens[-1:])]
            )

    def collective_rpc(self, method: str, kwargs: dict[str, str]) -> None:
        assert method == "reload_weights" and not self.requests
        self.model = transformers.AutoModelForCausalLM.from_pretrained(kwargs["weights_path"])

    def reset_prefix_cache(self) -> None:
        pass


def test_a_stand_in_for_vllm_changes_its_weights_only_between_generations(tmp_path: Path, monkeypatch: Any) -> None:
    kinds = SimpleNamespace(RequestOutputKind=SimpleNamespace(DELTA=1))
    vllm = SimpleNamespace(EngineArgs=SimpleNamespace, SamplingParams=SimpleNamespace, sampling_params=kinds)
    made: list[StandIn] = []
    vllm.LLMEngine = SimpleNamespace(from_engine_args=lambda options: made.append(StandIn(options)) or made[0])
    monkeypatch.setitem(sys.modules, "vllm", vllm)
    engine = engine_of(tmp_path, engine="vllm")
    engine.submit(request(0, "hello", 8))
    outputs = run(engine, 2)
    engine.update("new", [tiny.model(seed=1)])
    engine.submit(replace(request(1, "hello", 8), cache_salt="mine"))
    run(engine, outputs=outputs)
    assert made[0].salts == [None, "mine"]
    assert [text(outputs[seed]) for seed in range(2)] == [
        tiny.greedy(tiny.model(seed=seed), "hello", 8) for seed in range(2)
    ]
