"""Shared tensors: strong ones under kills of real processes, eventual ones under partitions, and `client.average`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import plesio
from chaos.linearizability import NEVER_S, Operation, RegisterModel, is_linearizable
from plesio.errors import UserError
from plesio.pool.client import averaging
from plesio.pool.client.averaging import _mean
from plesio.training.core import shared
from plesio.training.core import stimuli as s
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunState, RunTransaction
from plesio.training.learner.sharing import EventualTensor, SharedClient
from plesio.training.run import Run
from tests.pages import WAIT_S

SCRIPT = Path(__file__).parents[1] / "scripts" / "sharing.py"
NAMES = ("a", "b", "c")


def read_history(path: Path) -> list[Operation]:
    rows = [json.loads(line) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]
    pairs = zip(rows[::2], [*rows[1::2], [None, NEVER_S]], strict=False)
    return [
        Operation(called_s, returned_s, name, argument, tuple(result) if isinstance(result, list) else result)
        for (called_s, name, argument), (result, returned_s) in pairs
    ]


@pytest.mark.slow
def test_a_strong_tensor_is_linearizable_while_learners_and_the_coordinator_are_killed(tmp_path: Path) -> None:
    kills = [("coordinator", 60), ("learner-1", 140), ("coordinator", 220), ("synchronizer", 300), ("coordinator", 380)]
    chaos = "; ".join(f"kill {name} at {tokens} tokens" for name, tokens in kills)
    words = ["run", "--json", "--name", "r", "--learners", "3", "--start-rounds", "0", "--chaos", chaos, str(SCRIPT)]
    done = subprocess.run(
        [sys.executable, "-m", "plesio", *words], cwd=tmp_path, capture_output=True, text=True, timeout=3 * WAIT_S
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["coordinator_restarts"] >= 1
    history = [operation for path in tmp_path.glob("history-*") for operation in read_history(path)]
    assert len(history) >= 1200 and is_linearizable(history, RegisterModel())
    stale = max((x for x in history if x.name == "read" and x.result), key=lambda x: x.called_s)
    assert not is_linearizable([x._replace(result=(0, 0)) if x is stale else x for x in history], RegisterModel())
    assert "mean [20.0, 20.0, 20.0] ['learner-0', 'learner-1', 'learner-2']" in done.stderr


def test_a_repeated_write_is_applied_once_although_another_one_came_in_between() -> None:
    state = RunState()
    state.durable.members = {name: Member(name, 1, name) for name in NAMES}

    def write(name: str, request: int, expected: int | None) -> tuple[bool, int]:
        shared.on_access(tx := RunTransaction(state, 0.0), s.AccessShared(name, 1, "x", request, b"1", expected))
        return tx.effects[0].written, tx.effects[0].version  # type: ignore[attr-defined]

    assert [write("a", 1, 0), write("b", 1, 0), write("b", 2, None), write("a", 1, 0)] == [
        (True, 1), (False, 1), (True, 2), (True, 2)
    ]  # fmt: skip


class Partitioned:
    """Three learners' eventual tensors and a coordinator. Messages wait in `under_way` until the test delivers them."""

    def __init__(self, merge: Any) -> None:
        self.state, self.under_way = RunState(), list[Any]()
        self.clients = {name: SharedClient(self.under_way.append, lambda name=name: (name, 1)) for name in NAMES}  # type: ignore[misc]
        self.tensors = {name: EventualTensor(client, "x", None, merge) for name, client in self.clients.items()}
        for name, client in self.clients.items():
            client.eventual["x"] = self.tensors[name]

    def deliver(self, message: Any) -> None:
        if isinstance(message, s.GossipShared):
            shared.on_gossip(tx := RunTransaction(self.state, 0.0), message)
            self.under_way += tx.effects
        else:
            self.clients[message.to].on_answer(message)


EVENTS = st.tuples(st.sampled_from(["set", "tick", "deliver", "deliver", "repeat", "lose", "restart"]), st.integers(0, 99))


@given(st.sampled_from(["mean", "last", "max"]), st.lists(EVENTS, max_size=60))
def test_eventual_tensors_converge_after_any_partition(merge: str, events: list[tuple[str, int]]) -> None:
    world, written = Partitioned(merge), [("a", 0.0)]
    world.tensors["a"].set(0.0)
    for event, number in events:
        name = NAMES[number % 3]
        if event == "set":
            world.tensors[name].set(float(number))
            written.append((name, float(number)))
        elif event == "tick":
            world.clients[name].gossip()
        elif event == "restart":
            world.state = RunState()
        elif world.under_way:
            message = world.under_way[at := number % len(world.under_way)]
            world.under_way[at : at + (event != "repeat")] = []
            if event != "lose":
                world.deliver(message)
    for name in NAMES * 2:
        world.clients[name].gossip()
        for _ in range(1000):
            if world.under_way:
                world.deliver(world.under_way.pop(0))
        assert not world.under_way
    newest = dict(written).values()
    allowed = {"mean": [sum(newest) / len(newest)], "max": [max(x for _, x in written)], "last": newest}[merge]
    (found,) = {float(tensor.get()) for tensor in world.tensors.values()}
    assert any(found == pytest.approx(value) for value in allowed)


def test_a_forked_process_cannot_use_a_shared_tensor(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(None, first=True)
    tensors = run.shared("strong", 0), run.shared("eventual", 0, consistency="eventual")
    monkeypatch.setattr(os, "getpid", os.getppid)  # a real fork of pytest's process, with its threads, could hang
    for tensor in tensors:
        with pytest.raises(UserError, match="belongs to the parent process"):
            tensor.set(1)


def test_a_script_that_runs_alone_has_shared_tensors_too_and_mistakes_are_explained() -> None:
    run = Run(None, first=True)
    count, best = run.shared("count", torch.zeros(2)), run.shared("best", consistency="eventual", merge="max")
    assert count.update(lambda x: x + 1).tolist() == [1, 1] and not count.compare_and_set(0, [5, 5])
    assert run.shared("count").get().tolist() == [1, 1] and best.get() is None
    best.set(3.0), best.set(2.0)
    assert best.get() == 3
    for mistake, advice in (
        (lambda: run.shared("count", consistency="eventual"), "the other consistency"),
        (lambda: run.shared("x", merge="max"), "without a merge"),
        (lambda: count.set(torch.zeros(1 << 20)), "make it a buffer"),
        (lambda: count.set("text"), "give a tensor, a number"),
        (lambda: count.compare_and_set(count.get(), 1), "needs the version"),
    ):
        with pytest.raises(UserError, match=advice):
            mistake()


def test_workers_that_hold_10_20_and_30_get_20_also_if_one_dies(tmp_path: Path) -> None:
    with plesio.connect(workers=2, folder=tmp_path / "pool") as client:
        calls = [client.submit("tests.scripts.averaged:party", rank, str(tmp_path / "died")) for rank in range(3)]
        assert client.gather(calls, WAIT_S) == [[20.0, [22.5, 22.5]]] * 3 and (tmp_path / "died").exists()
        with pytest.raises(UserError, match="another value"):
            client.average("loss", 11, rank=0, parties=3)
        with pytest.raises(TimeoutError, match=r"waits for the ranks \[1\]"):
            client.average("pair", 1.0, rank=0, parties=2, timeout=0.05)


def test_an_average_times_out_if_no_slot_stores_its_value(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(averaging, "STORE_S", 0.0)
    with plesio.connect(workers=1, folder=tmp_path / "pool") as client:
        busy = client.submit("time:sleep", 10 * WAIT_S)
        with pytest.raises(TimeoutError, match="the average 'loss' timed out while it waited for a slot"):
            client.average("loss", 1.0, rank=0, parties=1, timeout=0.1)
        busy.cancel()


def test_a_repeated_average_compares_imaginary_parts() -> None:
    assert not averaging._equal(torch.tensor([1 + 1j]), torch.tensor([1 + 2j]))


@pytest.mark.parametrize("convert", [torch.clone, torch.Tensor.numpy], ids=["tensor", "array"])
def test_an_average_does_not_overflow_the_dtype_of_its_values(convert: Any) -> None:
    value = {"half": convert(torch.ones(2).half()), "bytes": convert(torch.full((2,), 200, dtype=torch.uint8))}
    mean = _mean([value, value], [40000, 40000])
    assert mean["half"].tolist() == [1, 1] and mean["half"].dtype == value["half"].dtype
    assert mean["bytes"].tolist() == [200, 200]
