"""Any process with the run's token can be a regional synchronizer, so the run and its learners check what these send."""

from __future__ import annotations

import asyncio
import contextlib
import math
import queue
import socket
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import torch

from plesio.errors import WireError
from plesio.records import Contribution, Version
from plesio.training import protocol
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.learner.background import EventLoopThread
from plesio.training.regions import messages as m
from plesio.training.regions import sums
from plesio.training.regions.client import RegionClient
from plesio.training.regions.process import RegionalSynchronizer
from plesio.training.regions.topology import CHUNK_BYTES
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.subscribers import Subscriber
from plesio.wire import calls, server
from plesio.wire.resumable import PartialMessage
from tests.pages import WAIT_S
from tests.unit.training.test_guests import STEP, HeldPushes
from tests.unit.training.test_hostile_peers import FIRST, GUEST, OWN

TOKEN = "t" * 32


@contextlib.asynccontextmanager
async def registered(run: Synchronizer, *requests: m.RegisterSite, answer: bytes = b"") -> AsyncIterator[None]:
    """Connect a regional synchronizer for each request. Each of them gives this answer to everything."""

    async def handle(*_: Any) -> bytes:
        return answer

    async with asyncio.timeout(WAIT_S):
        listener = await server.serve(
            ("127.0.0.1", 0), token=TOKEN, on_channel=run._on_channel, on_close=run._on_close, on_message=run._on_frame
        )
        for request in requests:
            await (await calls.connect(*listener.address, TOKEN, None, m.CALLS, handle)).call(request)
        yield
        await listener.close()


def site(name: str) -> m.Site:
    return m.Site(name, "home", "127.0.0.1", 1)


@pytest.mark.parametrize(("value", "merged"), [(1e5, True), (1e12, False)])
def test_the_sum_of_a_region_has_the_limit_of_a_guest(
    value: float, merged: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = HeldPushes("sync")
    own, answer = run.synchronizer, sums.encode(torch.full((2,), value), "none").to_bytes()
    own.writer.tell = run.told.append

    async def main() -> None:
        async with registered(own, m.RegisterSite(site("x")), answer=answer):
            assert run.push(OWN, 1.0)
            push = Contribution("r", GUEST, 1, 1, (FIRST,), 8, 1, digest="0" * 32, size_bytes=1)
            own.receiver.hold(protocol.Push(push, b"", STEP, m.StoredPush("x", ((0, 2),), 0.5)), memoryview(b""))
            await own.carry_out(e.CloseRound(Version(1, 1), tuple(own.versions.held), (0.5, 0.5), 1, False, "", ""))

    asyncio.run(main())
    assert any(isinstance(x, s.Merged) for x in run.told) is merged
    assert any("region home: its sum has the value 1e+12" in str(x) for x in run.told) is not merged


def test_the_runs_own_learners_use_only_the_regional_synchronizer_of_its_command() -> None:
    run, sent = HeldPushes("localsgd").synchronizer, dict[str, set[str]]()
    run.regions.own_proof = "right"

    class Learner(msgspec.Struct):
        name: str

        def send(self, data: bytes) -> None:
            sent[self.name] = {x.name for x in protocol.decode("bulk", data).sites}

    async def main() -> None:
        async with registered(run, *(m.RegisterSite(site(proof or "none"), proof) for proof in ("right", "wrong", ""))):
            for name in (OWN, GUEST):
                run.subscribers.connected[name] = Subscriber(Learner(name), "", PartialMessage(), run.sends)  # type: ignore[arg-type]
                run.subscribers.connected[name].region = "home"
            run._tell_sites()
            assert sent == {OWN: {"right"}, GUEST: {"right", "wrong", "none"}}

    asyncio.run(main())


def packet(value: float, size: int = 4) -> bytes:
    """Return a packet with this value, even if codecs refuse to encode it."""
    header = sums.encode(torch.zeros(size), "none").to_bytes()[: -4 * size]
    return header + torch.full((size,), value).numpy().tobytes()


@pytest.mark.parametrize(
    ("reply", "used"),
    [(packet(-1999.0), True), *((x, False) for x in (packet(1e20), packet(math.nan), packet(1.0, 5), b"\xff" * 9))],
    ids=["large", "huge", "NaN", "other shape", "garbage"],
)
def test_a_learner_ignores_absurd_shared_work(reply: bytes, used: bool, capsys: pytest.CaptureFixture[str]) -> None:
    async def answer(*_: Any) -> bytes:
        return reply

    async def main() -> list[Any]:
        links, delivered = {}, list[Any]()
        listener = await server.serve(
            ("127.0.0.1", 0), token=TOKEN, on_channel=lambda x: links.update({x: calls.CallLink(x, m.CALLS, answer)}),
            on_message=lambda x, *frame: links[x].on_frame(x, *frame), on_close=lambda *_: None,
        )  # fmt: skip
        client = RegionClient(TOKEN, None, lambda shift, _: delivered.append(bytes(shift.packet)), print, print)
        client.links["x"] = await calls.connect(*listener.address, TOKEN, None, m.CALLS)
        for _ in range(2):
            client.shares = True
            client.share(m.ShareWork(FIRST, "none"), packet(2.0))
            await asyncio.gather(*client._tasks)
            assert not client.shares
        await listener.close()
        return delivered

    assert asyncio.run(asyncio.wait_for(main(), WAIT_S)) == [reply] * 2 * used
    assert capsys.readouterr().err.count("ignores the shared work") == (not used)


@pytest.mark.parametrize(("step", "size_bytes"), [(1, CHUNK_BYTES), (CHUNK_BYTES, CHUNK_BYTES), (CHUNK_BYTES, 1 << 20)])
def test_invented_chunks_of_a_version_take_no_more_memory_than_a_real_version(step: int, size_bytes: int) -> None:
    own, layout = RegionalSynchronizer("home", TOKEN, None, ""), mock.Mock(numel=2)
    own.tensors = sums.RegionalSums("x", layout), sums.RegionalWork(layout)
    own.root = mock.Mock(call=mock.AsyncMock(return_value=bytes(size_bytes)))

    async def main() -> None:
        for index in range(100):
            with contextlib.suppress(WireError):
                await own._handle(mock.Mock(), m.FetchChunk("invented", index * step, ()), b"")

    asyncio.run(main())
    assert sum(len(task.result()) for chunks in own._versions.values() for task in chunks.values()) < 2 << 20


@pytest.mark.parametrize("answer", [b"junk", b"\xff", b"{}", b'{"dtype": "cuda"}', b"[" * 100_000], ids=range(5))
def test_a_false_layout_does_not_end_a_regional_synchronizer(answer: bytes) -> None:
    asked, links = asyncio.Semaphore(0), dict[Any, calls.CallLink]()

    async def handle(*_: Any) -> bytes:
        asked.release()
        return answer

    async def main() -> None:
        guest = await server.serve(
            ("127.0.0.1", 0), token=TOKEN, on_channel=lambda x: links.update({x: calls.CallLink(x, m.CALLS, handle)}),
            on_close=lambda *_: None, on_message=lambda x, *frame: links[x].on_frame(x, *frame),
        )  # fmt: skip
        own = RegionalSynchronizer("home", TOKEN, None, "")
        async with asyncio.TaskGroup() as group:  # fails if the synchronizer does
            running = group.create_task(own.run(socket.create_server(("127.0.0.1", 0)), guest.address))
            for _ in range(2):
                await asked.acquire()
            running.cancel()
        await guest.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_the_run_makes_no_copies_of_a_version_for_a_slow_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    regions, version = HeldPushes("sync").synchronizer.regions, bytes(3 * CHUNK_BYTES)
    regions.publish("digest", version, ())
    chunk = asyncio.run(regions._handle(mock.Mock(), m.FetchChunk("digest", CHUNK_BYTES, ()), b""))
    assert len(chunk) == CHUNK_BYTES and memoryview(chunk).obj is version


@pytest.mark.parametrize(("subtrees", "size"), [(600, 2), (1, 1 << 20)])
def test_a_small_request_cannot_collect_many_copies_of_the_model(subtrees: int, size: int) -> None:
    own, layout = RegionalSynchronizer("home", TOKEN, None, ""), mock.Mock(numel=size)
    own.tensors = sums.RegionalSums("x", layout), sums.RegionalWork(layout)
    tree = m.Subtree(site("x"), (), (m.Subtree(site("x"), (), ()),) * subtrees)
    with pytest.raises(WireError, match="than a run ever requests"):
        asyncio.run(own._handle(mock.Mock(), m.SumChunk(FIRST, tree, (0, size), (0, size), "none", "s"), b""))


def test_invented_ranges_of_a_sum_take_no_more_memory_than_a_few_models(monkeypatch: pytest.MonkeyPatch) -> None:
    size, made = 1 << 18, list[weakref.ref[torch.Tensor]]()
    own = sums.RegionalSums("x", mock.Mock(numel=size, dtype=torch.float32))

    def watched(tensor: torch.Tensor) -> torch.Tensor:
        made.append(weakref.ref(tensor))
        return tensor

    monkeypatch.setattr(sums, "zeros", lambda size, _: watched(torch.zeros(size)))
    monkeypatch.setattr(sums, "encode", lambda *_: mock.Mock())
    monkeypatch.setattr(sums.codecs, "encoding_error", lambda codec, packet, total: watched(total.clone()))
    for start in range(20):
        own.chunk(m.SumChunk(Version(1, 1), m.Subtree(site("x"), (), ()), (start, size), (start, size), "int8", "s"), ())
    assert len(made) == 40 and sum(tensor() is not None for tensor in made) <= 6


@pytest.mark.parametrize("reply", [b"\x93\xa1\xff\x90\0", b"\x94\xa1x\x90\0" + b"\x91" * 100_000], ids=["text", "depth"])
def test_after_an_invalid_reply_a_learner_pushes_to_the_run(reply: bytes) -> None:
    client = RegionClient(TOKEN, None, print, print, print)
    client.links["x"] = mock.Mock(call=mock.AsyncMock(return_value=reply))
    assert asyncio.run(client.store(protocol.Push(mock.Mock(), b"", STEP), b"", 0)) is None


def test_a_learner_hears_of_any_error_that_ends_its_connections_thread() -> None:
    errors = queue.Queue[Exception]()
    EventLoopThread("connection", errors.put, mock.AsyncMock(side_effect=KeyError)).start()
    assert "failed with KeyError" in str(errors.get(timeout=WAIT_S))
