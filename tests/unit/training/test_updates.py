"""Fragments cut any model completely, updates survive their encoding, and state files are ordinary safetensors."""

from __future__ import annotations

import contextlib
import itertools
from typing import Any
from unittest import mock

import pytest
import safetensors.torch
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from plesio.errors import CodecError, UserError
from plesio.records import Fragment, Version
from plesio.training.core.effects import CloseRound
from plesio.training.learner.feedback import UpdateEncoder
from plesio.training.learner.replica import Replica
from plesio.training.strategies.presets import DiLoCo
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors import flat
from plesio.training.tensors.flat import Layout, pack_state, unpack_state
from plesio.training.tensors.tensor_files import DTYPES, TensorFile, to_parts
from plesio.training.tensors.updates import Rows, Update, Values

SHAPES = st.lists(st.lists(st.integers(0, 7), max_size=3).map(tuple), min_size=1, max_size=5)
SPARSE = Layout(["w", "table"], [(3,), (10, 2)], torch.float32, sparse=["table"])


@given(SHAPES, st.integers(1, 9), st.integers(5, 400))
@example([(0, 10), (0,)], 2, 5)  # a rank to which FSDP has given no rows
def test_the_fragments_of_any_model_contain_each_value_once(shapes: list[Any], count: int, most: int) -> None:
    layout = Layout(list(map(str, range(len(shapes)))), shapes, torch.float32)
    values = torch.arange(float(layout.numel))
    tensors = [x.clone() for x in layout.views(values)]
    with mock.patch.object(flat, "RANGE_VALUES", most):
        fragments = [layout.ranges(Fragment(index, count)) for index in range(count)]
        assert tuple(itertools.chain(*fragments)) == layout.ranges(Fragment(None, count))
    gathered = torch.zeros(layout.numel)
    for ranges in fragments:
        gathered += layout.gather(tensors, torch.zeros(layout.numel), ranges)
        assert all(layout.part(span).numel == span[1] - span[0] for span in ranges)
    assert torch.equal(gathered, values)


@pytest.mark.parametrize("codec", ["none", "int8", "byrole()", "powersgd(1)", "topk(1/4)+int4"])
def test_learners_keep_up_with_a_model_that_is_sent_in_fragments_of_several_ranges(codec: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(flat, "RANGE_VALUES", 300)
    model = torch.nn.Sequential(torch.nn.Conv2d(4, 16, 3), torch.nn.Linear(30, 40)).to(memory_format=torch.channels_last)
    replica, outer = Replica([model], [torch.optim.SGD(model.parameters(), 0.1)], None), OuterState(codec)
    outer.load(replica.copy_state()())
    replica.keep_state()
    replica.set_kind("local")
    encoder, start = UpdateEncoder(codec, True, replica.layout), replica.base.clone()
    for number in range(6):
        for parameter in model.parameters():
            parameter.data += 1.0
        update, residual = encoder.encode(replica.take_delta(Fragment(number % 2, 2)))
        replica.add_residuals([residual] if residual else [])
        order = CloseRound(Version(1, 1), (), (1.0,), 1, False, "", "")
        kind, data = outer.merge(order, [outer.check(update.to_bytes(), b"", b"", "local", {2})], (), DiLoCo(2, 1, 0))
        replica.advance(kind, Update.from_bytes(data).decode(replica.layout), b"", b"")
        assert len(update.packets) > 2
        torch.testing.assert_close(replica.base, outer.shadow)
    torch.testing.assert_close(outer.theta - replica.take_delta().flat, start + 6, atol=1e-4, rtol=0)
    with pytest.raises(CodecError, match="does not fit"):
        outer.check(update.to_bytes(), b"", b"", "local", {1})


def sparse_push(indices: list[int], width: int = 2, index: int = 1) -> bytes:
    values = Values(torch.ones(23), SPARSE.ranges(dense=True), {index: Rows(torch.tensor(indices), torch.ones(2, width))})
    return UpdateEncoder("none", False, SPARSE).encode(values)[0].to_bytes()


@pytest.mark.parametrize("wrong", [([3, 3],), ([4, 2],), ([-1, 2],), ([2, 10],), ([1],), ([1, 2], 3), ([1, 2], 2, 0)])
def test_rows_that_do_not_fit_their_table_are_refused(wrong: Any) -> None:
    Update.from_bytes(sparse_push([0, 9])).check_rows(SPARSE)
    with pytest.raises(CodecError):
        Update.from_bytes(sparse_push(*wrong)).check_rows(SPARSE)


@settings(max_examples=500)
@given(st.data())
def test_a_damaged_update_or_state_raises_no_other_error_than_a_codec_error(data: Any) -> None:
    for whole, read in ((sparse_push([0, 9]), Update.from_bytes), (pack_state(SPARSE, torch.ones(23), {}), unpack_state)):
        damaged = bytearray(whole[: data.draw(st.sampled_from([len(whole), len(whole), len(whole) // 2, 5]))])
        damaged[data.draw(st.integers(0, len(damaged) - 1))] = data.draw(st.integers(0, 255))
        with contextlib.suppress(CodecError):
            read(bytes(damaged))


@pytest.mark.newer
def test_the_library_reads_our_tensor_files_and_we_read_its_files() -> None:
    tensors = {code: torch.arange(6).view(2, 3).T.to(dtype) for code, dtype in DTYPES.items() if code[0] != "U"}
    tensors |= {"scalar": torch.tensor(1.5), "empty": torch.zeros(0, 3)}
    theirs = TensorFile(safetensors.torch.save({name: x.contiguous() for name, x in tensors.items()}))
    ours = safetensors.torch.load(b"".join(to_parts(tensors, {"format": "pt"})))
    for name, tensor in tensors.items():
        assert ours[name].dtype == theirs.read(name).dtype == tensor.dtype
        assert ours[name].tolist() == theirs.read(name).tolist() == tensor.tolist()


def test_a_parameter_server_refuses_an_optimizer_that_would_change_rows_without_gradients() -> None:
    table = torch.nn.Embedding(10, 2, sparse=True)
    replica = Replica([table], [optimizer := torch.optim.SGD(table.parameters(), 0.1, momentum=0.9)], None)
    replica.keep_state()
    replica.set_kind("served")
    table(torch.tensor([1])).sum().backward()
    optimizer.step()
    with pytest.raises(UserError, match="without momentum"):
        replica.take_gradient()


@pytest.mark.parametrize("sparse", [False, True])
def test_a_parameter_server_refuses_a_script_that_changes_its_weights_by_hand(sparse: bool) -> None:
    table = torch.nn.Embedding(10, 2, sparse=sparse, max_norm=0.01 if sparse else None)
    replica = Replica([table], [optimizer := torch.optim.SGD(table.parameters(), 0.1)], None)
    replica.keep_state()
    replica.set_kind("served")
    if not sparse:
        table.weight.data.clamp_(-0.01, 0.01)
    table(torch.tensor([1])).sum().backward()
    optimizer.step()
    with pytest.raises(UserError, match="changes 'weight' outside of its optimizer"):
        replica.take_gradient()


def test_two_optimizers_share_a_push_until_one_of_them_steps_again() -> None:
    model = torch.nn.Linear(2, 1)
    often, rarely = (torch.optim.SGD([parameter], 0.1) for parameter in model.parameters())
    replica, pushes = Replica([model], [often, rarely], None), []
    replica.keep_state()
    replica.set_kind("served")
    replica.optimizers.flush = lambda: pushes.append(replica.take_gradient()[0].flat.tolist())
    model(torch.tensor([2.0, 3.0])).backward()
    for optimizer in (often, often, rarely, often):
        optimizer.step()
    assert pushes == [[2, 3, 0], [2, 3, 1]]
