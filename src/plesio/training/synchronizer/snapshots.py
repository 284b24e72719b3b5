"""Writes, reads and deletes snapshots. The coordinator hears of a snapshot only after the file is complete and fsynced."""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import re
import time
from collections.abc import Iterable, Iterator
from hashlib import file_digest, sha256
from pathlib import Path
from typing import BinaryIO

import msgspec

from plesio import formats, permissions
from plesio.errors import StoreError
from plesio.training.core.stimuli import SnapshotWritten

FROZEN_FILE, FROZEN_DIGEST = "frozen.safetensors", "frozen.digest"  # frozen parameters are the same in all snapshots
DIGEST_LENGTH = 32
MAX_HEADER_BYTES = 100_000_000  # the limit of safetensors
RESTORE = "restore the file from a backup, or start a new run"
_NAME = re.compile(r"snapshot-(\d+)-(\d+)\.safetensors")


class Keep(msgspec.Struct, frozen=True):
    """Which committed snapshots to keep, so that a run's disk space does not grow with its length.

    The newest `last` snapshots are kept. Of the earlier ones, one per `every` rounds is kept, but at most `older` in total.
    """

    last: int = 3
    every: int = 10
    older: int = 5


DEFAULT = Keep()


class SnapshotFolder:
    """Where a synchronizer keeps snapshots and the model. training/remote/uploads.py extends it to a URL."""

    def __init__(self, path: Path, keep: Keep) -> None:
        self.path = path
        self.keep = keep

    def obstacle(self) -> str:
        """If the storage is full or failing, return a text for the run's status; otherwise ''. Any thread may call this."""
        return ""

    def wait_for_lease(self) -> int:
        """Block until this machine leads the run. Return its epoch; 0 if the run cannot have a standby."""
        return 0

    def begin_lineage(self, name: str, digests: dict[str, str]) -> None:
        """Provide the files for `read_frozen` and `read_or_earlier`. A local folder has them already."""

    def read(self, name: str, code: str) -> bytes | None:
        """Return a snapshot; None if it is damaged or missing."""
        return read(self.path, name, code)

    def save(self, report: SnapshotWritten, data: bytes | memoryview) -> float:
        """Make a snapshot durable, so that `report` may be sent. Return how many seconds a snapshot costs."""
        began_s = time.monotonic()
        write(self.path, report.snapshot, data)
        return time.monotonic() - began_s

    def save_staged(self, report: SnapshotWritten) -> tuple[str, float]:
        """Do what `save` does with a file that `stage` has written. Return its digest, and the seconds."""
        began_s = time.monotonic()
        with _writing(self.path, report.snapshot), staged(self.path, report.snapshot).open("rb") as file:
            code = file_digest(file, sha256).hexdigest()[:DIGEST_LENGTH]
        _make_durable(self.path, report.snapshot)
        return code, time.monotonic() - began_s

    def prune(self, committed: str, needed: tuple[str, ...]) -> None:
        """Delete old snapshots after a commit."""
        prune(self.path, committed, self.keep, needed)

    def write_result(self, name: str, *parts: bytes | memoryview) -> None:
        """Make a file of the final model durable."""
        write(self.path, name, *parts)


def write(folder: Path, name: str, *parts: bytes | memoryview) -> None:
    """Write a file atomically and durably. Raises StoreError if that fails, for example because the disk is full."""
    stage(folder, name, parts)
    _make_durable(folder, name)


def staged(folder: Path, name: str) -> Path:
    return folder / (name + ".tmp")


def stage(folder: Path, name: str, parts: Iterable[bytes | memoryview]) -> None:
    """Write a file under a temporary name, without a wait for the disk. Raises StoreError."""
    with _writing(folder, name), staged(folder, name).open("wb") as file:
        file.writelines(parts)


def _make_durable(folder: Path, name: str) -> None:
    with _writing(folder, name):
        sync(staged(folder, name))
        staged(folder, name).replace(folder / name)
        sync(folder)


@contextlib.contextmanager
def _writing(folder: Path, name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        with contextlib.suppress(OSError):
            staged(folder, name).unlink(missing_ok=True)
        raise StoreError(
            f"cannot write {folder / name}: {error.strerror}; free some space, or make the folder writable"
        ) from error


def sync(path: Path) -> None:
    """Make a file's content or a folder's entries durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def digest(data: bytes | memoryview) -> str:
    """Return the first 128 bits of the SHA-256 of a snapshot or a push. Most processors compute SHA-256 in hardware."""
    return sha256(data).hexdigest()[:DIGEST_LENGTH]


def read(folder: Path, name: str, code: str) -> bytes | None:
    """Return a snapshot; None if it is missing, or if its digest is not `code`. `code`: '' if no digest is journaled.

    Raises StoreError if the snapshot has a newer format.
    """
    if number_of(name) is None:  # for example a path outside of the folder
        return None
    try:
        data = (folder / name).read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"cannot read {folder / name}: {error.strerror}; make it readable, or delete it") from error
    if code and digest(data) != code:
        return None
    _check_format(folder / name, io.BytesIO(data))
    return data


def _check_format(path: Path, file: BinaryIO) -> None:
    file.seek(0)
    header = file.read(min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES))
    formats.check(path, header, formats.SNAPSHOT, StoreError, "__metadata__")


def read_or_earlier(folder: Path, name: str, digests: dict[str, str]) -> tuple[str, bytes]:
    """Return (name, bytes) of this snapshot or, if it is damaged or missing, of the newest intact one before it.

    A run that went back to its best version also has later snapshots; they come last.
    `digests`: snapshot name -> digest, oldest first. Raises StoreError if no snapshot is intact.
    """
    for one in fallbacks(name, digests):
        if (data := read(folder, one, digests.get(one, ""))) is not None:
            return one, data
    raise all_damaged(folder / name)


def has(folder: Path, name: str) -> bool:
    """Return whether the folder has this file. Raises OSError if the disk cannot tell."""
    return permissions.exists(folder / name)


def digest_of(folder: Path, name: str, code: str) -> str:
    """Return a snapshot's digest without holding the file in memory; '' in the cases in which `read` returns None."""
    if number_of(name) is None or not has(folder, name):
        return ""
    with (folder / name).open("rb") as file:
        found = file_digest(file, sha256).hexdigest()[:DIGEST_LENGTH]
        if code not in ("", found):
            return ""
        _check_format(folder / name, file)
    return found


def find_intact(folder: Path, name: str, digests: dict[str, str]) -> tuple[str, str]:
    """Return (name, digest) of the snapshot that `read_or_earlier` would read."""
    for one in fallbacks(name, digests):
        if code := digest_of(folder, one, digests.get(one, "")):
            return one, code
    raise all_damaged(folder / name)


def all_damaged(path: Path | str) -> StoreError:
    """Return the error for a run that has no snapshot to continue with."""
    return StoreError(
        f"{path} is damaged or missing, and so are the snapshots before it that the journal names; {RESTORE}. If the run's "
        "folder has other snapshots, `plesio resume --rewind` may be able to continue from one"
    )


def fallbacks(name: str, digests: dict[str, str]) -> list[str]:
    """Return the snapshots that `read_or_earlier` tries, in order."""
    earlier = list(itertools.takewhile(name.__ne__, digests))
    return list(dict.fromkeys((name, *reversed(earlier), *reversed(digests))))


def write_frozen(folder: Path, data: bytes) -> None:
    """Write the file of frozen parameters. Its digest gets a file of its own, because no fact contains it."""
    write(folder, FROZEN_FILE, data)
    write(folder, FROZEN_DIGEST, digest(data).encode())


def read_frozen(folder: Path) -> bytes:
    """Return the file of frozen parameters; b'' if the run has none. Raises StoreError if it is damaged or missing."""
    path, code = folder / FROZEN_FILE, folder / FROZEN_DIGEST
    data = path.read_bytes() if has(folder, FROZEN_FILE) else b""
    if has(folder, FROZEN_DIGEST) and code.read_bytes() != digest(data).encode():
        raise StoreError(f"{path} is damaged or missing; {RESTORE}")
    return data


def number_of(name: str) -> tuple[int, int] | None:
    """Return the version's (number, lineage) from a snapshot's file name; None if the name is not a snapshot's."""
    found = _NAME.fullmatch(name)
    return (int(found[2]), int(found[1])) if found else None


def clean(folder: Path, committed: str) -> None:
    """Delete what a crash left behind: half-written files, and other snapshots that are not older than `committed`."""
    for half in (*folder.glob("snapshot-*.tmp"), *folder.glob("model.safetensors.tmp")):
        half.unlink(missing_ok=True)
    newest = number_of(committed)
    for number, name in _found(folder):
        if newest is not None and number[0] >= newest[0] and name != committed:
            (folder / name).unlink(missing_ok=True)


def prune(folder: Path, committed: str, keep: Keep, needed: tuple[str, ...] = ()) -> None:
    """Delete old snapshots as `keep` says. The committed snapshot, newer ones and those in `needed` always stay."""
    for name in surplus((name for _, name in _found(folder)), committed, keep, needed):
        (folder / name).unlink(missing_ok=True)


def surplus(names: Iterable[str], committed: str, keep: Keep, needed: tuple[str, ...]) -> list[str]:
    """Return the snapshots among `names` that `prune` deletes."""
    newest = number_of(committed)
    if newest is None:
        return []
    older = sorted((number, name) for name in names if (number := number_of(name)) and number <= newest)
    taken = sum(name in needed for _, name in older[: -keep.last])  # these count as a part of `keep.older`
    kept = chosen([number[0] for number, _ in older], msgspec.structs.replace(keep, older=max(1, keep.older - taken)))
    return [name for number, name in older if number[0] not in kept and name not in (committed, *needed)]


def chosen(numbers: list[int], keep: Keep) -> set[int]:
    """Return the numbers of the versions to keep; see Keep. `every` is doubled until at most `older` old versions remain."""
    ordered = sorted(set(numbers))
    last, older = ordered[-keep.last :], ordered[: -keep.last]
    width = keep.every
    while True:
        firsts: dict[int, int] = {}
        for number in older:
            firsts.setdefault(number // width, number)
        if len(firsts) <= keep.older:
            return {*last, *firsts.values()}
        width *= 2


def _found(folder: Path) -> list[tuple[tuple[int, int], str]]:
    named = ((number_of(path.name), path.name) for path in folder.glob("snapshot-*.safetensors"))
    return sorted((number, name) for number, name in named if number is not None)
