"""plesio refuses the inputs with which torch would write outside of its memory, and states that have overflowed."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load, save

from plesio import codecs
from plesio.codecs import pieces
from plesio.errors import CodecError
from plesio.records import Version
from plesio.training.core.effects import CloseRound
from plesio.training.learner.user_optimizers import SETTINGS, UserOptimizers
from plesio.training.regions.sums import RegionalSums
from plesio.training.strategies.base import Outer, Strategy
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors import buffers, optimizers
from plesio.training.tensors.flat import Layout, pack_state, unpack_state
from plesio.training.tensors.served import Group, Rule, ServedOptimizer, read_rule, rule_of
from plesio.training.tensors.shards import like
from plesio.training.tensors.tensor_files import TensorFile
from plesio.training.tensors.updates import Rows, Update
from tests.unit.training.test_hostile_peers import loaded, state_file


@pytest.mark.parametrize("index", [4, -1, 1 << 36])
def test_a_row_outside_of_its_parameter_becomes_no_gradient(index: int) -> None:
    layout = Layout(["table"], [(4, 2)], torch.float32, sparse=["table"])
    sent = Update({}, {0: Rows(torch.tensor([index]), torch.ones(1, 2))}).to_bytes()
    with pytest.raises(RuntimeError, match="found .*index"):
        Update.from_bytes(sent).decode(layout).gradients(layout)


@pytest.mark.parametrize("dtype", ["qint8", "quint4x2", "load"])
def test_a_layout_has_only_a_dtype_of_plain_numbers(dtype: str) -> None:
    text = Layout(["weight"], [(4,)], torch.float32).to_json()
    with pytest.raises(ValueError, match=dtype):
        Layout.from_json(text.replace("float32", dtype))


@pytest.mark.parametrize("as_value", [False, True])
@pytest.mark.parametrize(
    ("kind", "options", "key"),
    [
        ("AdamW", {}, "exp_avg"), ("Adam", {}, "exp_avg_sq"), ("Adam", {"amsgrad": True}, "max_exp_avg_sq"),
        ("SGD", {"momentum": 0.9}, "momentum_buffer"), ("Adagrad", {}, "sum"),
    ],
)  # fmt: skip
def test_a_fused_optimizer_gets_no_state_of_another_size(
    kind: str, options: dict[str, float], key: str, as_value: bool
) -> None:
    weight = torch.nn.Parameter(torch.zeros(8))
    optimizer, weight.grad = getattr(torch.optim, kind)([weight], fused=True, **options), torch.ones(8)
    optimizer.step()
    state, name, short = optimizers.export_state([optimizer], [weight]), f"optim.0.0.{key}", torch.zeros(1)
    optimizers.load_state(state, [optimizer], [weight])
    del state[name]
    state |= {name + "#": optimizers.to_tensor(short)} if as_value else {name: short}
    with pytest.raises(CodecError, match=key):
        optimizers.load_state(state, [optimizer], [weight])
    assert key not in optimizer.state[weight]


@pytest.mark.parametrize("key", ["state1", "state2", "absmax1", "absmax2", "qmap1", "qmap2"])
@pytest.mark.parametrize("spoil", [lambda x: x[:1], torch.Tensor.bfloat16, lambda _: None], ids=["size", "type", "none"])
def test_bitsandbytes_gets_no_state_that_is_too_small(key: str, spoil: Any) -> None:
    def step(self: Any) -> None: ...

    step.__module__, weight = "bitsandbytes.optim.optimizer", torch.nn.Parameter(torch.zeros(600))
    optimizer = type("AdamW8bit", (torch.optim.Optimizer,), {"step": step})([weight], {})
    parts = {"state": torch.zeros(600, dtype=torch.uint8), "absmax": torch.zeros(3), "qmap": torch.zeros(256)}
    state = {f"optim.0.0.{name}{moment}": value for name, value in parts.items() for moment in (1, 2)}
    optimizers.load_state(state, [optimizer], [weight])
    state[f"optim.0.0.{key}#"] = optimizers.to_tensor(spoil(state.pop(f"optim.0.0.{key}")))
    with pytest.raises(CodecError, match=key):
        optimizers.load_state(state, [optimizer], [weight])
    assert not optimizer.state


def test_a_parameter_that_joins_a_fused_optimizer_later_gets_no_state_of_another_size() -> None:
    head, body = (torch.nn.Parameter(torch.zeros(8)) for _ in range(2))
    with pytest.raises(CodecError, match="exp_avg"):
        optimizers.load_state({"optim.0.1.exp_avg": torch.zeros(1)}, [torch.optim.AdamW([head], fused=True)], [head, body])


def test_another_learners_settings_cannot_make_an_optimizer_fused() -> None:
    weight = torch.nn.Parameter(torch.zeros(8))
    optimizer = torch.optim.AdamW([weight])
    own = UserOptimizers([optimizer], Layout.of({"weight": weight}), [weight], {})
    initial, _ = optimizers.from_tensor(own.export()[SETTINGS])
    own.load({SETTINGS: optimizers.to_tensor([initial, [[{"fused": True, "params": [torch.ones(1)], "eps": 0.5}]]])})
    (group,) = optimizer.param_groups
    assert not group["fused"] and group["params"][0] is weight and group["eps"] == 0.5


@pytest.mark.parametrize("sparse", [False, True])
def test_a_parameter_server_refuses_inf_in_a_state_of_one_number_and_in_a_sparse_row(sparse: bool) -> None:
    parameter = torch.zeros(3, 1) if sparse else torch.zeros(1)
    rule = read_rule(rule_of([torch.optim.Adagrad([parameter])], [parameter]), 1)
    server, gradient = ServedOptimizer([parameter], {}), torch.zeros_like(parameter)
    gradient[-1] = 1.5e19  # the sum of two squares overflows
    server.step(rule, [gradient.to_sparse(1) if sparse else gradient])
    with pytest.raises(CodecError, match="NaN or Inf"):
        server.step(rule, [gradient.to_sparse(1) if sparse else gradient])


@pytest.mark.parametrize("state", ["momentum", "shadow"])
def test_a_merge_refuses_inf_beside_finite_parameters(state: str) -> None:
    outer = loaded(state_file({}), "bf16" if state == "shadow" else "none")
    assert outer.outer_optimizer is not None
    strategy = Strategy(every=2, sends="delta", outer=Outer(lr=1e-3, momentum=0.9, delayed=True))
    if state == "shadow":
        outer.theta.fill_(3e38)
        outer.shadow = -outer.theta  # the difference overflows
    else:
        outer.outer_optimizer.momentum.fill_(3e38)
    update = Update({(0, 2): codecs.parse("none").encode(torch.full((2,), 3e38 if state == "momentum" else 0.0), None)[0]})
    order = CloseRound(Version(1, 1), (("a", 1, 1),), (0.5,), 1, False, "", "")
    with pytest.raises(CodecError, match="NaN or Inf"):
        outer.merge(order, [update], [b""], strategy)


@pytest.mark.parametrize("name", ["file.config.json", "=file.config.json", "mean:(2,):torch.float32;var"])
def test_a_buffer_can_pass_neither_for_a_configuration_nor_for_two_buffers(name: str) -> None:
    kept = {name: torch.tensor(list(b"{}"), dtype=torch.uint8)}
    layout = Layout(["weight"], [(4,)], torch.float32, buffers.describe(kept))
    with pytest.raises(CodecError, match="reserved name"):
        OuterState("none").check_state(pack_state(layout, torch.ones(4), {}, {buffers.PREFIX + name: kept[name]}))


@pytest.mark.parametrize(("name", "aliases"), [("file.config.json", {}), ("weight", {"file.config.json": "weight"})])
def test_a_parameter_cannot_pass_for_a_configuration(name: str, aliases: dict[str, str]) -> None:
    with pytest.raises(CodecError, match="reserved name"):
        OuterState("none").check_state(pack_state(Layout([name], [(4,)], torch.float32, "", aliases), torch.ones(4), {}, {}))


def test_a_part_of_a_model_may_be_called_file() -> None:
    outer = loaded(pack_state(Layout(["file.weight"], [(4,)], torch.float32), torch.ones(4), {}, {}))
    assert list(load(b"".join(outer.model_files()["model.safetensors"]))) == ["file.weight"]


@pytest.mark.parametrize("receiver", ["run", "region"])
def test_a_push_that_is_far_larger_than_the_model_is_not_decompressed(receiver: str, monkeypatch: Any) -> None:
    outer, count = loaded(state_file({})), 1 << 21
    plain = codecs.packets.header_bytes((("none", ()),), "float32", (count,)) + bytes(4 * count)
    push = pieces.packet_of([pieces.Piece(pieces.zstd.compress(plain), len(plain))], "float32", (count,)).to_bytes()
    assert len(codecs.decode(codecs.Packet.from_bytes(push))) == count
    monkeypatch.setattr(pieces, "_decompressed", lambda _: pytest.fail("the push was decompressed"))
    assert outer.layout is not None
    with pytest.raises(CodecError, match="does not fit the model"):
        outer.check(push, b"", b"", "local") if receiver == "run" else RegionalSums("eu", outer.layout).store("guest", push)


def test_a_tensors_offsets_have_no_stride() -> None:
    header = b'{"x": {"dtype": "U8", "shape": [4], "data_offsets": [null, null, -1]}}'
    with pytest.raises(ValueError, match="too many values"):
        TensorFile(len(header).to_bytes(8, "little") + header + bytes(4))


def test_the_reason_for_refusing_an_upload_can_be_sent() -> None:
    with pytest.raises(CodecError) as refusal:
        unpack_state(save({"plesio.layout": torch.tensor([*rb'{"dtype": "\ud800"}'], dtype=torch.uint8)}))
    assert str(refusal.value).isprintable()


@pytest.mark.parametrize("kind", ["AdamW", "Adagrad", "SGD"])
def test_a_fused_optimizer_steps_correctly_on_received_tensors_with_channels_last(kind: str) -> None:
    def trained(memory_format: torch.memory_format) -> torch.Tensor:
        weight = torch.nn.Parameter(torch.zeros(2, 3, 4, 4).to(memory_format=memory_format))
        optimizer = getattr(torch.optim, kind)([weight], 0.1, fused=True)
        for gradient in gradients:
            weight.grad = like(weight, gradient.clone())
            optimizer.step()
            sent = {name: x.contiguous() for name, x in optimizers.export_state([optimizer], [weight]).items()}
            optimizers.load_state(sent, [optimizer], [weight])
        return weight

    gradients = torch.randn(3, 2, 3, 4, 4)
    torch.testing.assert_close(trained(torch.channels_last), trained(torch.contiguous_format))


def test_only_an_old_bitsandbytes_may_have_larger_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    def step(self: Any) -> None: ...

    step.__module__, weight = "bitsandbytes.optim.optimizer", torch.nn.Parameter(torch.zeros(4096))
    optimizer = type("AdamW8bit", (torch.optim.Optimizer,), {"step": step})([weight], {})
    state = {"optim.0.0.state1": torch.zeros(4096, dtype=torch.uint8), "optim.0.0.absmax1": torch.zeros(2)}
    monkeypatch.setitem(sys.modules, "bitsandbytes", library := SimpleNamespace(__version__="0.43.3"))
    optimizers.load_state(state, [optimizer], [weight])
    library.__version__ = "0.44.0"
    with pytest.raises(CodecError, match="absmax1"):
        optimizers.load_state(state, [optimizer], [weight])


def test_a_setting_cannot_fill_the_state_of_an_unused_parameter_with_inf() -> None:
    settings = {"lr": 0.1, "lr_decay": 0.0, "weight_decay": 0.0, "eps": 1e-10, "initial_accumulator_value": 1e39}
    rule = Rule("Adagrad", (Group((0,), {**settings, "maximize": False}),), unused=(0,))
    with pytest.raises(CodecError, match="NaN or Inf"):
        ServedOptimizer([torch.zeros(1, dtype=torch.bfloat16)], {}).step(rule, [None])
