"""An index out of range breaks CUDA in the whole process. Only the task, record or request with that index may fail."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import plesio
from plesio.batch import map_records
from plesio.errors import TaskFailed
from plesio.pool.client import Client
from plesio.pool.core import failures
from plesio.pool.worker import slot
from tests.serving.servers import serve

on_both = pytest.mark.parametrize("device", ["stand-in", pytest.param("cuda", marks=pytest.mark.gpu)])


def fail(*_: object) -> Any:
    raise RuntimeError("CUDA error: device-side assert triggered")


def look_up(record: list[Any]) -> int:
    device, index = record
    if device == "cuda":
        return int(torch.arange(4, device=device)[torch.tensor([index], device=device)])
    if index >= 4:
        torch.cuda.is_initialized, torch.cuda.is_current_stream_capturing = lambda: True, fail
    return fail() if torch.cuda.is_current_stream_capturing is fail else index


@plesio.task(run="thread")
def look_up_in_thread(record: list[Any]) -> int:
    return look_up(record)


class Table:
    def batch(self, records: list[Any]) -> list[int]:
        return [look_up(x) for x in records]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with plesio.connect(folder=tmp_path_factory.mktemp("pool"), workers=1) as client:
        yield client


@on_both
@pytest.mark.parametrize("function", [look_up, look_up_in_thread])
def test_later_tasks_get_a_new_process(client: Client, device: str, function: Any) -> None:
    with pytest.raises(TaskFailed, match="device-side assert"):
        client.submit(function, [device, 9]).result(200)
    assert client.submit(function, [device, 3]).result(200) == 3


@on_both
def test_only_the_failing_record_of_a_map_is_dead(client: Client, device: str, tmp_path: Path) -> None:
    (tmp_path / "in.jsonl").write_text("".join(json.dumps([device, index]) + "\n" for index in (9, 1)))
    map_records(Table, tmp_path / "in.jsonl", tmp_path / "out", pool=client)
    (dead,) = map(json.loads, (tmp_path / "out" / "dead.jsonl").read_text().splitlines())
    assert dead["index"] == 0 and "device-side assert" in dead["message"]


@on_both
def test_later_requests_get_a_new_replica(device: str, tmp_path: Path) -> None:
    with serve(tmp_path, f"{__file__}:Table") as served:
        assert served.ask("/predict", [device, 9])[0] == 500
        assert served.ask("/predict", [device, 3])[1]["result"] == 3


def test_only_the_first_failure_in_a_process_counts_as_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the threads beside a bad task would use up their attempts together with it."""
    monkeypatch.setattr(slot, "is_gpu_broken", lambda: True)
    worker = mock.Mock(leaving=False)
    for id in (1, 2):
        slot.WorkerSlot.fail(worker, mock.Mock(id=id), failures.RAISED, "CUDA error")
    assert [call.args[0].kind for call in worker._send_reliably.call_args_list] == [failures.CRASHED, failures.LOST]
