"""Large arguments, results and messages arrive, stay out of the journal, survive kills, and leave nothing behind."""

from __future__ import annotations

import asyncio
import contextlib
import random
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

import plesio
from chaos.pool_processes import PoolProcesses
from chaos.processes import children
from chaos.tcp_relay import Relay
from chaos.waiting import wait_for
from plesio.errors import CannotSend, NotStored, TaskFailed, TokenRefused, UserError, WireError
from plesio.pool import protocol
from plesio.pool.client.client import Client, open_client
from plesio.pool.client.dial import Address
from plesio.pool.core import stimuli as s
from plesio.pool.segments import shares_in
from plesio.pool.transfers.remote import RemoteShares
from plesio.wire.blocking import connect

SAME = f"{Path(__file__).parents[1] / 'scripts' / 'calls.py'}:same"
WAIT_S = 150.0
MB = 1 << 20
DATA = random.Random(0).randbytes(3 * MB + 1)


def files(folder: Path) -> list[Path]:
    return list((folder / "segments").glob("?" * 32))


def journal_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("journal.db*"))


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoolProcesses]:
    """A pool whose only worker has joined it over TCP."""
    with PoolProcesses(tmp_path_factory.mktemp("pool")) as pool:
        pool.start_node("far")
        yield pool


@pytest.fixture(params=["near", "far"])
def client(pool: PoolProcesses, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client with or without access to the pool's folder. All its segments must be deleted in the end."""
    shares = shares_in(pool.folder) if request.param == "near" else None
    with open_client(Address("127.0.0.1", pool.port, pool.token), shares) as client:
        yield client
    wait_for(lambda: not files(pool.folder), "all segments are deleted", WAIT_S)


def test_a_value_over_64_mib_goes_to_a_joined_worker_and_back(client: Client, pool: PoolProcesses) -> None:
    value = DATA * 22
    arrived = client.submit(SAME, value).result(WAIT_S) == value
    assert arrived and journal_bytes(pool.folder) < 8 * MB
    assert client.submit(SAME, 1).result(WAIT_S) == 1


def test_many_tasks_share_one_copy_of_a_value(client: Client, pool: PoolProcesses) -> None:
    shared = client.put(DATA)
    assert client.gather([client.submit("builtins:len", shared) for _ in range(3)], WAIT_S) == [len(DATA)] * 3
    waiting = [client.submit("builtins:len", shared, delay_s=3600) for _ in range(5)]
    client.flush()
    wait_for(lambda: len(files(pool.folder)) == 1, "one copy is left", WAIT_S)
    assert all(future.cancel() and future.exception(WAIT_S) for future in waiting)


def test_no_kind_of_large_value_enters_the_journal(client: Client, pool: PoolProcesses) -> None:
    array = np.frombuffer(DATA, np.uint8)
    values = [
        array,
        "é" * 5 * MB,
        [array[n : n + 500_001] for n in range(20)],
        {"a": (array, DATA, array, DATA[1:], 1)},
    ]
    for value in values:
        first = client.submit(SAME, value)
        np.testing.assert_equal(client.submit(SAME, first).result(WAIT_S), value)
        assert type(first.result(WAIT_S)) is type(value)
    assert journal_bytes(pool.folder) < 8 * MB


def test_each_subscription_gets_a_large_message_and_can_read_it_after_the_ack(
    client: Client, pool: PoolProcesses
) -> None:
    client.topic("unheard").publish(DATA).result(WAIT_S)
    topic = client.topic("news")
    first, second = topic.subscribe("first"), topic.subscribe("second")
    topic.publish(DATA).result(WAIT_S)
    assert files(pool.folder) and first.peek() == [DATA]
    for get in (lambda: first.get(WAIT_S), lambda: asyncio.run(second.get_async(WAIT_S))):
        message = get()
        message.ack()
        message.wait_settled(WAIT_S)
        assert message.value == DATA


def test_a_key_keeps_its_large_result_for_later_clients(tmp_path: Path) -> None:
    with PoolProcesses(tmp_path) as pool:
        pool.start_node("far")
        results = set()
        for _ in range(3):  # the second client's task is forgotten, which must not delete the shared result
            with pool.client() as client:
                results.add(hash(client.submit("os:urandom", 2 * MB, key="once").result(WAIT_S)))
        assert len(results) == 1 and len(files(tmp_path)) == 1


def test_a_peer_cannot_delete_a_segment_that_a_task_needs(client: Client, pool: PoolProcesses) -> None:
    client.queue("kept").put(DATA).result(WAIT_S)
    client._connection.send(protocol.ReleaseSegments((files(pool.folder)[0].name, "../journal.db")))
    with client.queue("kept").get(WAIT_S) as value:
        assert value == DATA and (pool.folder / "journal.db").exists()


def test_a_peer_needs_the_token_and_keeps_to_its_role_and_name(pool: PoolProcesses) -> None:
    with pytest.raises(TokenRefused):
        connect("127.0.0.1", pool.port, "wrong", "client", answer_s=WAIT_S, kind="bulk")
    for forbidden in (s.Finished("far.0", "", (), (), 0.0), s.AckResults("b" * 16, ())):
        with contextlib.closing(connect("127.0.0.1", pool.port, pool.token, "client", answer_s=WAIT_S)) as channel:
            channel.send(protocol.encode(s.ClientUp("a" * 16)))
            channel.send(protocol.encode(forbidden))
            with pytest.raises(WireError):
                wait_for(lambda: channel.wait(0.0) is None, "the pool closes the connection", WAIT_S)


def test_a_refused_task_leaves_no_segment(client: Client) -> None:
    with pytest.raises(TaskFailed, match="priority"):
        client.submit(SAME, np.ones(MB), priority=1 << 20).result(WAIT_S)


@pytest.mark.slow
def test_large_values_reach_local_workers_and_the_pool_ends_without_them(tmp_path: Path) -> None:
    value = DATA * 22
    with plesio.connect(folder=tmp_path, workers=1) as client:
        future = client.submit(SAME, value)
        client.queue("mail").put(future.result(WAIT_S)).result(WAIT_S)
        arrived = client.queue("mail").drain() == [value]
    assert arrived and journal_bytes(tmp_path) < 8 * MB
    left = (tmp_path / "segments").rglob
    wait_for(lambda: {path.name for path in left("*")} == {"free", "ledger"}, "all files are deleted", WAIT_S)


@pytest.mark.slow
@pytest.mark.parametrize("sync", ["normal", "full"])
def test_large_values_survive_killed_coordinators(tmp_path: Path, sync: Any) -> None:
    value = DATA * 22
    with PoolProcesses(tmp_path, sync) as pool:
        with pool.client() as sender:
            name = sender.submit(SAME, value).name
            mail = sender.queue("mail", capacity=1)
            mail.put(DATA).result(WAIT_S)
            postponed = mail.put(DATA[1:])  # uploaded, but not journaled
            pool.kill_host()
            pool.start_host()
            with pool.client() as reader:
                for expected in (DATA, DATA[1:]):
                    with reader.queue("mail").get(WAIT_S) as got:
                        assert got == expected
            postponed.result(WAIT_S)
        before = set(files(tmp_path))
        pool.start_node("late")
        wait_for(lambda: set(files(tmp_path)) - before, "the upload of the result has begun", WAIT_S)
        pool.kill_coordinator()
        with pool.client() as client:
            arrived = client.follow([name])[0].result(WAIT_S) == value
        assert arrived


@pytest.mark.slow
def test_a_value_without_room_is_refused_with_the_reason(tmp_path: Path) -> None:
    with PoolProcesses(tmp_path) as pool, pool.client() as client:
        pool.start_node("far")
        [coordinator] = children(pool.host.pid)
        resource.prlimit(coordinator, resource.RLIMIT_FSIZE, (20 * MB, 20 * MB))
        with pytest.raises(CannotSend, match="no room for a value of 30 MiB"):
            client.submit(SAME, bytes(30 * MB))
        with pytest.raises(TaskFailed, match="no room for a value of 30 MiB"):
            client.submit("builtins:bytes", 30 * MB).result(WAIT_S)
        assert not files(tmp_path) and client.submit(SAME, DATA).result(WAIT_S) == DATA


class PoolWithSmallFrames(PoolProcesses):
    def _start(self, module: str, *rest: Any) -> Any:
        return super()._start(module.replace("plesio.pool.host", "small_frames"), *rest)


@pytest.mark.slow
def test_many_small_results_arrive_together(tmp_path: Path) -> None:
    with PoolProcesses(tmp_path) as pool, pool.client() as client, pool.client() as other:
        pool.start_node("far")
        futures = [client.submit("builtins:bytes", 1_000_000) for _ in range(80)]
        client.gather(futures, WAIT_S)
        followed = other.follow([future.name for future in futures])
        assert [len(result) for result in other.gather(followed, WAIT_S)] == [1_000_000] * 80
        assert len(client.submit("builtins:max", *futures).result(WAIT_S)) == 1_000_000


@pytest.mark.slow
def test_what_does_not_fit_into_a_frame_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "small_frames.py").write_text(
        "from plesio.pool import host, outbox\noutbox.LIMITS = type(outbox.LIMITS)(1 << 20)\nhost.main()"
    )
    monkeypatch.chdir(tmp_path)
    with PoolWithSmallFrames(tmp_path) as pool, pool.client() as client:
        pool.start_node("far")
        futures = []
        for _ in range(3):
            futures.append(client.submit("builtins:bytes", 1_000_000))
            futures[-1].result(WAIT_S)
        with pytest.raises(TaskFailed, match="2 MiB in all, and the limit is 1 MiB; combine them"):
            client.submit("builtins:max", *futures).result(WAIT_S)
        client.queue("mail").put(bytes(1_000_000)).result(WAIT_S)
        with pytest.raises(UserError, match="ask for less"):
            client.queue("mail").peek()
        assert client.submit(SAME, 1).result(WAIT_S) == 1


def test_a_task_leaves_a_worker_that_can_open_no_new_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        PoolProcesses(tmp_path) as pool,
        pool.client() as client,
        contextlib.closing(Relay(("127.0.0.1", pool.port))) as relay,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(pool, "port", int(relay.address.partition(":")[2]))
            pool.start_node("blocked")
        client.submit("builtins:exec", "import plesio.pool.worker.large_values as x; x.UNREACHABLE_S = 1").result(WAIT_S)
        relay.to = "127.0.0.1", 1
        future = client.submit("builtins:len", DATA, retries=0)
        wait_for(lambda: not client.ask("workers"), "the blocked slot has left", WAIT_S)
        pool.start_node("healthy")
        assert future.result(WAIT_S) == len(DATA)


def test_a_coroutine_is_told_that_its_upload_blocks_the_event_loop(
    pool: PoolProcesses, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    with contextlib.closing(Relay(to := ("127.0.0.1", pool.port))) as relay:

        def end_outage(text: str = "") -> None:
            said.append(text)
            relay.to = to

        async def main() -> Any:
            async with open_client(Address("127.0.0.1", int(relay.address.rpartition(":")[2]), pool.token)) as client:
                await client.submit(SAME, 1)
                relay.to = "127.0.0.1", 1
                return await client.submit("builtins:len", DATA)

        monkeypatch.setattr("plesio.pool.client.notices.say", end_outage)
        monkeypatch.setattr("plesio.pool.transfers.remote._say", lambda _: end_outage())
        monkeypatch.setattr("plesio.pool.client.notices.BLOCKED_S", 0.2)
        assert asyncio.run(asyncio.wait_for(main(), WAIT_S)) == len(DATA)
    assert any("Client.submit" in text and "asyncio.to_thread" in text for text in said), said


def test_a_refused_argument_is_not_uploaded_again(pool: PoolProcesses) -> None:
    """The first upload may have filled a database's disk, so a second one could wait for room."""
    with pool.client() as client, mock.patch.object(RemoteShares, "put", side_effect=NotStored("full")) as put:
        with pytest.raises(NotStored):
            client.submit(SAME, DATA)
        assert put.call_count == 1
