"""The learner's codec thread: versions do not pile up while the main thread is busy."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from typing import Any

import pytest
import torch

from plesio import codecs
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.learner.codec_thread import CodecThread, NewestParameters
from plesio.training.tensors.flat import Layout
from plesio.training.tensors.updates import Values

Events = queue.SimpleQueue[tuple[Any, Any]]


@pytest.fixture
def codec_thread() -> Iterator[CodecThread]:
    connection: Any = None
    codec_thread = CodecThread(connection, queue.SimpleQueue(), Layout(["w"], [(1,)], torch.float32))
    yield codec_thread
    codec_thread.stop()


def arrive(codec_thread: CodecThread, kind: str, lineage: int, number: int, evaluator: str = "") -> None:
    value = torch.tensor([float(number)])
    codec: Any = codecs.parse("none")
    data = codec.encode(value, codec.init(value))[0].to_bytes()
    codec_thread.receive(m.VersionMade(Version(lineage, number), kind, {}, evaluator=evaluator), memoryview(data))
    codec_thread.wait()


def waiting(codec_thread: CodecThread) -> list[tuple[int, float]]:
    found = []
    while not codec_thread.events.empty():
        message, value = codec_thread.events.get()
        made, value = codec_thread.take(message) if isinstance(message, NewestParameters) else (message, value)
        found.append((made.version.number, value.flat.item()))
    return found


def test_only_the_newest_parameters_wait_for_the_main_thread(codec_thread: CodecThread) -> None:
    for number in range(1, 50):
        arrive(codec_thread, "params", 1, number, evaluator="a" if number == 3 else "")
    assert codec_thread.events.qsize() == 1
    message, _ = codec_thread.events.get()
    made, value = codec_thread.take(message)
    assert (made.version.number, value.flat.item(), made.evaluator) == (49, 49.0, "a")
    arrive(codec_thread, "params", 1, 50)
    assert waiting(codec_thread) == [(50, 50.0)]


def test_deltas_and_parameters_of_another_lineage_are_not_replaced(codec_thread: CodecThread) -> None:
    for kind, lineage, number in (
        ("delta", 1, 1),
        ("delta", 1, 2),
        ("params", 1, 3),
        ("params", 2, 2),
        ("params", 2, 3),
    ):
        arrive(codec_thread, kind, lineage, number)
    assert waiting(codec_thread) == [(1, 1.0), (2, 2.0), (3, 3.0), (3, 3.0)]


def test_versions_after_a_reset_do_not_overtake_earlier_ones(codec_thread: CodecThread) -> None:
    """A learner that joins again loads a state between the two."""
    arrive(codec_thread, "params", 1, 5)
    codec_thread.reset()
    arrive(codec_thread, "delta", 1, 7)
    arrive(codec_thread, "params", 1, 8)
    assert waiting(codec_thread) == [(5, 5.0), (7, 7.0), (8, 8.0)]


@pytest.mark.parametrize("codec", ["none", "int8", "int4"])
def test_a_change_with_nan_is_reported_as_a_diverged_training(codec: str, codec_thread: CodecThread) -> None:
    value = torch.full((8,), torch.nan)
    codec_thread.layout = Layout.of({"weight": value})
    codec_thread.set_codec(codec, True)
    codec_thread.push(Contribution("r", "a", 1, 1, (Version(1, 0),), 1, 1, codec=codec), Values.whole(value), b"", b"")
    assert "the training has diverged" in str(codec_thread.events.get(timeout=150)[0])
