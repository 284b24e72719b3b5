"""What a hostile learner or follower cannot do to a run, and that the same defences let honest peers pass."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import torch

from plesio import Follower, codecs
from plesio.clock import SystemClock
from plesio.errors import CodecError, WireError
from plesio.records import Contribution, Dataset, Version
from plesio.training import protocol as m
from plesio.training.coordinator import RunCoordinator
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.coordinator import name_refusal
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunState
from plesio.training.followers import messages as following
from plesio.training.groups import saved
from plesio.training.identities import LearnerNames
from plesio.training.learner.replica import Replica
from plesio.training.strategies.text import parse
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.flat import Layout, pack_state, unpack_state
from plesio.training.tensors.optimizers import SETTINGS, MeanStep, to_tensor
from plesio.training.tensors.served import rule_of
from plesio.training.tensors.shards import Place
from plesio.wire import blocking
from plesio.wire.resumable import MessagePart
from tests.followed_by_hand import TOKEN, HandRun

OWN, GUEST, FIRST = "learner-0", "guest", Version(1, 0)
TEXT = torch.frombuffer(bytearray(b"{}"), dtype=torch.uint8)
PATHS = ["/etc/profile", "../x.py", "run.json", "token", "model.safetensors", "config.json/../../x", "config.json\n", ""]


def state_file(extra: dict[str, torch.Tensor], fragment: bool = False) -> bytes:
    """Return an upload of a model with 2 trained parameters, a frozen one, and a mask. `extra` replaces tensors."""
    model = torch.nn.Linear(2, 1)
    model.bias.requires_grad_(False)
    torch.nn.init.ones_(model.weight)
    model.register_buffer("mask", torch.tensor([0.0, -math.inf]))
    replica = Replica([model], [torch.optim.SGD([model.weight])], None, fragment)
    return pack_state(replica.layout, replica.base, {}, replica.state_tensors() | extra)


def loaded(data: bytes, downlink: str = "none") -> OuterState:
    outer = OuterState(downlink)
    outer.load(data)
    return outer


def test_an_uploaded_file_with_too_many_dimensions_is_refused() -> None:
    header = json.dumps({"file.config.json": {"dtype": "U8", "shape": [1] * 65, "data_offsets": [0, 1]}}).encode()
    with pytest.raises(CodecError, match="impossible shape"):
        OuterState("none").check_state(len(header).to_bytes(8, "little") + header + b"1")


@pytest.mark.parametrize("name", PATHS)
def test_an_upload_names_no_file_but_a_configuration(name: str, tmp_path: Path) -> None:
    OuterState("none").check_state(state_file({"file.config.json": TEXT, "file.generation_config-1.json": TEXT}))
    data = state_file({"file.config.json": TEXT, f"file.{name}": TEXT}, fragment=True)
    with pytest.raises(CodecError, match="which is not a configuration file"):
        OuterState("none").check_state(data)
    # A snapshot may already contain such a name.
    files = loaded(data).model_files()
    assert set(files) == {"model.safetensors", "config.json"} and b"weight" in files["model.safetensors"][0]
    (tmp_path / "snapshot").write_bytes(saved.header([len(data)]) + data)
    names = [file for file, _ in saved.SavedFragments(tmp_path / "snapshot").model_files()]
    assert [x for x in names if not x.startswith("model-0")] == ["config.json", "model.safetensors.index.json"]


@pytest.mark.parametrize(
    "text",
    [
        b'{"_attn_implementation_internal": "a/b"}',
        b'{"configuration_files": ["config.1.0.0.json"]}',
        b'{"text": {"attn\\u005fimplementation": {"": "a\\/b"}}}',
        b'{"attribute_map": {"x": "_attn_implementation_internal"}, "x": "a/b"}',
        b'{"attribute_map": {"y": "attribute_map"}, "y": {"_attn_implementation_internal": "x"}, "x": "a/b"}',
        b'{"backbone_kwargs": [["attn_implementation", "a/b"]]}',
        b'{"backbone_kwargs": [{"attn_implementation": 0, "a/b": 0}]}',
        b'{"backbone": "a/b"}',
        b'{"encoder_backbone": "a/b"}',
        b'{"decoder_attribute_map": {"y": "_attn_implementation_internal"}, "decoder_y": "a/b"}',
        b'{"vision_config": {"backbone": ".", "backbone_kwargs": {"trust_remote_code": true}}}',
        b'{"backbone": "runs", "backbone_kwargs": {"subfolder": "private"}}',
        b'{"trust_remote_code": true, "keypoint_detector_config": {"_name_or_path": "a/b"}}',
        b'{"semantic_model_config": {"_name_or_path": "a/b"}}',
        b'{"attribute_map": {"x": "backbone_kwargs"}}',
        b"[",
    ],
)
def test_an_uploaded_configuration_names_no_kernel_on_hugging_face(text: bytes) -> None:
    def check(text: bytes) -> None:
        OuterState("none").check_state(state_file({"file.config.json": torch.tensor(list(text), dtype=torch.uint8)}))

    check(b'{"_name_or_path": "a/b", "attn_implementation": "sdpa", "limit": Infinity, "attribute_map": {"x": "y"}}')
    check(b'{"backbone_kwargs": {"out_indices": [1], "out_features": ["a"], "in_chans": 3}, "trust_remote_code": false}')
    check(b'{"backbone_kwargs": null, "semantic_model_config": {"_name_or_path": ""}}')
    with pytest.raises(CodecError, match="no valid JSON" if text == b"[" else "the setting '.*' .* may name code"):
        check(text)


@pytest.mark.parametrize(
    ("name", "values"),
    [("buffer.=bias", [math.inf]), ("buffer.mask", [-math.inf] * 2), ("buffer.mask", [0, math.nan]),
     ("optim.0.0.exp_avg", [0, math.inf]), ("optim.0.0.step", [math.nan])],
)  # fmt: skip
def test_an_upload_has_nan_or_inf_only_where_the_runs_model_has_it(name: str, values: list[float]) -> None:
    overflown = torch.full((1, 2), math.inf, dtype=torch.float16)
    honest = state_file({"optim.0.0.exp_avg_sq": overflown, "optim.0..lowest": torch.tensor(math.inf)})
    OuterState("none").check_state(honest)
    outer = loaded(honest)
    outer.check_state(honest)
    outer.check_state(state_file({"buffer.mask": torch.zeros(2)}))
    with pytest.raises(CodecError, match="NaN or Inf"):
        outer.check_state(state_file({name: torch.tensor(values)}))


@pytest.mark.parametrize("name", ["table", "=frozen.weight"])
def test_the_limit_for_uploads_admits_a_model_with_large_untrained_tensors(name: str, tmp_path: Path) -> None:
    receiver = Synchronizer(tmp_path, TOKEN, "incarnation").receiver
    receiver.outer = loaded(state_file({}))
    small_bytes, receiver.outer.buffers[name] = receiver.largest_payload(), torch.empty(1 << 28, device="meta")
    assert small_bytes < 1 << 30 < receiver.largest_payload()


def test_a_few_small_changes_do_not_make_a_learner_download_the_frozen_parameters_again(tmp_path: Path) -> None:
    synchronizer = Synchronizer(tmp_path, TOKEN, "incarnation")
    synchronizer.receiver.outer = loaded(state_file({}))
    synchronizer.outer.buffers["=frozen.weight"] = torch.empty(1 << 34, device="meta")
    made = m.VersionMade(Version(1, 1), "delta", {})
    assert synchronizer.versions.receives("a", made, 1 << 20, synchronizer.parameter_bytes)
    assert not synchronizer.versions.receives("a", made, 1 << 30, synchronizer.parameter_bytes)


def test_a_repeated_upload_is_dropped_but_counts_as_no_fault(tmp_path: Path) -> None:
    versions = Synchronizer(tmp_path, TOKEN, "incarnation").versions
    versions.donors["a"] = 1
    assert [versions.expects_upload("a", 1, Version(1, 0)) for _ in range(2)] == [(True, []), (False, [])]
    assert not versions.unasked


def test_the_upload_of_a_fragment_must_contain_its_frozen_parameters() -> None:
    """It becomes the snapshot. After a roll-back to it, nothing would show where the next upload may have NaN."""
    outer = loaded(honest := state_file({}, fragment=True))
    outer.check_state(honest)
    layout, theta, tensors = unpack_state(honest)
    without = {name: x for name, x in tensors.items() if "bias" not in name}
    with pytest.raises(CodecError, match="buffers do not match"):
        outer.check_state(pack_state(layout, theta, {}, without))


def test_uploaded_settings_of_an_optimizer_have_no_nan() -> None:
    def check(eps: float) -> None:
        OuterState("none").check_state(state_file({SETTINGS: to_tensor([[[{"eps": 0.1}]], [[{"eps": eps}]]])}))

    check(0.2)
    with pytest.raises(CodecError, match="NaN or Inf"):
        check(math.nan)


def test_a_state_whose_parameters_have_the_same_name_is_refused() -> None:
    """Its reader would fill only one of them, and send the old content of the other's memory to the followers."""
    with pytest.raises(CodecError, match="same name"):
        OuterState("none").check_state(pack_state(Layout(["a", "a"], [(9,), (1,)], torch.float32), torch.zeros(10), {}))


def accepted(strategy: str, *pushes: tuple[str, float, float], optimizer: Any = torch.optim.SGD) -> list[bool]:
    """Give a synchronizer these pushes, each (learner, gradient, learning rate). Return which ones it holds."""
    synchronizer, told = Synchronizer(Path(), "token", "y"), list[Any]()
    versions, receiver, parameter = synchronizer.versions, synchronizer.receiver, torch.zeros(1, 2)
    versions.spec, versions.lineage, versions.newest = RunSpec(run="r", learners=2, schedule=parse(strategy)), 1, FIRST
    receiver.outer, receiver.tell = loaded(state_file({})), told.append
    for seq, (name, gradient, lr) in enumerate(pushes, 1):
        data = codecs.parse("none").encode(torch.full((2,), gradient), None)[0].to_bytes()
        rule = msgspec.msgpack.encode(MeanStep((({"lr": lr},),)))
        rule = rule_of([optimizer([parameter], lr=lr)], [parameter]) if strategy == "async" else rule
        push = Contribution("r", name, 1, seq, (FIRST,), 8, 1, digest=digest(data), size_bytes=len(data))
        with contextlib.suppress(CodecError):
            receiver.hold(m.Push(push, rule=rule), memoryview(data))
    assert all(isinstance(x, s.PushArrived | s.PushTooLarge) for x in told)
    return [isinstance(x, s.PushArrived) for x in told]


@pytest.mark.parametrize("strategy", ["sync", "async"])
def test_a_learning_rate_far_above_those_of_the_others_is_refused(strategy: str) -> None:
    assert accepted(strategy, (OWN, 0.0, 0.01), (GUEST, 0.0, 1e6), (GUEST, 0.0, 10.0)) == [True, False, True]
    assert accepted(strategy, (GUEST, 0.0, 1e30)) == [False]
    assert all(accepted(strategy, (OWN, 0.0, 1e-3), (OWN, 0.0, 1e6))), "a lone learner is not compared with itself"
    assert all(accepted(strategy, (OWN, 0.0, 0.0), (GUEST, 0.0, 1e4), (OWN, 0.0, 1e5))), "a warm-up begins at 0"


def test_a_parameter_server_refuses_a_huge_step_but_not_a_huge_gradient() -> None:
    assert accepted("async", (OWN, 1.0, 0.01), (GUEST, 1e14, 0.01)) == [True, False]
    assert all(accepted("async", (OWN, 1.0, 0.01), (GUEST, 1e14, 0.01), optimizer=torch.optim.Adam))
    assert all(accepted("async", (OWN, 1e8, 0.01), (GUEST, 1e10, 0.01))), "a regression on large numbers begins like this"


@pytest.mark.parametrize("message", [s.Join("synchronizer", "x", "", 0), m.Metrics("synchronizer", 1)])
def test_a_learner_cannot_take_the_synchronizers_connection(message: Any, tmp_path: Path) -> None:
    coordinator = RunCoordinator(tmp_path, RunSpec(run="r", learners=1, schedule=parse("sync")), "", SystemClock())
    coordinator.state.durable.forgotten_generation = 1  # so a learner with an unknown name may have been a member
    real, hostile = (mock.Mock(role=role, kind="control") for role in ("synchronizer", "learner"))
    coordinator._on_message(real, m.encode(s.SynchronizerUp("y", None)), None)
    coordinator._on_message(hostile, m.encode(message), None)
    coordinator._carry_out([e.Admit(OWN, 1, "a secret")])
    assert not real.abort.called and b"a secret" in real.send.call_args.args[0]
    assert not any(b"a secret" in call.args[0] for call in hostile.send.call_args_list)
    asyncio.run(coordinator.journal.store.close())


@pytest.mark.parametrize("opening", [s.ReportBase(OWN, 1, FIRST, "y"), s.Join(OWN, "y", "another model", 1)])
def test_an_old_generation_or_a_refused_join_proves_no_identity(opening: Any) -> None:
    names, member, channel = LearnerNames(), Member(OWN, 2, "x.1"), mock.Mock()
    names.admit(channel, opening, member, taken=False)  # the real learner's connection is broken at this moment
    with pytest.raises(WireError, match="has not proved"):
        names.admit(channel, s.Leave(OWN, 2), member, taken=False)


@pytest.mark.parametrize("text", ["[/x]", "\x1b]52;c;ZXZpbA==\x1b\\", "a\n", "\x9b2J", "x" * 81])
def test_a_learners_text_has_no_markup_and_no_control_characters(text: str) -> None:
    messages = {"phase": m.Metrics(OWN, 1), "reason": s.ProcessEnded(OWN, "x", ""), "signature": s.Join(OWN, "x", "", 1)}
    for field, message in messages.items():
        plain, hostile = (m.encode(msgspec.structs.replace(message, **{field: x})) for x in ("between epochs", text))
        assert getattr(m.decode("to", plain), field) == "between epochs"
        with pytest.raises(WireError):
            m.decode("to", hostile)


def test_a_follower_that_repeats_its_receipt_is_disconnected(tmp_path: Path) -> None:
    run = HandRun(tmp_path, torch.nn.Linear(2, 1))
    try:
        with contextlib.closing(blocking.connect("127.0.0.1", run.port, TOKEN, "follower", kind="bulk")) as channel:
            channel.sock.settimeout(60)
            channel.send(following.encode(following.FollowRun({"newest": None})))
            memory, part = memoryview(bytearray(1 << 20)), MessagePart("", 0, 0)
            while not part.id.startswith("newest"):
                part = following.decode("down", channel.receive_frame(memory)[0])
            for _ in range(2):
                channel.send(following.encode(following.WeightsTaken()))
            with pytest.raises(WireError, match="closed|reset"):
                channel.receive_frame(memory)
    finally:
        run.stop()


class OpenRun:
    """A coordinator's core for a run with learners of its own and a target of 1e9 tokens."""

    def __init__(self, *ready: str) -> None:
        self.state, self.now_s, self.ready, self.seen = RunState(), 0.0, ready, list[Any]()
        spec = RunSpec(run="r", learners=1, schedule=parse("async"), until_tokens=10**9, own_learners=True)
        self.give(s.TakeLead(1), s.StartRun(spec), s.SynchronizerUp("y", None), *(s.Join(x, "x", "m", 1) for x in ready))
        if ready:
            self.give(s.SnapshotWritten("y", FIRST, "s0", "d0"), *(s.ReportBase(x, 1, FIRST) for x in ready))

    def give(self, *stimuli: s.Stimulus) -> None:
        facts, effects = core.handle_all(self.state, self.now_s, stimuli)
        self.seen += [*facts, *effects]
        if (merging := self.state.durable.merging) is not None:
            self.give(s.Merged("y", merging.version))

    def push(self, name: str, tokens: int, seq: int = 1) -> None:
        self.give(s.PushArrived("y", Contribution("r", name, 1, seq, (FIRST,), tokens, 1)))

    def wait(self, seconds: int) -> None:
        for _ in range(4 * seconds):
            self.now_s += 0.25
            self.give(*(s.Beat(x, 1, "x") for x in self.ready))

    def of(self, kind: type) -> list[Any]:
        return [x for x in self.seen if isinstance(x, kind)]


@pytest.mark.parametrize("tokens", [1 << 34, 10**9 - 1])
@pytest.mark.parametrize("order", [1, -1])
def test_a_claim_that_cannot_be_compared_yet_does_not_end_the_run(tokens: int, order: int) -> None:
    run = OpenRun(OWN, GUEST)
    for name, claim in [(GUEST, tokens), (OWN, 10)][::order]:
        run.push(name, claim)
        run.wait(5)
    assert run.state.durable.tokens_merged == 20 and [x.name for x in run.of(f.ClaimReduced)] == [GUEST]


def test_large_honest_pushes_count_in_full_and_wait_at_most_once() -> None:
    lone, pair, slow, tokens = OpenRun(OWN), OpenRun(OWN, GUEST), OpenRun(OWN, GUEST), 10**8
    lone.push(OWN, tokens)
    pair.push(OWN, tokens)
    pair.push(GUEST, tokens)
    slow.push(OWN, tokens)
    slow.push(OWN, 1, seq=2)
    slow.wait(601)
    slow.push(OWN, tokens, seq=3)
    assert [run.state.durable.tokens_merged for run in (lone, pair, slow)] == [tokens, 2 * tokens, 2 * tokens + 1]


@pytest.mark.parametrize("asked", [Dataset(200, 10, 1), Dataset(1 << 60, 1, 1)])
def test_the_runs_own_learners_declare_the_data_set(asked: Dataset) -> None:
    run, true = OpenRun(OWN, GUEST), Dataset(200, 10, 1)
    run.give(s.AskUnits(GUEST, 1, 1, 1, asked), s.AskUnits(OWN, 1, 1, 1, true))
    assert run.state.durable.dataset == true
    assert [x.to for x in run.of(e.RefuseJoin)] == [GUEST] * (asked != true)
    assert [x.to for x in run.of(e.GrantUnits)] == [OWN] + [GUEST] * (asked == true)


def test_another_learner_declares_the_data_set_if_the_runs_own_learners_do_not() -> None:
    run = OpenRun(OWN, GUEST)
    run.give(s.AskUnits(GUEST, 1, 1, 1, Dataset(200, 10, 1)))
    run.wait(61)
    assert [x.to for x in run.of(e.GrantUnits)] == [GUEST]


def test_the_runs_first_own_learner_declares_the_model() -> None:
    run = OpenRun()
    run.give(s.Join(GUEST, "x", "false", 1), s.Join(OWN, "x", "true", 2), s.Join("learner-1", "x", "false", 1))
    assert run.state.durable.signature == "true" and [x.name for x in run.state.durable.live_members] == [OWN]
    assert [x.to for x in run.of(e.RefuseJoin)] == [GUEST, "learner-1"]


def test_the_part_of_a_tensor_that_no_rank_has_is_zero_and_not_old_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.Tensor, "new_empty", lambda self, shape: self.new_full(shape, 7))  # as if it was used before
    layout = Layout(["weight"], [(2,)], torch.float32, places={"weight": Place((0,), (2,), (4,))})
    data = pack_state(layout, torch.ones(2), {})
    OuterState("none").check_state(data)
    (tmp_path / "snapshot").write_bytes(saved.header([len(data)]) + data)
    assert saved.SavedFragments(tmp_path / "snapshot").whole("weight").tolist() == [1, 1, 0, 0]


def test_a_follower_refuses_a_configuration_that_names_a_kernel() -> None:
    text = b'{"attn_implementation": "a/b"}'
    follower = mock.Mock(_models=[], _tensors={"file.config.json": torch.tensor(list(text), dtype=torch.uint8)})
    with pytest.raises(CodecError, match="may name code"):
        Follower.files(follower)


def test_a_learner_cannot_take_the_name_of_a_fragments_synchronizer() -> None:
    assert name_refusal("synchronizer.0") and not name_refusal("synchronizer.example.org-1")
