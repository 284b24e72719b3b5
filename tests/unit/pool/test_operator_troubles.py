"""What a pool does and says after a change of its token, with a lease in the future, and with a full disk."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import pytest

from plesio.errors import CannotSend, TokenRefused, UserError, WireError
from plesio.journal.journal import Journal
from plesio.journal.lease import Candidate
from plesio.journal.memory import MemoryStore
from plesio.pool import standby
from plesio.pool.client import dial
from plesio.pool.http_process import WebSettings
from plesio.pool.segments import shares_in
from plesio.pool.transfers import stored
from plesio.pool.transfers.remote import RemoteShares
from plesio.pool.transfers.service import SegmentService
from plesio.pool.worker import node
from plesio.values import decode, encode
from plesio.values.shared_memory import Shares
from plesio.web import main as web
from plesio.wire.server import serve

WAIT_S = 150.0
RESTART = "if the token has changed, restart this program"


def failing(errors: list[Exception]) -> Any:
    """Return a function that raises the next of these errors at each call."""

    def fail(*_: Any, **__: Any) -> None:
        raise errors.pop(0)

    return fail


def test_a_client_that_has_long_waited_still_says_that_its_token_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    errors: list[Exception] = [WireError("down"), TokenRefused("no match"), TokenRefused("no match")]
    monkeypatch.setattr(dial, "WARN_S", -1.0)
    monkeypatch.setattr(dial, "connect", failing(errors))
    assert dial.dial(dial.Address("pool", 1, "old"), NotImplemented, lambda: not errors, None) is None
    down, refused = capsys.readouterr().err.splitlines()
    assert RESTART not in down and RESTART in refused


def test_a_task_outlasts_a_stall_of_its_pool_that_ends_a_new_program(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[Exception] = [WireError("stalled")] * 3
    monkeypatch.setattr(dial, "connect", failing(errors))
    with pytest.raises(WireError, match="no pool answers"):
        dial.dial(dial.Address("pool", 1, "token"), NotImplemented, lambda: not errors, -1.0)
    assert dial.dial(dial.Address("pool", 1, "token", in_task=True), NotImplemented, lambda: not errors, -1.0) is None


def test_a_worker_whose_token_is_refused_asks_for_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "connect", failing([TokenRefused("no match")]))
    said: list[str] = []
    settings = node.NodeSettings(host="pool", port=1, token="old", name="w", slots=0, folder=str(tmp_path))
    worker = node.WorkerNode(settings, None, say=said.append)
    worker._accepted = True
    worker._connect()
    assert RESTART in said[0]


def test_a_worker_says_why_it_cannot_use_its_new_token_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "connect", failing([TokenRefused("no match")] * 3))
    said, file = list[str](), tmp_path / "token"
    settings = node.NodeSettings(host="pool", port=1, token="old", name="w", slots=0, folder="", token_file=str(file))
    worker = node.WorkerNode(settings, None, say=said.append)
    worker._accepted = True
    file.write_text("a new token that is long enough")
    for mode, token in ((0o644, "old"), (0o644, "old"), (0o600, file.read_text())):
        file.chmod(mode)
        worker._connect()
        assert worker.settings.token == token
    assert len(said) == 2 and "chmod 600" in said[0] and "new token" in said[1]


def test_a_host_with_another_token_learns_how_to_keep_it() -> None:
    async def check() -> None:
        store = MemoryStore()
        await store.put_note(await store.elect("a", 0.0), standby.TOKEN_NOTE, b"from a backup")
        await standby.check_token(store, "new")

    with pytest.raises(UserError, match=r"backup.*DELETE FROM plesio_notes"):
        asyncio.run(check())


@pytest.mark.parametrize(("lease_s", "warnings"), [(2.0, 0), (30.0, 0), (3600.0, 1)])
def test_a_host_warns_once_of_a_lease_far_in_the_future(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lease_s: float, warnings: int
) -> None:
    store, said = MemoryStore(), list[str]()
    monkeypatch.setattr(standby, "store_of", lambda _: store)
    monkeypatch.setattr("plesio.journal.outages.LEASE_POLL_S", 0.0)

    async def track() -> None:
        await store.elect("127.0.0.1:1 (0)", lease_s)
        tracking = asyncio.create_task(standby.track_leader(tmp_path, "t", Candidate("127.0.0.1:2 (0)"), "", said.append))
        for _ in range(50):  # turns of the event loop
            await asyncio.sleep(0)
        assert tracking.cancel()

    asyncio.run(track())
    assert sum("a take-over waits up to 60 s" in line for line in said) == warnings


@pytest.mark.parametrize("own", ["a:1 (0)", "b:2 (0)"], ids=["leader", "standby"])
def test_each_host_prints_a_command_for_workers_that_lists_all_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: str
) -> None:
    store, said = MemoryStore(), list[str]()
    monkeypatch.setattr(standby, "store_of", lambda _: store)
    monkeypatch.setattr(standby, "STANDBYS_S", 0.0)
    monkeypatch.setattr(store, "standbys", lambda: asyncio.sleep(0, ["b:2 (0)"]))

    async def track() -> None:
        await store.elect("a:1 (0)", 2.0)
        tracking = asyncio.create_task(standby.track_leader(tmp_path, "t", Candidate(own), "a:1", said.append))
        for _ in range(50):  # turns of the event loop
            await asyncio.sleep(0)
        assert tracking.cancel()

    asyncio.run(track())
    assert sum("plesio worker --join a:1,b:2 --token-file token" in line for line in said) == 1


def test_the_http_process_waits_for_a_leader_until_its_host_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "HttpListener", lambda _: None)
    monkeypatch.setattr(web, "attach", failing([WireError("no leader"), WireError("no leader"), UserError("no pool runs")]))
    with pytest.raises(UserError, match="no pool runs"):
        web.serve(WebSettings(folder=str(tmp_path), listener=-1, token="t"))


def test_a_leader_with_a_full_disk_still_stores_large_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shares, "_room", lambda *_: 0)
    monkeypatch.setattr(stored, "MAX_BYTES", 5 << 20)
    data = random.Random(0).randbytes(3 << 20)

    def work(remote: RemoteShares, shares: Shares) -> None:
        for _ in range(2):  # the first value frees its memory
            assert decode(encode(data, remote), remote) == data
        with pytest.raises(CannotSend, match="too large for the database"):
            encode(data * 2, remote)
        with pytest.raises(WireError), shares.create(len(data)):
            with pytest.raises(CannotSend, match=r"no room .* free some space"):  # the memory is limited, too
                encode(data, remote)
            raise WireError("an upload breaks")
        encode(data, remote)

    async def main() -> None:
        journal: Journal[Any, Any] = Journal(MemoryStore(), NotImplemented)
        journal.epoch = await journal.store.elect("a", 0.0)
        service = SegmentService(stored.StoredShares(shares_in(tmp_path), journal), False)
        server = await serve(
            ("127.0.0.1", 0), token="t", on_channel=service.accept, on_message=service.on_message,
            on_close=lambda channel, _: service.on_close(channel),
        )  # fmt: skip
        try:
            with contextlib.closing(RemoteShares(dial.Address(*server.address, "t"), "slot", None, lambda: True)) as remote:
                await asyncio.wait_for(asyncio.to_thread(work, remote, service.shares), WAIT_S)
        finally:
            await server.close()

    asyncio.run(main())


def test_uploads_do_not_outrun_the_deletion_of_dropped_values(tmp_path: Path) -> None:
    async def main() -> None:
        journal: Journal[Any, Any] = Journal(MemoryStore(), NotImplemented)
        journal.epoch = await journal.store.elect("a", 0.0)
        shares = stored.StoredShares(shares_in(tmp_path), journal)
        for _ in range(5):  # `delete_dropped` never gets its turn
            with shares.create(2 << 20) as (name, _descriptor):
                pass
            await shares.save(name, 2 << 20)
            shares.drop([name])
        assert len(await journal.store.note_keys(stored.PREFIX)) == 2

    asyncio.run(main())
