"""A served class that reuses its output, sorts its records, holds locks, or hangs."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from chaos.waiting import wait_for
from plesio.serving import loading, replica, shrinking
from plesio.serving.engines.base import Engine, InvalidRequest
from plesio.serving.engines.records import RecordEngine
from plesio.serving.messages import ReplicaSettings, ServeRequest
from tests.serving.test_text_engine import run, text


def engine_for(model: Any, *bodies: Any, stream: bool = False) -> Engine:
    engine = RecordEngine(model, [], "old", ReplicaSettings(model="unused"))
    for id, body in enumerate(bodies):
        engine.submit(ServeRequest(id, "predict", json.dumps(body).encode(), stream))
    return engine


@pytest.mark.parametrize("records", [[1, 2, 3], [1, 2, "private"], [1, 2]], ids=["together", "alone", "like columns"])
@pytest.mark.parametrize("batched", [False, True])
def test_a_model_may_reuse_its_output(records: list[Any], batched: bool, capsys: pytest.CaptureFixture[str]) -> None:
    out = np.zeros((3, 2), int)

    def batch(xs: list[Any]) -> Any:
        out[:] = 0
        out[: len(xs), 0] = xs
        return out[: len(xs)]

    outputs = run(engine_for(SimpleNamespace(batch=batch) if batched else lambda x: batch([x])[0], *records))
    assert [text(outputs[0]), text(outputs[1])] == ["[1,0]", "[2,0]"]
    log = capsys.readouterr().err
    assert ("0] = xs" in log) == ("private" in records) and "private" not in log


@pytest.mark.parametrize("batch", [lambda xs: xs.sort() or xs, lambda xs: [xs.pop() for _ in xs[:]]], ids=["sort", "pop"])
def test_a_batch_that_reorders_its_records_swaps_no_answers(batch: Any, capsys: pytest.CaptureFixture[str]) -> None:
    outputs = run(engine_for(SimpleNamespace(batch=batch), 30, 20, 10))
    assert [text(outputs[id]) for id in range(3)] == ["30", "20", "10"]
    assert capsys.readouterr().err.count("has reordered") == 1


class ReusesOutput:
    out = np.zeros(1)

    def __call__(self, record: float) -> Any:
        self.out[0] = record
        return self.out


def test_the_error_of_a_smaller_model_is_measured_on_all_samples_if_it_reuses_its_output() -> None:
    loaded = loading.load(ReplicaSettings(model=f"{__name__}:ReusesOutput", samples=(b"1", b"2")))
    assert shrinking.measure(loaded.modules, loaded.run_samples).results == [1.0, 2.0]


@pytest.mark.parametrize("unit", ["s", "ns"])
def test_numpys_times_become_texts_in_any_unit(unit: str) -> None:
    times = np.array(["2026-01-02T03:04:05", "NaT"], f"datetime64[{unit}]")
    outputs = run(engine_for(lambda _: [times, np.timedelta64(2, "s").astype(f"timedelta64[{unit}]")], 0))
    assert json.loads(text(outputs[0])) == [["2026-01-02T03:04:05", None], "PT2S"]


def test_times_in_a_record_array_become_texts() -> None:
    rows = np.array([("2026-01-02", "[ns]", [1, 2])], [("at", "M8[ns]"), ("text", "O"), ("pair", "i4", 2)])
    expected = ["2026-01-02T00:00:00", "[ns]", [1, 2]]
    assert json.loads(text(run(engine_for(lambda _: [rows, rows[0]], 0))[0])) == [[expected], expected]


def test_a_method_tokens_that_returns_the_tokens_is_explained() -> None:
    with pytest.raises(InvalidRequest, match="must return a number"):
        engine_for(SimpleNamespace(batch=list, tokens=str.split), "two words")


def test_a_class_that_never_leaves_autocast_computes_with_the_new_version() -> None:
    model, new = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    torch.nn.init.constant_(new.bias, 7)
    engine = RecordEngine(model, [model], "old", ReplicaSettings(model="unused"))
    with torch.autocast("cpu"):
        model(torch.zeros(1))
        engine.update("new", [new])
        engine.step()
        assert model(torch.zeros(1)).item() == 7


@pytest.mark.parametrize(("patience_s", "says"), [(-1.0, True), (1e9, False)])
def test_a_replica_says_that_a_stream_holds_up_a_version(patience_s: float, says: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr(replica, "SWITCH_S", patience_s)
    engine, channel = engine_for(SimpleNamespace(stream=range), 1000, stream=True), mock.Mock()
    engine.step()
    engine.update("new", [])
    channel.ready.side_effect = EOFError
    with pytest.raises(EOFError):
        replica._run(channel, engine, None, lambda: None)
    engine.close()
    assert (b"reads its stream slowly" in channel.send.call_args.args[0]) == says


class Locked:
    def __init__(self, lock: Any) -> None:
        self.lock, self.blocked, self.closed = lock, False, 0

    def __call__(self, record: int) -> int:
        if self.lock.acquire(blocking=False):
            self.lock.release()
        else:
            self.blocked = True  # `with self.lock` would hang here
        return record

    tokens = __call__

    def stream(self, record: int) -> Iterator[int]:
        try:
            yield record
            self(record)
            with contextlib.nullcontext() if self.blocked else self.lock:
                yield from [record] * 3
        finally:
            self.closed += self(1)


@pytest.mark.parametrize("lock", [threading.Lock, threading.RLock, threading.Semaphore])
@pytest.mark.parametrize("cancelled", [(), (0,), (1,), (1, 0)])
def test_a_stream_may_hold_a_lock_while_it_yields(lock: Any, cancelled: tuple[int, ...]) -> None:
    engine = engine_for(model := Locked(lock()), 0, 1, 2, stream=True)
    run(engine, 2)  # the first stream now holds the lock
    engine.submit(ServeRequest(9, "predict", b"9"))
    for id in cancelled:
        engine.cancel(id)
    outputs = run(engine)
    assert not model.blocked and model.closed == 3 and (text(outputs[2]), text(outputs[9])) == ("222", "9")


def test_a_replica_logs_where_it_hangs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(replica, "WATCH_S", 0.01)
    with (log := tmp_path / "log").open("w") as out, contextlib.redirect_stderr(out), replica._logging_hangs() as beat:
        beat()
        wait_for(lambda: "in test_a_replica_logs_where_it_hangs" in log.read_text(), "the stack is logged")


def test_a_result_may_offer_its_keys_as_attributes() -> None:
    dotted = type("Dotted", (dict,), {"__getattr__": dict.get})
    assert text(run(engine_for(SimpleNamespace(batch=lambda xs: [dotted(x=x) for x in xs]), 1, 2))[1]) == '{"x":2}'


def test_padding_does_not_hide_a_sort() -> None:
    assert text(run(engine_for(SimpleNamespace(batch=lambda xs: xs.sort() or xs.append(0) or xs[:-1]), 3, 2))[0]) == "3"


def test_tokens_counts_and_refuses_records_that_arrive_while_a_lock_is_held() -> None:
    run(engine := engine_for(Locked(threading.Lock()), 0, stream=True), 2)
    for id, body in enumerate([b"77", b'"bad"', b"3"], 1):
        engine.submit(ServeRequest(id, "predict", body))
    engine.cancel(3)
    outputs = run(engine)
    assert (outputs[1][0].usage, outputs[2][0].end, outputs[3]) == ((77, 0, 0), "invalid", [])


def test_an_unread_stream_stops_nothing_after_another_thread_has_released_the_lock() -> None:
    lock = threading.Lock()
    model = SimpleNamespace(lock=lock, batch=list, stream=lambda n: lock.acquire() and range(n))
    run(engine := engine_for(model, 999, stream=True))
    engine.submit(ServeRequest(1, "predict", b"1"))
    lock.release()
    assert text(run(engine)[1]) == "1"


def test_postponed_requests_do_not_make_one_long_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.serving.engines.records.POSTPONED_S", -1.0)
    monkeypatch.setattr(Locked, "tokens", tokens := mock.Mock(return_value=1))
    run(engine := engine_for(Locked(threading.Lock()), 0, stream=True), 2)
    for id in (1, 2, 3):
        engine.submit(ServeRequest(id, "predict", b"7"))
    engine.cancel(0)
    engine.step()
    assert tokens.call_count == 1 and text(run(engine)[3]) == "7"
