"""Copies of a run's SQLite journal at its URL. Each is one zip file with the journal and the events.jsonl that fits it.

The synchronizer uploads a copy before it reports a snapshot, and puts the report into the copy. A coordinator that starts
from the copy gets this report first. So the URL has every commit, although the coordinator never waits for the URL.
"""

from __future__ import annotations

import contextlib
import io
import re
import shutil
import sqlite3
import tempfile
import zipfile
import zlib
from pathlib import Path

import msgspec

from plesio import permissions
from plesio.errors import StoreError
from plesio.journal.leadership import Head
from plesio.journal.sqlite import READ_HEAD
from plesio.permissions import mode_of
from plesio.training.core import stimuli as s
from plesio.training.core.state import DurableRun
from plesio.training.remote import owners
from plesio.training.remote.files import RemoteFiles
from plesio.training.reports.events import last_seq
from plesio.training.synchronizer import snapshots

FOLDER, JOURNAL, EVENTS = "journal", "journal.db", "events.jsonl"
PENDING = "pending.json"  # the report; this file exists from a restore until a coordinator has handled it
_NAME = re.compile(r"(\d+)-(\d+)\.zip")  # the owner's term, and the number of the journal's last entry


def upload(files: RemoteFiles, run_dir: Path, owner: owners.FolderOwner, report: s.SnapshotWritten | None) -> None:
    """Upload a copy, and delete older ones. When this returns, the next owner will find the copy. Raises Fenced."""
    try:
        seq, data = _pack(run_dir, report)
    except (OSError, sqlite3.Error) as error:
        raise StoreError(f"cannot copy {run_dir / JOURNAL}: {error}; check its disk") from error
    files.write(f"{FOLDER}/{owner.term}-{seq}.zip", data)
    owners.check(files, owner)  # after the write, because a new owner first claims its term and then reads
    for order, name, _ in _found(files):
        if order < (owner.term, seq):
            files.delete(name)


def restore(files: RemoteFiles, run_dir: Path) -> None:
    """Replace the local journal and events by the newest copy. Delete them if the run has uploaded nothing yet."""
    contents = {}
    for _, name, size_bytes in _found(files)[-1:]:
        try:
            with zipfile.ZipFile(io.BytesIO(files.read(name, size_bytes) or b"")) as archive:
                contents = {part: archive.read(part) for part in (PENDING, EVENTS, JOURNAL)}
        except (zipfile.BadZipFile, zlib.error, KeyError) as error:
            raise StoreError(f"{files.url}/{name} is damaged; {snapshots.RESTORE}") from error
    if not contents and files.sizes("snapshots"):
        raise StoreError(f"{files.url}/{FOLDER} is empty, so the run's progress is unknown; {snapshots.RESTORE}")
    for part in (f"{JOURNAL}-wal", f"{JOURNAL}-shm", JOURNAL, EVENTS, PENDING):
        (run_dir / part).unlink(missing_ok=True)
    for part, data in contents.items():
        snapshots.staged(run_dir, part).unlink(missing_ok=True)
        snapshots.staged(run_dir, part).touch(mode_of(run_dir / part))  # `write` keeps the permissions of this file
        snapshots.write(run_dir, part, data)


def mark_restored(run_dir: Path) -> None:
    """Make the next coordinator end all learners; see `pending`. Raises StoreError."""
    snapshots.write(run_dir, PENDING, msgspec.json.encode(None))


def pending(run_dir: Path, state: DurableRun) -> tuple[list[s.Stimulus], list[s.Stimulus]]:
    """Return the stimuli for a journal that was just restored: (the synchronizer's last reports, the learners' ends).

    All learners must join again: a learner that has survived may hold leases that are newer than the copy.
    """
    if not permissions.exists(run_dir / PENDING):
        return [], []
    report = msgspec.json.decode((run_dir / PENDING).read_bytes(), type=s.SnapshotWritten | None)
    commit = [s.Merged(report.incarnation, report.version), report] if report is not None else []
    return commit, [s.ProcessEnded(x.name, x.incarnation, "killed") for x in state.live_members]


def _found(files: RemoteFiles) -> list[tuple[tuple[int, int], str, int]]:
    named = ((_NAME.fullmatch(name), size_bytes) for name, size_bytes in files.sizes(FOLDER).items())
    return sorted(((int(x[1]), int(x[2])), f"{FOLDER}/{x[0]}", size_bytes) for x, size_bytes in named if x)


def _pack(run_dir: Path, report: s.SnapshotWritten | None) -> tuple[int, bytes]:
    packed = io.BytesIO()
    with (
        tempfile.TemporaryDirectory(dir=run_dir) as name,
        zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive,
    ):
        folder = Path(name)
        head = _copy(run_dir, folder)
        if last_seq(folder / EVENTS) < head.snapshot_seq:  # the journal has just deleted facts that these events lack
            head = _copy(run_dir, folder)
        for part in (JOURNAL, EVENTS):
            archive.write(folder / part, part, compresslevel=1)
        archive.writestr(PENDING, msgspec.json.encode(report))
    return head.last_seq, packed.getvalue()


def _copy(run_dir: Path, folder: Path) -> Head:
    """Copy both files while the coordinator writes them. The events come first, so they are never ahead of the journal."""
    shutil.copyfile(run_dir / EVENTS, folder / EVENTS)
    with (
        contextlib.closing(sqlite3.connect(f"{(run_dir / JOURNAL).resolve().as_uri()}?mode=rw", uri=True)) as source,
        contextlib.closing(sqlite3.connect(folder / JOURNAL)) as target,
    ):
        target.execute("PRAGMA synchronous = off")
        source.backup(target)
        return Head(*target.execute(READ_HEAD).fetchone())
