"""A model in stages generates what transformers generates, and the stages of a replica recover together."""

from __future__ import annotations

import random
import shutil
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from transformers.models.qwen3.modeling_qwen3 import Qwen3Attention

from plesio.errors import UserError
from plesio.serving import loading, stage_loading
from plesio.serving import messages as m
from plesio.serving.chains import STUCK_S, StageChain
from plesio.serving.router import SILENT_S, RequestRouter
from tests.serving import tiny
from tests.serving.test_text_engine import request, text

pytestmark = pytest.mark.usefixtures("one_thread")
STAGES = 3


class Stages:
    """The stages of one replica in one process. Each `advance` lets a random stage work."""

    def __init__(self, folder: Path, family: str, config: dict[str, Any] | None = None, **options: Any) -> None:
        model, self.rng = tiny.save(folder, family, num_hidden_layers=4, **config or {}), random.Random(0)
        self.queues: list[list[bytes]] = [[] for _ in range(STAGES)]
        self.outputs: dict[int, list[m.RequestOutput]] = defaultdict(list)
        self.engines = [self._load(m.ReplicaSettings(model=model, stages=STAGES, stage=i, **options)) for i in range(STAGES)]
        self.first, self.most_under_way = self.engines[0], 0

    def _load(self, settings: m.ReplicaSettings) -> Any:
        return stage_loading.load(settings, lambda x: self.queues[(settings.stage + 1) % STAGES].append(m.encode(x)), print)

    def advance(self, turns: int = 10_000) -> None:
        for number in self.rng.choices(range(STAGES + 1), k=turns):
            if number < STAGES and self.queues[number]:
                self.engines[number].receive(m.decode("down", self.queues[number].pop(0)))
            for output in self.first.step() if number == STAGES and self.first.busy else ():
                self.outputs[output.id].append(output)
            self.most_under_way = max(self.most_under_way, sum(map(len, self.queues)))


@pytest.mark.parametrize("family", ["llama", "gpt2", "qwen3"])
def test_requests_that_join_and_leave_get_the_text_of_transformers(tmp_path: Path, family: str) -> None:
    stages, wanted = Stages(tmp_path, family, batch_tokens=24, max_batch=6), {}
    for id in range(14):
        own = "".join(stages.rng.choices("abcdefgh ", k=stages.rng.choice((1, 5, 130))))
        wanted[id] = "All of these prompts begin with the same words. " * (id % 2) + own, stages.rng.randint(1, 12)
        stages.first.submit(request(id, *wanted[id]))
        stages.advance(stages.rng.randint(0, 30))
        if id % 4 == 3:
            stages.first.cancel(id - 1)
            del wanted[id - 1]
    stages.advance()
    whole = tiny.model(family, num_hidden_layers=4)
    assert {id: text(stages.outputs[id]) for id in wanted} == {id: tiny.greedy(whole, *wanted[id]) for id in wanted}
    assert stages.most_under_way == STAGES and any(stages.outputs[id][-1].usage[1] for id in wanted)
    for engine in stages.engines[1:]:
        assert sum(x.numel() for x in engine.runner.stage.model.parameters()) < 0.5 * whole.num_parameters()


LATE_WINDOWS = {"use_sliding_window": True, "sliding_window": 8, "max_window_layers": 2}


def test_a_window_in_later_stages_does_not_shorten_the_context(tmp_path: Path) -> None:
    stages, prompt = Stages(tmp_path, "qwen3", LATE_WINDOWS), "This prompt is longer than the window."
    stages.first.submit(request(0, prompt, 12))
    stages.advance()
    assert text(stages.outputs[0]) == tiny.greedy(tiny.model("qwen3", num_hidden_layers=4, **LATE_WINDOWS), prompt, 12)


def test_a_later_stage_that_cannot_apply_its_window_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def without_window(layer: Any, *args: Any, **kwargs: Any) -> None:
        build(layer, *args, **kwargs)
        layer.sliding_window = None

    build = Qwen3Attention.__init__
    monkeypatch.setattr(Qwen3Attention, "__init__", without_window)
    with pytest.raises(UserError, match="cannot apply the sliding window"):
        Stages(tmp_path, "qwen3", LATE_WINDOWS)


def test_overwriting_the_file_does_not_change_a_loaded_model(tmp_path: Path) -> None:
    stages = Stages(tmp_path / "served", "llama")
    whole = loading.load(m.ReplicaSettings(model=str(tmp_path / "served")))
    checksum = loading.weights_checksum(whole)
    tiny.save(tmp_path / "other", "llama", seed=1, num_hidden_layers=4)
    shutil.copyfile(tmp_path / "other/model.safetensors", tmp_path / "served/model.safetensors")
    stages.first.submit(request(0, "a text", 12))
    stages.advance()
    assert loading.weights_checksum(whole) == checksum
    assert text(stages.outputs[0]) == tiny.greedy(tiny.model("llama", num_hidden_layers=4), "a text", 12)


def test_after_a_reset_the_steps_under_way_change_nothing(tmp_path: Path) -> None:
    stages = Stages(tmp_path, "llama", link="bf16")
    stages.first.submit(request(0, "undisturbed", 12))
    stages.advance()
    stages.first.submit(request(1, "another text", 12))
    stages.first.step()
    stages.first.receive(m.ResetStages(1))
    stages.first.submit(request(2, "undisturbed", 12))
    stages.advance()
    assert text(stages.outputs[2]) == text(stages.outputs[0]) != "" and 1 not in stages.outputs


def test_no_lane_starves_if_the_first_stage_is_the_slowest(tmp_path: Path) -> None:
    stages = Stages(tmp_path, "llama")
    for id in range(STAGES):
        stages.first.submit(request(id, "text", 50))
    for _ in range(30):
        stages.outputs.update((output.id, [output]) for output in stages.first.step())
        for number in (1, 2, 0):
            while stages.queues[number]:
                stages.engines[number].receive(m.decode("down", stages.queues[number].pop(0)))
    assert len(stages.outputs) == STAGES


def test_refused_requests_do_not_hide_a_replica_that_hangs() -> None:
    router = RequestRouter()
    router.on_status("a", ("v",))
    router.on_outputs("a", [m.RequestOutput(0, "v", b"text")])
    for _ in range(3):
        router.on_outputs("a", [m.error_output(1, "invalid", "too long")])
        hanging = router.tick(SILENT_S / 2)
    assert hanging == ["a"]


def test_a_model_that_cannot_be_cut_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="cannot cut BloomForCausalLM into stages: it computes more than embeddings"):
        Stages(tmp_path, "bloom")


@given(st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from(["lost", "old", "new", "old", "reset"])), max_size=40))
def test_a_replica_serves_only_with_all_stages_on_one_version_and_without_older_requests(
    events: list[tuple[str, str]],
) -> None:
    chain, loaded, epoch, stale = StageChain(list("abc")), dict[str, str](), 0, False
    for name, event in events:
        if event == "lost":
            chain.on_lost(name)
            loaded.pop(name, None)
            epoch, stale = (0, False) if name == "a" else (epoch, stale or "a" in loaded)
        elif event == "reset" and (message := chain.reset()) is not None:
            epoch, stale = message.epoch, False
        elif event != "reset" and chain.on_status(name, m.ReplicaStatus((loaded.setdefault(name, event),), "", epoch)):
            assert len(loaded) == 3 and len(set(loaded.values())) == 1 and not stale
        assert bool(chain.next_stage("c", m.StageTokens(chain.epoch, 0, []))) == chain.serves <= (len(loaded) == 3)


def test_a_stage_that_hangs_while_another_starts_is_replaced() -> None:
    chain = StageChain(list("abc"))
    chain.on_status("a", m.ReplicaStatus(("v",)))
    assert not chain.tick(STUCK_S, hangs=False)
    chain.on_status("b", m.ReplicaStatus(("v",)))
    assert list(chain.tick(1.0, hangs=False)) == ["a"]
