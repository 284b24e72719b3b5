"""Uploads and downloads of segments over real sockets: TLS, broken connections, copies, and hostile peers."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from chaos.waiting import wait_for
from plesio.cli import cert
from plesio.errors import SegmentDamaged, SegmentGone, TransferFailed, WireError
from plesio.pool.client.dial import Address
from plesio.pool.segments import shares_in
from plesio.pool.transfers import messages as m
from plesio.pool.transfers.remote import RemoteShares
from plesio.pool.transfers.repeated import KEPT, RepeatedValues
from plesio.pool.transfers.service import SegmentService
from plesio.values import decode, encode
from plesio.values.layout import SegmentPart
from plesio.wire.blocking import BlockingChannel, connect
from plesio.wire.server import serve
from plesio.wire.tls import Tls, load

WAIT_S = 150.0
DATA = random.Random(0).randbytes((16 << 20) + 5)


def served(folder: Path, work: Callable[[RemoteShares, Address], None], tls: Tls | None = None) -> None:
    """Call `work` in a thread while the segments in the folder are served."""

    async def main() -> None:
        service = SegmentService(shares_in(folder), False)
        server = await serve(
            ("127.0.0.1", 0), token="t", on_channel=service.accept, on_message=service.on_message,
            on_close=lambda channel, _: service.on_close(channel), tls=tls,
        )  # fmt: skip
        address = Address(*server.address, "t")
        try:
            await asyncio.wait_for(
                asyncio.to_thread(work, RemoteShares(address, "slot", tls, lambda: True), address), WAIT_S
            )
        finally:
            await server.close()

    asyncio.run(main())


def files(folder: Path) -> list[Path]:
    return list((folder / "segments").glob("?" * 32))


@pytest.mark.parametrize("with_tls", [False, True])
def test_bytes_are_sent_without_a_copy_and_received_into_one(tmp_path: Path, with_tls: bool) -> None:
    cert.make(tmp_path / "certs", ["a"], [], 1)
    tls = load(",".join(str(tmp_path / "certs" / f"{name}.pem") for name in ("a", "a-key", "ca")), serves=True)

    def work(remote: RemoteShares, _: Address) -> None:
        tracemalloc.start()
        try:
            data = encode({"a": [DATA]}, remote)
            assert tracemalloc.get_traced_memory()[1] < len(DATA)
            assert decode(data, remote) == {"a": [DATA]}
            assert tracemalloc.get_traced_memory()[1] < 2 * len(DATA)
        finally:
            tracemalloc.stop()

    served(tmp_path, work, tls if with_tls else None)


def test_a_slot_whose_certificate_is_refused_waits_for_a_new_one(tmp_path: Path) -> None:
    for name in ("pool", "slot"):
        cert.make(tmp_path / name, ["a"], [], 1)
    pool, slot = (load(f"{at}/a.pem,{at}/a-key.pem,{at}/ca.pem") for at in (tmp_path / "pool", tmp_path / "slot"))

    def replace_files() -> bool:
        shutil.copytree(tmp_path / "pool", tmp_path / "slot", dirs_exist_ok=True)
        return False

    def work(_: RemoteShares, address: Address) -> None:
        with pytest.raises(TransferFailed, match="certificate"):  # the slot ends, and the pool repeats the task
            encode(DATA, RemoteShares(address, "slot", slot, lambda: True))
        with contextlib.closing(RemoteShares(address, "slot", slot, replace_files)) as remote:
            assert decode(encode(DATA, remote), remote) == DATA

    served(tmp_path, work, pool)


def break_after(monkeypatch: pytest.MonkeyPatch, method: str, calls: int) -> None:
    """Let every connection break after so many calls of this method."""
    real = getattr(BlockingChannel, method)

    def counted(channel: Any, *args: Any) -> Any:
        channel.calls = getattr(channel, "calls", 0) + 1
        if channel.calls > calls:
            channel.close()
        return real(channel, *args)

    monkeypatch.setattr(BlockingChannel, method, counted)


def test_a_download_continues_where_its_connection_broke(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    break_after(monkeypatch, "receive_frame", 4)

    def work(remote: RemoteShares, _: Address) -> None:
        assert decode(encode(DATA, remote), remote) == DATA

    served(tmp_path, work)


def test_an_upload_that_always_breaks_fails_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    break_after(monkeypatch, "send", 4)

    def work(remote: RemoteShares, _: Address) -> None:
        with pytest.raises(TransferFailed, match="failed 20 times"):
            encode(DATA, remote)
        wait_for(lambda: not files(tmp_path), "unfinished uploads are deleted", WAIT_S)

    served(tmp_path, work)


def test_a_peer_reads_only_segments_and_writes_only_what_it_announced(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("a secret")

    def work(remote: RemoteShares, to: Address) -> None:
        name = remote.put([memoryview(b"abc")])
        for wanted, offset in (("../token", 0), (str(tmp_path / "token"), 0), ("ledger", 0), (name, 1 << 40)):
            with pytest.raises(SegmentGone):
                remote.read(wanted, [SegmentPart(offset, 4, True)])
        with contextlib.closing(connect(to.host, to.port, to.token, "slot", kind="bulk")) as channel:
            for size, refused in ((1 << 59, True), (10, False)):
                channel.send(m.encode(m.PutSegment(size)))
                assert ("no room" in m.decode("from", channel.receive_frame(memoryview(b""))[0]).error) == refused
            channel.send(b"", bytes(11))
            with pytest.raises(WireError):
                channel.receive_frame(memoryview(b""))
        assert [path.name for path in files(tmp_path)] == [name]

    served(tmp_path, work)


def test_a_slot_keeps_the_values_that_it_reads_repeatedly_and_each_task_gets_its_own_copy(tmp_path: Path) -> None:
    def work(remote: RemoteShares, _: Address) -> None:
        slot = RepeatedValues(remote)
        values = [encode([np.full(1 << 18, n), DATA[: 2 << 20]], slot) for n in range(KEPT + 1)]
        for data in values:
            decode(data, slot), decode(data, slot)[0].fill(-1)
        for path in files(tmp_path):
            path.unlink()
        for n, data in [*enumerate(values)][1:] * 2:
            array, raw = decode(data, slot)
            assert (array == n).all() and raw == DATA[: 2 << 20]
            array.fill(-1)
        with pytest.raises(SegmentGone):
            decode(values[0], slot)

    served(tmp_path, work)


def test_a_damaged_download_is_repeated_once_and_never_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    damages, download = [False, True, True, True, False], RemoteShares._download

    def damaged(self: RemoteShares, name: str, offset: int, memory: memoryview) -> None:
        download(self, name, offset, memory)
        memory[0] ^= damages.pop(0)

    def work(remote: RemoteShares, _: Address) -> None:
        data = encode(np.zeros(1 << 18), slot := RepeatedValues(remote))
        assert not decode(data, slot).any()
        with pytest.raises(SegmentDamaged):
            decode(data, slot)
        assert not any(decode(data, slot).any() for _ in range(3)) and not damages

    monkeypatch.setattr(RemoteShares, "_download", damaged)
    served(tmp_path, work)


def test_a_transfer_that_blocks_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    monkeypatch.setattr("plesio.pool.transfers.remote._say", said.append)
    monkeypatch.setattr("plesio.pool.transfers.remote.SLOW_S", 0.0)
    monkeypatch.setattr(RemoteShares, "_transfer", lambda *_: wait_for(lambda: said, "the message"))
    monkeypatch.setattr("plesio.pool.transfers.remote.QUIET_S", 0.0)
    remote = RemoteShares(Address("far", 7, "token"), "client", None, lambda: True)
    for _ in range(2):  # a later incident is reported, too
        remote.put([])
        assert "a large value to far:7 takes over" in said.pop()
