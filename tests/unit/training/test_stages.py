"""How a model is cut into stages, how replicas share micro-batches, and how a fragment's state travels."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import plesio
from plesio import codecs
from plesio.errors import UserError, WireError
from plesio.training.groups import messages as m
from plesio.training.groups import saved
from plesio.training.groups.activations import decode_tensors, encode_tensors
from plesio.training.groups.memory import SpooledState
from plesio.training.groups.owner import MergedFragment
from plesio.training.groups.pipeline import share_by_speed
from plesio.training.groups.stages import best_cuts, build
from plesio.training.learner.replica import Replica
from plesio.training.tensors import flat
from plesio.training.tensors.flat import Layout, state_parts, unpack_state
from plesio.training.tensors.updates import Values


@given(
    layers=st.lists(st.tuples(st.integers(1, 50), st.integers(0, 9)), min_size=1, max_size=8),
    machines=st.lists(st.tuples(st.sampled_from([1, 3]), st.integers(1, 40)), min_size=1, max_size=4),
)
def test_the_cuts_are_the_best_that_fit(layers: list[tuple[int, int]], machines: list[tuple[int, int]]) -> None:
    seconds, sizes = [[slowness * x for x, _ in layers] for slowness, _ in machines], [size for _, size in layers]
    room, possible = [x for _, x in machines], {}
    for cuts in itertools.combinations(range(1, len(layers)), len(machines) - 1):
        stages = [slice(*edges) for edges in itertools.pairwise([0, *cuts, len(layers)])]
        if all(0 < sum(sizes[stage]) <= own for stage, own in zip(stages, room, strict=True)):
            possible[cuts] = max(sum(own[stage]) for stage, own in zip(stages, seconds, strict=True))
    found = best_cuts(seconds, sizes, room)
    assert not possible if found is None else possible[tuple(found)] == min(possible.values())


def test_replicas_get_micro_batches_by_their_speed_but_each_gets_one() -> None:
    assert sorted(share_by_speed([1.0, 3.0], 8)) == [0] * 6 + [1] * 2
    assert sorted(share_by_speed([1.0, 100.0], 8)) == [0] * 7 + [1]


def test_a_link_compresses_only_floating_point_tensors() -> None:
    activation, mask = torch.randn(4, 16, 256, generator=torch.Generator().manual_seed(0)), torch.arange(6) > 2
    data = encode_tensors([activation, None, mask], codecs.parse("int8"))
    first, second, third = decode_tensors(data)
    assert len(data) < activation.nbytes / 3.5 and second is None and third is not None and torch.equal(third, mask)
    torch.testing.assert_close(first, activation, rtol=0, atol=0.05)


def test_micro_batches_give_the_gradient_of_a_batch_with_ignored_targets() -> None:
    torch.manual_seed(0)
    model, inputs = torch.nn.Sequential(torch.nn.Linear(3, 4).double()), torch.randn(8, 3).double()
    targets, run = torch.tensor([-100, -100, 1, -100, 2, 3, 0, 1]), plesio.join()
    loss = torch.nn.functional.cross_entropy(model(inputs), targets)
    expected = torch.autograd.grad(loss, list(model.parameters()))
    found = run.pipeline(run.stage(model), torch.nn.functional.cross_entropy, micro_batches=4).step(inputs, targets)
    torch.testing.assert_close([found, *(x.grad for x in model.parameters())], [loss.detach(), *expected])
    with pytest.raises(UserError, match="must return a mean"):
        run.pipeline(run.stage(model), torch.nn.CrossEntropyLoss(reduction="sum")).step(inputs, targets)


def test_a_state_file_stays_until_its_download_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "CHUNK_BYTES", 256)
    values, fragment, keys = torch.randn(500), MergedFragment(), [("state", 1, number) for number in range(4)]
    for number, chunk in enumerate(saved.chunks(state_parts(Layout(["w"], [(500,)], torch.float32), values, {}))):
        for at in range(0, len(chunk), 256):
            fragment.for_run(m.StoreStateChunk(first=not number + at), chunk[at : at + 256])
    fragment.for_run(m.StoreStateChunk(first=False, name="file"), b"")
    fragment.for_run(m.LoadFragment("none", "file"), b"")
    fragment.for_run(m.OfferState(keys[0]), b"")
    found = SpooledState()
    while chunk := fragment.for_rank("rank", m.FetchStateChunk(keys[0], len(found), compressed=bool(len(found) % 512)), b""):
        found.add_chunk(chunk)
        for key in keys[1:]:
            fragment.for_run(m.OfferState(key), b"")
    assert torch.equal(unpack_state(found.view())[1], values)
    with pytest.raises(WireError, match="lacks the requested version"):
        fragment.for_rank("rank", m.FetchStateChunk(keys[0], 0), b"")


def test_parameters_that_share_their_memory_get_a_version_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flat, "RANGE_VALUES", 4)
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2, bias=False) for _ in range(2)))
    model[1].weight.data = model[0].weight.data.zero_()
    replica = Replica([model], [torch.optim.SGD(model.parameters())], None)
    replica.keep_state()
    replica.set_kind("local")
    replica.advance("delta", Values(torch.ones(8), replica.layout.ranges()), b"", b"")
    assert model[0].weight.tolist() == [[1.0, 1.0]] * 2


@pytest.mark.parametrize("rank", [0, 1])
def test_a_cut_between_tied_weights_is_refused_also_if_functions_make_the_layers(rank: int) -> None:
    embedding, ranks = torch.nn.Embedding(4, 4), SimpleNamespace(rank=rank, size=2)

    def head() -> torch.nn.Module:
        layer = torch.nn.Linear(4, 4)
        layer.weight = embedding.weight
        return layer

    def stage(*layers: Any) -> Any:
        return build(ranks, [lambda: embedding, *layers], None, [2], None)  # type: ignore[arg-type]

    assert len(stage(head, *[lambda: torch.nn.Linear(4, 4)] * 2)) == 2
    with pytest.raises(UserError, match=r"'0\.weight' and '2\.weight' are the same parameter"):
        stage(torch.nn.ReLU, head)
    embedding.requires_grad_(False)
    assert len(stage(torch.nn.ReLU, head, torch.nn.ReLU)) == 2, "copies of a frozen parameter stay equal"
