"""A record never gets another record's result, whatever a served or mapped `batch` returns."""

from __future__ import annotations

import copy
import json
from collections import UserDict
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow
import pytest
import torch
from torch.jit._script import script as jit_script  # its public name ended with torch 2.16

from plesio.batch import records, work
from plesio.serving.engines.records import RecordEngine
from plesio.serving.messages import ReplicaSettings, ServeRequest
from tests.serving.test_text_engine import run, text

Answers = list[tuple[bool, str]]  # for each record: whether it has a result, and the result or the error


def served(model: Any, bodies: list[int], stream: bool = False) -> Answers:
    engine = RecordEngine(model, [], "1", ReplicaSettings(model="m"))
    for id, body in enumerate(bodies):
        engine.submit(ServeRequest(id, "predict", b"%d" % body, stream))
    return [(outputs[-1].end == "stop", text(outputs)) for _, outputs in sorted(run(engine).items())]


class Mapped:
    batch: Any = None


@pytest.fixture(params=["serve", "map"])
def answers(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[..., Answers]:
    def mapped(batch: Any, bodies: list[int]) -> Answers:
        monkeypatch.setattr(Mapped, "batch", staticmethod(batch))
        fn, payload = f"{__name__}:Mapped", records.pack("jsonl", [b"%d\n" % body for body in bodies])
        out, dead, *_ = work.apply(fn, False, "jsonl", len(bodies), payload, 0, work.check(fn, False, "jsonl", id)[1], id)
        return [(True, x) for x in out.tobytes().decode().split()] + [(False, json.loads(x)["message"]) for _, x in dead]

    id = [str(tmp_path)]
    return mapped if request.param == "map" else lambda batch, bodies: served(SimpleNamespace(batch=batch), bodies)


@pytest.mark.parametrize(
    ("batch", "words"),
    [
        (lambda xs: (xs, [-x for x in xs]), "not a tuple; instead of `return labels, scores`"),
        (lambda xs: torch.tensor(xs)[:, None].max(1), "not a tuple"),
        (lambda xs: [xs, [-x for x in xs]], "zip several columns into rows"),
        (lambda xs: torch.stack([torch.tensor(xs), -torch.tensor(xs)]), "zip several columns into rows"),
        (lambda xs: set(xs), "not a set"),
        (lambda xs: UserDict(label=xs, score=xs), "not a UserDict"),
        (lambda xs: pyarrow.table({"label": xs, "score": xs}), "return the table's rows"),
        (lambda xs: bytearray(xs), "not a bytearray"),
        (lambda xs: "".join(map(str, xs)), "not a str"),
    ],
)
def test_a_result_that_only_happens_to_have_the_right_length_is_refused(answers: Any, batch: Any, words: str) -> None:
    found = answers(batch, [2, 1])
    assert [(ok, words in message) for ok, message in found] == [(False, True)] * 2, found


@pytest.mark.parametrize("rows", [lambda xs: list(zip(xs, xs, strict=True)), lambda xs: torch.tensor([xs, xs]).T])
def test_two_rows_of_two_values_are_results(answers: Any, rows: Any) -> None:
    assert answers(rows, [2, 1]) == [(True, "[2,2]"), (True, "[1,1]")]


def test_only_the_first_square_result_costs_a_further_call() -> None:
    sizes: list[int] = []
    function = work.BatchedFunction(lambda xs: sizes.append(len(xs)) or [[x, x] for x in xs])
    for batch in ([1, 2, 3], [1, 2], [1, 2]):
        assert function(batch, batch.__getitem__) == [[x, x] for x in batch]
    assert sizes == [3, 2, 1, 2]


@pytest.mark.parametrize("width", [1, 3])
def test_squeeze_is_named_when_it_fails_a_lone_record(answers: Any, width: int) -> None:
    [(ok, message)] = answers(lambda xs: torch.ones(len(xs), width).squeeze(), [1])
    assert not ok and "name the dimension, as in squeeze(-1)" in message


def test_a_stream_is_not_made_of_characters_or_keys() -> None:
    for value in ("hello", {"label": 1}):
        [(ok, message)] = served(SimpleNamespace(stream=lambda _, value=value: value), [1], stream=True)
        assert not ok and "write `yield` for each item" in message
    assert served(SimpleNamespace(stream=lambda x: [x, x]), [1], stream=True) == [(True, "11")]


def test_a_new_version_reaches_a_module_that_the_class_has_assigned_after_its_setup() -> None:
    first, later, new = (torch.nn.Linear(1, 1) for _ in range(3))
    model = SimpleNamespace(net=first)
    engine = RecordEngine(model, [first], "1", ReplicaSettings(model="m"))
    model.net = later
    engine.update("2", [new])
    engine.step()
    assert engine.versions == ("2",) and torch.equal(later.weight, new.weight)


@pytest.mark.parametrize("is_other", [True, False])
def test_a_class_that_loads_a_checkpoint_into_its_followed_module_is_reported(is_other: bool) -> None:
    net = torch.nn.Sequential(torch.nn.Embedding(3, 8, max_norm=0.1), torch.nn.Linear(8, 8))
    later = copy.deepcopy(net)
    engine = RecordEngine(SimpleNamespace(net=net), [net], "1", ReplicaSettings(model="m", follow="runs/a"))
    net(torch.arange(3))
    net[1].load_state_dict((torch.nn.Linear(8, 8) if is_other else later[1]).state_dict())
    engine.step()
    assert ("overwritten the run's weights in '1.weight'" in engine.trouble) == bool(engine.trouble) == is_other
    torch.nn.init.normal_(later[1].weight)
    engine.update("2", [later])
    engine.step()
    assert not engine.trouble
    torch.nn.init.normal_(net[1].weight)
    engine.step()
    engine.update("3", [later])
    engine.step()
    assert bool(engine.trouble) == is_other  # a class that does it again gets a lasting warning


@pytest.mark.parametrize("way", ["assign", "data", "copy", "layer"])
@pytest.mark.parametrize("is_other", [True, False])
def test_a_class_that_replaces_followed_weights_in_another_way_is_reported(way: str, is_other: bool) -> None:
    net = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
    engine = RecordEngine(SimpleNamespace(net=net), [net], "1", ReplicaSettings(model="m", follow="runs/a"))
    other = torch.nn.Linear(8, 8) if is_other else copy.deepcopy(net[3]).bfloat16()
    if way == "assign":
        net[3].load_state_dict(other.state_dict(), assign=True)
    elif way == "data":
        net[3].weight.data = other.weight.data
    elif way == "copy":
        net[3].weight.data.copy_(other.weight)
    else:
        net[3] = other
    for _ in range(200):  # each step finds it with a probability of at least 1/4
        engine.step()
    assert ("overwritten the run's weights in '3." in engine.trouble) == bool(engine.trouble) == is_other


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("is_scripted", [True, False])
def test_a_mask_in_a_followed_module_causes_no_warning(is_scripted: bool) -> None:
    net = torch.nn.Sequential(layer := torch.nn.Linear(6, 6, bias=False))
    net = jit_script(net) if is_scripted else net
    engine = RecordEngine(SimpleNamespace(net=net), [net], "1", ReplicaSettings(model="m", follow="runs/a"))
    layer.weight.data *= torch.ones(6, 6).tril()
    engine.step()
    assert not engine.trouble
    layer.weight.data.zero_()
    engine.step()
    assert "overwritten" in engine.trouble


def test_unusual_parameters_cause_no_warning_and_no_error() -> None:
    net = torch.nn.Sequential(torch.nn.Linear(8, 3), torch.nn.Embedding(3, 8, max_norm=0.1))
    net[0].weight = net[1].weight
    net[0].register_buffer("max_norm", torch.ones(2))
    net.sparse, net.complex = torch.nn.Parameter(torch.eye(2).to_sparse()), torch.nn.Parameter(torch.tensor([1j]))
    engine = RecordEngine(SimpleNamespace(net=net), [net], "1", ReplicaSettings(model="m", follow="runs/a"))
    net[1](torch.arange(3))
    engine.step()
    assert not engine.trouble


@pytest.mark.parametrize("is_rebuilt", [True, False])
def test_a_class_that_builds_its_followed_module_again_is_reported(is_rebuilt: bool) -> None:
    model = SimpleNamespace(net=(first := torch.nn.Linear(8, 8)))
    engine = RecordEngine(model, [first], "1", ReplicaSettings(model="m", follow="runs/a"))
    model.net = torch.nn.Linear(8, 8) if is_rebuilt else copy.deepcopy(first).bfloat16()
    engine.step()
    assert ("replaced self.net" in engine.trouble) == is_rebuilt
    engine.update("2", [torch.nn.Linear(8, 8)])
    engine.step()
    assert not engine.trouble
