"""The synchronizer's weights as followers see them: which version each stream shows, and how its image is made."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from safetensors.torch import save
from torch import Tensor

from plesio.records import Version
from plesio.training.core.versions import Versions
from plesio.training.followers import images
from plesio.training.followers.messages import Stream, WeightsLabel
from plesio.training.followers.streams import CapturedImage
from plesio.training.synchronizer import snapshots
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout


class WeightsSource(NamedTuple):
    """Where some weights are. `snapshot`: a file in the run's folder, with its `digest`; '' for the model in memory."""

    label: WeightsLabel
    snapshot: str = ""
    digest: str = ""


def on_disk(version: Version, snapshot: str, digest: str, final: bool = False) -> WeightsSource:
    id = f"{version.lineage}.{version.number}.{snapshot}.{final}"
    return WeightsSource(WeightsLabel(id, version, final), snapshot, digest)


def result_of(committed: WeightsSource, best: str, digest: str) -> WeightsSource:
    """Return a run's result. `best`, `digest`: the snapshot of a version that is better than the last one, if any."""
    if (found := snapshots.number_of(best)) is not None:
        return on_disk(Version(found[1], found[0]), best, digest, final=True)
    return on_disk(committed.label.version, committed.snapshot, committed.digest, final=True)


class ImageMaker:
    """Makes images, on one thread at a time. Packs the frozen parameters again only if they were replaced."""

    def __init__(self) -> None:
        self._frozen: dict[str, Tensor] = {}
        self._file = self._packed()

    def _packed(self) -> tuple[bytes, str]:
        data = save({name.removeprefix(buffers.FROZEN): tensor for name, tensor in self._frozen.items()})
        return data, snapshots.digest(data)

    def lacks(self, frozen: dict[str, Tensor]) -> bool:
        return any(tensor is not self._frozen.get(name) for name, tensor in frozen.items())

    def pack_frozen(self, frozen: dict[str, Tensor]) -> None:
        if self.lacks(frozen):
            self._frozen = frozen
            if (file := self._packed())[1] != self._file[1]:  # images with equal parameters share one copy
                self._file = file

    def make(self, label: WeightsLabel, layout: Layout, flat: Tensor, others: Mapping[str, Tensor]) -> CapturedImage:
        """`others`: the buffers, the frozen parameters and the files."""
        self.pack_frozen(buffers.frozen(others))
        return CapturedImage(label, images.pack(layout, flat, others, self._file[1]), *self._file)

    def read(self, run_dir: Path, source: WeightsSource, frozen: dict[str, Tensor]) -> CapturedImage | None:
        """Make the image of a snapshot; None if the snapshot is damaged or deleted."""
        data = snapshots.read(run_dir, source.snapshot, source.digest)
        if data is None:
            return None
        layout, flat, others = images.read_snapshot(data)
        return self.make(source.label, layout, flat, frozen | others)


class WeightsPublisher:
    """Knows the versions that followers can get. Owned by the synchronizer's event loop."""

    def __init__(self, run_dir: Path, versions: Versions, outer: Callable[[], OuterState]) -> None:
        self.run_dir = run_dir
        self.versions = versions
        self.outer = outer
        self.changing = asyncio.Lock()  # the synchronizer holds it while it carries out an order
        self.committed: WeightsSource | None = None
        self.best = "", ""  # see WriteModel: (best, digest)
        self.finished = False
        self.cpu_s = 0.0  # the processor time of all calls of `in_thread`
        self._maker = ImageMaker()
        self._id = secrets.token_hex(4)

    def commit(self, version: Version, snapshot: str, digest: str) -> None:
        """Record a committed version, unless a newer one is known."""
        if self.committed is None or version > self.committed.label.version:
            self.committed = on_disk(version, snapshot, digest)

    def label(self, version: Version) -> WeightsLabel:
        """Return the label of a version as the learners have decoded it."""
        return WeightsLabel(f"{version.lineage}.{version.number}.{self._id}", version)

    def _in_memory(self) -> WeightsSource | None:
        """Return the newest version; None in synchronous rounds, in which only learners have it."""
        newest = self.versions.newest
        return WeightsSource(self.label(newest)) if newest is not None and newest == self.versions.state_of else None

    def goal(self, stream: Stream, have: WeightsLabel | None) -> WeightsSource | None:
        """Return the weights that a follower needs next; None if it is up to date."""
        if self.finished and self.committed is not None:
            return None if have is not None and have.final else result_of(self.committed, *self.best)
        found = (self._in_memory() if stream == "newest" else None) or self.committed
        return found if found is None or have is None or found.label.version > have.version else None

    async def capture(self, source: WeightsSource) -> CapturedImage | None:
        """Make the image of these weights, or of newer ones; None if they are gone. One call at a time."""
        if self._maker.lacks(frozen := buffers.frozen(self.outer().buffers)):  # slow, so merges must not wait for it
            await asyncio.to_thread(self._maker.pack_frozen, frozen)
        async with self.changing:
            outer = self.outer()
            others = outer.buffers | outer.files
            if not source.snapshot:
                if (now := self._in_memory()) is None or outer.layout is None:
                    return None
                return await self.in_thread(self._maker.make, now.label, outer.layout, outer.shadow, others)
        return await self.in_thread(self._maker.read, self.run_dir, source, buffers.frozen(others))

    async def in_thread[T](self, function: Callable[..., T], *args: object) -> T:
        """Call a function on another thread, and add its processor time to `cpu_s`."""

        def measured() -> T:
            began_s = time.thread_time()
            found = function(*args)
            self.cpu_s += time.thread_time() - began_s
            return found

        return await asyncio.to_thread(measured)
