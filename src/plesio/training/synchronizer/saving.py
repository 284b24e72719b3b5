"""Writes the synchronizer's snapshots and the run's result.

The tensor thread only copies a snapshot into a file, which the system keeps in memory at first. A second thread then makes
the file durable, so that rounds do not wait for the disk.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from plesio.records import Version
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.versions import Versions
from plesio.training.synchronizer import snapshots
from plesio.training.synchronizer.activities import Activities
from plesio.training.synchronizer.outer_state import OuterState, snapshot_name
from plesio.training.synchronizer.rounds import InThread
from plesio.training.tracing import Kind, SpanRecorder

LAST = "last-"  # prefix for the files of the last version, if the run's result is an earlier one
PENDING = 2  # how many snapshots may wait for the disk
FileParts = Callable[[], Iterable[bytes | memoryview]]


class SnapshotWriter:
    """Owned by the synchronizer's event loop. Only its thread uses `folder`. `tell`: sends a report to the coordinator."""

    def __init__(
        self, folder: snapshots.SnapshotFolder, versions: Versions, tell: Callable[[s.Stimulus], None], spans: SpanRecorder
    ) -> None:
        self.folder, self.versions, self.tell, self.spans = folder, versions, tell, spans
        self.thread = ThreadPoolExecutor(1, "disk")
        self.activities = Activities()
        self._pending: dict[Version, asyncio.Task[None]] = {}
        self._errors: asyncio.Queue[BaseException] = asyncio.Queue()

    def on_disk(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Call a function on the disk's thread, after all earlier ones."""
        return asyncio.get_running_loop().run_in_executor(self.thread, function, *args)

    async def raise_errors(self) -> None:
        """Wait until work in the background fails, and raise its error."""
        raise await self._errors.get()

    async def wait(self, pending: int = 0) -> None:
        """Wait until at most `pending` snapshots are still being saved."""
        while len(self._pending) > pending:
            await asyncio.shield(next(iter(self._pending.values())))

    async def take(self, parts: FileParts, in_thread: InThread) -> None:
        """Begin a snapshot of the newest version, unless there is one. `parts`: returns the file, on the tensor thread."""
        due = self.versions.snapshot_due()
        if isinstance(due, s.SnapshotWritten):
            self.tell(due)
        elif due is not None and due not in self._pending:
            await self.begin(due, parts, in_thread)

    async def begin(self, version: Version, parts: FileParts, in_thread: InThread) -> None:
        """Begin a snapshot. The coordinator gets the report when the snapshot is durable."""
        await self.wait(PENDING - 1)
        began_s = time.monotonic()
        await in_thread(lambda: snapshots.stage(self.folder.path, snapshot_name(version), parts()))
        self.spans.add(Kind.SNAPSHOT, began_s, staged_s := time.monotonic() - began_s, version.number)
        self._pending[version] = asyncio.create_task(self._finish(version, staged_s))
        self._pending[version].add_done_callback(self._note_error)

    async def _finish(self, version: Version, staged_s: float) -> None:
        try:
            report = s.SnapshotWritten(self.versions.incarnation, version, snapshot_name(version), "")
            with self.activities.doing("writing a snapshot"):
                code, cost_s = await self.on_disk(self.folder.save_staged, report)
            self.tell(self.versions.written(version, report.snapshot, code, staged_s + cost_s))
        finally:
            del self._pending[version]

    async def write_upload(self, version: Version, data: bytes | memoryview, code: str) -> None:
        """Write a learner's state file to the disk, and report it. `code`: its digest."""
        await self.wait()
        began_s, name = time.monotonic(), snapshot_name(version)
        report = s.SnapshotWritten(self.versions.incarnation, version, name, code)
        cost_s = await self.on_disk(self.folder.save, report, data)
        self.tell(self.versions.written(version, name, code, cost_s))
        self.spans.add(Kind.SNAPSHOT, began_s, time.monotonic() - began_s, version.number)

    def prune(self, committed: str, needed: tuple[str, ...]) -> None:
        self.on_disk(self.folder.prune, committed, needed).add_done_callback(self._note_error)

    def _note_error(self, work: asyncio.Future[Any]) -> None:
        if not work.cancelled() and (error := work.exception()) is not None:
            self._errors.put_nowait(error)

    def write_model(self, order: e.WriteModel, outer: OuterState) -> s.Stimulus:
        """Write the run's result, and return the report. If the result is an earlier version, also write the last one."""
        files = outer.model_files()
        if order.best:
            data = self.folder.read(order.best, order.digest)
            if data is None:
                return s.SnapshotUnusable(order.best, "")
            best = OuterState("none", snapshots.read_frozen(self.folder.path))
            best.load(data)
            files = {LAST + name: x for name, x in files.items() if name.endswith(".safetensors")} | best.model_files()
        for name in sorted(files, key="model.safetensors".__eq__):  # this file last: other programs may wait for it
            self.folder.write_result(name, *files[name])
        return s.ModelWritten(order.version, order.best)
