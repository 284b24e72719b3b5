"""If a run's folder is a URL, the synchronizer uploads snapshots and the model before it reports them to the coordinator.

At the URL, a snapshot's name contains its digest, and the digest of any frozen parameters.
So an old synchronizer cannot overwrite a snapshot with different content.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from plesio import permissions
from plesio.errors import JournalRewound, StoreError
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.failover.lease_file import LeaseFile
from plesio.training.remote import journal_copies, owners
from plesio.training.remote.files import RemoteFiles, is_full
from plesio.training.remote.working_copy import NOTICES, Origin, origin_of
from plesio.training.reports.files import append
from plesio.training.synchronizer import snapshots

FOLDER = "snapshots"
PATIENCE_S = 600.0  # the run ends if the storage fails for longer
_NAME = re.compile(r"(?P<stem>snapshot-\d+-\d+)\.(?P<digest>\w{32})(-(?P<frozen>\w{32}))?\.safetensors")


def folder_at(run_dir: Path, keep: snapshots.Keep) -> snapshots.SnapshotFolder:
    """Return the place for a run's snapshots: its URL if the folder is a working copy, and otherwise the folder."""
    origin = origin_of(run_dir)
    return snapshots.SnapshotFolder(run_dir, keep) if origin is None else RemoteSnapshots(run_dir, keep, origin)


def stored_names(files: Iterable[str]) -> list[str]:
    """Return the file names without the digests that snapshots have at a URL."""
    return [f"{found['stem']}.safetensors" if (found := _NAME.fullmatch(name)) else name for name in files]


def newer_than(snapshot: str, names: Iterable[str]) -> list[str]:
    """Return the snapshots among `names` that have a higher version number, oldest first."""
    own, _ = snapshots.number_of(snapshot) or (-1, 0)
    newer = {(version, name) for name in names if (version := snapshots.number_of(name)) and version[0] > own}
    return [name for _, name in sorted(newer)]


def database_behind(snapshot: str) -> JournalRewound:
    """Return the error for a leader whose database names a snapshot that the run has deleted."""
    return JournalRewound(
        f"the run's folder lacks {snapshot}, which the database names; the database has probably lost acknowledged writes "
        "in a promotion, unless the folder was restored from a backup. The run needs --rewind; resume it first without "
        "that option, to see which snapshot it would use. Give the database a synchronous standby if it has none"
    )


class RemoteSnapshots(snapshots.SnapshotFolder):
    """Keeps snapshots and the model in the working copy and at the URL. Owned by the synchronizer's disk thread."""

    def __init__(self, path: Path, keep: snapshots.Keep, origin: Origin) -> None:
        super().__init__(path, keep)
        self.files = RemoteFiles(origin.url, self._say, PATIENCE_S, marker=owners.FOLDER)
        self.files.before_change = LeaseFile(path).wait  # a displaced synchronizer waits until its command kills it
        self.owner = origin.owner
        self._committed = m.Committed("")
        self._last_s = 0.0  # how long the last upload took

    def obstacle(self) -> str:
        failure = self.files.failure
        return "" if failure is None else m.STORAGE_FULL if is_full(failure) else m.STORAGE_FAILS

    def wait_for_lease(self) -> int:
        if self.owner is None:
            self.files.sizes(FOLDER)  # loading the storage's library takes seconds, which a take-over does not have
        return LeaseFile(self.path).wait()

    def begin_lineage(self, name: str, digests: dict[str, str]) -> None:
        self._upload_journal(None)  # the next owner must not use this lineage's number again
        if not name:  # nothing is committed, and a first version on this disk may not be at the URL
            for path in (*self.path.glob("snapshot-*"), *self.path.glob("frozen.*")):
                path.unlink()
        elif not any(self._fetch(one, digests.get(one, "")) for one in snapshots.fallbacks(name, digests)):
            there = set(stored_names(self.files.sizes(FOLDER)))
            if self.owner is None and name not in there and newer_than(name, there):
                raise database_behind(name)
            raise snapshots.all_damaged(f"{name} in {self.files.url}/{FOLDER}")

    def read(self, name: str, code: str) -> bytes | None:
        self._fetch(name, code)
        return super().read(name, code)

    def save(self, report: s.SnapshotWritten, data: bytes | memoryview) -> float:
        began_s = time.monotonic()
        super().save(report, data)
        there, frozen = self.files.sizes(FOLDER), self._frozen_digest()
        if frozen and _frozen_name(frozen) not in there:
            self.files.write(f"{FOLDER}/{_frozen_name(frozen)}", snapshots.read_frozen(self.path))
        digests = f"{report.digest}-{frozen}" if frozen else report.digest
        self.files.write(f"{FOLDER}/{Path(report.snapshot).stem}.{digests}.safetensors", bytes(data))
        self._upload_journal(report)
        # Only now does the journal at the URL surely know that these snapshots are not needed.
        names = {x.string: f"{x['stem']}.safetensors" for x in map(_NAME.match, there) if x}  # also half-written files
        old = snapshots.surplus(names.values(), self._committed.snapshot, self.keep, self._committed.needed)
        for name in names:
            if names[name] in old:
                self.files.delete(f"{FOLDER}/{name}")
        # The coordinator spaces snapshots by their cost, and one outage must not delay the next snapshot for hours.
        before_s, self._last_s = self._last_s, time.monotonic() - began_s
        return min(before_s, self._last_s)

    def save_staged(self, report: s.SnapshotWritten) -> tuple[str, float]:
        code = snapshots.digest(data := snapshots.staged(self.path, report.snapshot).read_bytes())
        return code, self.save(msgspec.structs.replace(report, digest=code), data)

    def prune(self, committed: str, needed: tuple[str, ...]) -> None:
        super().prune(committed, needed)
        self._committed = m.Committed(committed, needed)

    def write_result(self, name: str, *parts: bytes | memoryview) -> None:
        super().write_result(name, *parts)
        self.files.before_change = self._check_leads  # a result's name has no digest, so a retry could replace a newer one
        self.files.write(name, b"".join(parts))

    def _check_leads(self) -> None:
        LeaseFile(self.path).wait()
        owners.check(self.files, self.owner)

    def _upload_journal(self, report: s.SnapshotWritten | None) -> None:
        if self.owner is not None:
            journal_copies.upload(self.files, self.path, self.owner, report)

    def _fetch(self, name: str, code: str) -> bool:
        """Download a snapshot and its frozen parameters, unless they are here. Return whether the snapshot is intact."""
        there, intact = self.files.sizes(FOLDER), super().read(name, code) is not None
        for found in map(_NAME.fullmatch, there):
            if not found or f"{found['stem']}.safetensors" != name or code not in ("", found["digest"]):
                continue
            if found["frozen"] and found["frozen"] != self._frozen_digest():
                file = _frozen_name(found["frozen"])
                if (frozen := self._download(file, there, found["frozen"])) is None:
                    raise StoreError(f"{self.files.url}/{FOLDER}/{file} is damaged or missing; {snapshots.RESTORE}")
                snapshots.write_frozen(self.path, frozen)
            if not intact and (data := self._download(found[0], there, found["digest"])) is not None:
                snapshots.write(self.path, name, data)
                return True
        return intact

    def _download(self, name: str, sizes: dict[str, int], code: str) -> bytes | None:
        data = self.files.read(f"{FOLDER}/{name}", sizes.get(name, 0))
        return data if data is not None and snapshots.digest(data) == code else None

    def _frozen_digest(self) -> str:
        path = self.path / snapshots.FROZEN_DIGEST
        return path.read_text() if permissions.exists(path) else ""

    def _say(self, text: str) -> None:
        with contextlib.suppress(OSError):
            append(self.path / NOTICES, msgspec.json.encode({"text": text}) + b"\n")


def _frozen_name(code: str) -> str:
    return f"frozen.{code}.safetensors"
