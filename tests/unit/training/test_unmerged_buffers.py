"""A version that arrives does not undo what a learner has done to its buffers since its push."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.jit._script import script as jit_script  # its public name ended with torch 2.16

from plesio.training.learner.replica import Replica
from plesio.training.synchronizer.guests import _largest_finite
from plesio.training.tensors.buffers import mean, pack, unpack
from plesio.training.tensors.unmerged_buffers import combined
from plesio.training.tensors.updates import Values


def learner(kind: Any = "local") -> Replica:
    model = torch.nn.Linear(1, 1)
    for name, value in {"count": torch.tensor(0), "sum": torch.zeros(2), "order": torch.arange(5)}.items():
        model.register_buffer(name, value)
    replica = Replica([model], [torch.optim.SGD(model.parameters())], None)
    replica.keep_state()
    replica.set_kind(kind)
    return replica


def step(replica: Replica) -> None:
    replica.buffers["count"] += 1
    replica.buffers["sum"] += 1
    replica.buffers["order"].copy_(replica.buffers["order"].roll(1))


def arrive(replica: Replica, buffers: bytes, lacks: int = 0) -> None:
    replica.advance("delta", Values(torch.zeros(2), replica.layout.ranges()), buffers, b"", (), lacks)


def values(replica: Replica) -> dict[str, Any]:
    return {name: x.tolist() for name, x in replica.buffers.items()}


@given(st.sampled_from(["local", "served"]), st.lists(st.sampled_from(["step", "push", "version", "epoch"]), max_size=40))
def test_a_single_learner_keeps_every_change(kind: str, events: list[str]) -> None:
    replica, plain, pushes = learner(kind), learner(), deque[bytes]()
    for event in events:
        if event == "step":
            step(replica)
            step(plain)
        elif event == "push":
            pushes.append(replica.changed_buffers())
        elif event == "version" and pushes:
            arrive(replica, pushes.popleft(), len(pushes))
        elif event == "epoch":
            replica.show_base()
            replica.hide_base()
        assert values(replica)["count"] == values(plain)["count"] and values(replica)["sum"] == values(plain)["sum"]


def test_after_an_epoch_the_model_has_the_versions_buffers_and_the_scripts_edits_stay() -> None:
    replica = learner()
    step(replica)
    push = replica.changed_buffers()
    step(replica)
    arrive(replica, push)
    replica.show_base()
    assert values(replica) == {"count": 1, "sum": [1, 1], "order": [4, 0, 1, 2, 3]}
    replica.buffers["sum"].zero_()
    replica.hide_base()
    assert values(replica) == {"count": 2, "sum": [0, 0], "order": [3, 4, 0, 1, 2]}


@pytest.mark.parametrize(
    ("own", "before", "new", "expected"),
    [
        (13.0, 10.0, 8.0, 11.0),
        (1.0, 0.0, 1.0, 1.0),  # a flag that two learners have set
        (0.25, 1.0, 0.5, 0.25),  # a variance
        (float("nan"), 1.0, 2.0, 2.0),
        (13, 10, 9, 13),
        (13, 10, 20, 20),
        ([1, 0, 2], [0, 1, 2], [2, 1, 0], [2, 1, 0]),  # indices
    ],
)
def test_the_changes_of_two_learners_give_a_value_that_makes_sense(own: Any, before: Any, new: Any, expected: Any) -> None:
    assert combined(*({"x": torch.tensor(x)} for x in (own, before, new)))["x"].tolist() == pytest.approx(expected)


@given(st.integers(0, 1000))
def test_a_covariance_stays_positive_semidefinite(seed: int) -> None:
    rows = torch.randn(3, 4, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))
    assert torch.linalg.eigvalsh(combined(*({"cov": x @ x.T} for x in rows))["cov"]).min() > -1e-9


def test_a_sum_fits_its_integer_count_but_a_pointer_gets_no_mean() -> None:
    def state(count: int) -> dict[str, torch.Tensor]:
        return {"m.sum": torch.tensor(5.0 * count), "m.count": torch.tensor(count), "m.ptr": torch.tensor(count)}

    for found in combined(state(130), state(100), state(60)), mean([state(130), state(50)], [1.001, 1]):
        assert (round(float(found["m.sum"]) / 5), int(found["m.count"]), int(found["m.ptr"])) == (90, 90, 130)


@pytest.mark.parametrize("change", [lambda x: x.sum.fill_(7), lambda x: setattr(x, "sum", x.sum + 7)])
def test_the_held_out_loss_is_measured_with_the_versions_buffers_and_changes_none(change: Any) -> None:
    replica = learner()
    replica.evaluate = lambda model: (change(model), float(model.count))[1]
    step(replica)
    push = replica.changed_buffers()
    step(replica)
    arrive(replica, push)
    before = values(replica)
    assert (replica.measure_loss(), before["count"]) == (1, 2)
    assert values(replica) == before and replica.undone_buffer.endswith("sum")
    assert replica.models[0].sum.tolist() == before["sum"]


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_the_held_out_loss_of_a_torchscript_module_with_buffers_is_measured() -> None:
    model = jit_script(torch.nn.BatchNorm1d(1))
    replica = Replica([model], [torch.optim.SGD(model.parameters())], None)
    replica.evaluate = lambda model: model(torch.zeros(2, 1)).sum()
    assert (replica.measure_loss(), replica.undone_buffer) == (0, "")


def test_float8_and_empty_buffers_keep_their_dtype() -> None:
    own, before, new = ({"x": torch.tensor([x]).to(torch.float8_e4m3fn)} for x in (4.0, 3.0, 2.0))
    assert combined(own, before, new)["x"].item() == mean([own, new], [1, 1])["x"].item() == 3
    empty = {"x": torch.empty(0, dtype=torch.int64)}
    assert unpack(pack(empty), empty)["x"].dtype == torch.int64


def test_the_limit_for_guests_sees_a_complex_number_whose_magnitude_overflows() -> None:
    assert _largest_finite([torch.tensor([3e38 + 3e38j])]) > 1e38
