"""No upload replaces a snapshot that the synchronizer has reported, whatever happens while the upload is queued."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.text import parse
from plesio.training.synchronizer.process import Synchronizer
from plesio.wire.resumable import MessagePart
from tests.unit.training.test_hostile_peers import FIRST, GUEST, OWN, state_file

SPEC = RunSpec(run="r", learners=2, schedule=parse("sync"))


class Uploads:
    """A synchronizer with two learners. Its queued orders wait until the test calls `obey`."""

    def __init__(self, folder: Path) -> None:
        self.synchronizer, self.told = Synchronizer(folder, "token", "y"), list[Any]()
        self.synchronizer.control = mock.Mock(send=lambda body: self.told.append(m.decode("to", body)))
        self.channels = {name: mock.Mock(role="learner", peer=name) for name in (OWN, GUEST)}
        for name, channel in self.channels.items():
            self.order(e.Admit(name, 1, "x"))
            self.synchronizer.learners.subscribe(channel, name, 1, "x")

    def order(self, order: Any) -> None:
        self.synchronizer._on_order(mock.Mock(), m.encode(order), None)

    def upload(self, name: str, value: float, version: Version = FIRST) -> None:
        data = state_file({"optim.0.0.momentum_buffer": torch.full((1, 2), value)})
        body = m.encode(m.StateUpload(name, 1, version))
        part = MessagePart(id=m.upload_id(1, version), offset=0, total=len(data), body=body)
        self.synchronizer.receiver.receive(self.channels[name], m.encode(part), memoryview(data))

    async def obey(self) -> None:
        while not self.synchronizer.orders.empty():
            await self.synchronizer.carry_out(self.synchronizer.orders.get_nowait())

    async def start(self) -> s.SnapshotWritten:
        """Let the run's own learner upload the first version, and return the report about it."""
        self.synchronizer.versions.start_lineage(e.LoadState(SPEC, 1, None, "", ()), ())
        self.order(e.DonateState(OWN, 1, True))
        self.upload(OWN, 1.0)
        await self.obey()
        assert isinstance(report := self.told.pop(), s.SnapshotWritten)
        return report


@pytest.mark.parametrize(
    ("name", "version"), [(GUEST, FIRST), (OWN, Version(1, 1))], ids=["unasked guest", "honest learner that was asked"]
)
def test_an_upload_during_a_failed_round_replaces_no_snapshot(name: str, version: Version, tmp_path: Path) -> None:
    async def main() -> None:
        run = Uploads(tmp_path)
        first = await run.start()
        run.upload(name, 1337.0, version)
        await run.synchronizer._give_up([])
        await run.obey()
        assert run.synchronizer.writer.folder.read(first.snapshot, first.digest) is not None
        assert run.told[-1] == s.SynchronizerUp("y+1", None) and run.synchronizer.versions.newest is None

    asyncio.run(main())


def test_an_unasked_upload_of_a_saved_version_is_answered_and_not_queued(tmp_path: Path) -> None:
    async def main() -> None:
        run = Uploads(tmp_path)
        first = await run.start()
        run.upload(GUEST, 1337.0)
        assert run.synchronizer.orders.empty() and run.told == [first]

    asyncio.run(main())


def test_an_upload_does_not_replace_a_snapshot_that_waits_for_the_disk(tmp_path: Path) -> None:
    async def main() -> None:
        run = Uploads(tmp_path)
        first = await run.start()
        run.order(e.LoadState(SPEC, 2, FIRST, first.snapshot, ()))
        run.order(e.TakeSnapshot(Version(2, 0)))
        run.upload(OWN, 1337.0, Version(2, 0))
        await run.obey()
        await run.synchronizer.writer.wait()
        (report,) = {x for x in run.told if isinstance(x, s.SnapshotWritten)}
        assert run.synchronizer.writer.folder.read(report.snapshot, report.digest) is not None

    asyncio.run(main())


def test_a_learner_whose_upload_has_overtaken_its_order_must_connect_again(tmp_path: Path) -> None:
    """A learner repeats its upload only on a new connection. Otherwise a stopping run would wait for it in vain."""

    async def main() -> None:
        run = Uploads(tmp_path)
        await run.start()
        run.synchronizer.subscribers.connected[GUEST] = mock.Mock(channel=(channel := run.channels[GUEST]))
        run.upload(GUEST, 2.0, Version(1, 1))
        assert not channel.abort.called
        for _ in range(2):
            run.order(e.DonateState(GUEST, 1, False))
        assert channel.abort.call_count == 1

    asyncio.run(main())


@pytest.mark.parametrize("number", [0, 30, 40])
def test_after_a_roll_back_no_upload_poses_as_an_earlier_version(number: int, tmp_path: Path) -> None:
    """Otherwise, pruning would keep the uploaded file, and delete the run's own snapshots."""

    async def main() -> None:
        run = Uploads(tmp_path)
        first = await run.start()
        name = (tmp_path / first.snapshot).rename(tmp_path / "snapshot-1-40.safetensors").name
        run.order(e.LoadState(SPEC, 2, Version(1, 40), name, ()))
        run.order(e.DonateState(GUEST, 1, False))
        await run.obey()
        run.upload(GUEST, 1337.0, Version(2, number))
        await run.obey()
        await run.synchronizer.writer.wait()
        assert run.synchronizer.versions.newest == Version(2, 40)
        assert [path.name for path in tmp_path.glob("snapshot-*")] == [name]

    asyncio.run(main())
