"""How a learner sends large messages over a slow link, and how it measures that link's speed."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.learner.bulk import POLL_S, BulkTransfer
from plesio.training.tracing import SpanRecorder
from plesio.wire.resumable import PART_BYTES, PartialMessage

POLLS = 10
SIZE_BYTES = 3 << 20


class Buffered:
    """A channel that buffers everything at once. The peer has received everything after some polls."""

    def __init__(self) -> None:
        self.bytes_sent = 0
        self.polls = 0

    async def send_bulk(self, body: bytes, payload: memoryview) -> None:
        self.bytes_sent += len(payload)

    def undelivered_bytes(self) -> int:
        self.polls += 1
        return self.bytes_sent * (POLLS - min(self.polls, POLLS)) // POLLS


def test_the_measured_time_ends_when_the_peer_has_the_whole_message() -> None:
    async def main() -> None:
        bulk = BulkTransfer(lambda *_: None, lambda have: m.SubscribeVersions("a", 1, None, have=have), SpanRecorder())
        channel: Any = Buffered()
        bulk.channel, bulk.have = channel, PartialMessage()
        pump = asyncio.create_task(bulk.send_queued())
        bulk.send(m.push_id(1, 1), m.SynchronizerAt("any message", 1), bytes(SIZE_BYTES))
        while not bulk.bytes_per_s:
            await asyncio.sleep(0.001)
        pump.cancel()
        assert 0 < bulk.bytes_per_s <= SIZE_BYTES / ((POLLS - 1) * POLL_S)

    asyncio.run(asyncio.wait_for(main(), 60.0))


class Slow(Buffered):
    """A channel that records the offset of each part, and lets other coroutines run after each."""

    def __init__(self) -> None:
        super().__init__()
        self.offsets: list[int] = []

    async def send_bulk(self, body: bytes, payload: memoryview) -> None:
        self.offsets.append(m.decode("bulk", body).offset // PART_BYTES)
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("event", "have", "offsets"),
    [
        ("asked again", 0, [0, 1, 2]), ("model arrives", 0, [0]), ("asked at its end", 0, [0, 1, 2]),
        ("asked much later", 1, [1, 2, 0, 1, 2]),
    ],
)  # fmt: skip
def test_a_learner_uploads_its_first_version_no_more_than_needed(
    event: str, have: int, offsets: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        bulk = BulkTransfer(lambda *_: None, lambda have: m.SubscribeVersions("a", 1, None, have=have), SpanRecorder())
        upload = m.StateUpload("a", 1, first := Version(1, 0)), bytes(SIZE_BYTES)
        bulk.channel, bulk.have = channel, PartialMessage(m.upload_id(1, first), have * PART_BYTES)
        pump = asyncio.create_task(bulk.send_queued())
        bulk.upload(*upload)
        while not channel.offsets or (event in ("asked at its end", "asked much later") and bulk._sending):
            await asyncio.sleep(0)
        clock.waited_s = 60.0 * (event == "asked much later")
        if event == "model arrives":
            bulk.on_frame(channel, m.encode(m.VersionMade(first, "same", {})), None)
        else:
            bulk.upload(*upload)
            bulk.upload(*upload)
        for _ in range(100):
            await asyncio.sleep(0)
        pump.cancel()

    channel: Any = Slow()
    clock = SimpleNamespace(waited_s=0.0, monotonic=lambda: len(channel.offsets) + clock.waited_s)  # a second for each part
    monkeypatch.setattr("plesio.training.learner.bulk.time", clock)
    asyncio.run(asyncio.wait_for(main(), 60.0))
    assert channel.offsets == offsets
