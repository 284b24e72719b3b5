"""The private folder through which one user's followers on one machine share the weights of a run.

One follower downloads each version, and renames it over the stream's old file. So a reader always maps a whole version.
File locks mark the followers that use the folder, want a stream, or download.
The system releases a dead process's locks.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import shutil
import stat
import tempfile
import time
import weakref
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO

import msgspec

from plesio import permissions
from plesio.errors import OutputFailed, UserError
from plesio.training.followers.messages import STREAMS, Stream, WeightsLabel

VARIABLE = "PLESIO_FOLLOW_DIR"
MEMORY, MEMORY_BYTES = Path("/dev/shm"), 1 << 30  # noqa: S108  containers often have too little of it
LABEL_BYTES = 512  # a stream's file begins with its label
STALLED_S = 30.0  # if the downloading process shows no sign of life for this long, another one replaces it
USERS, DOWNLOADER = "users.lock", "downloader.lock"

_locks: weakref.WeakSet[BinaryIO] = weakref.WeakSet()


def _close_inherited_locks() -> None:
    """Close the lock files that a forked child has inherited. Otherwise it would hold the locks after its parent ends."""
    for file in list(_locks):
        file.close()


os.register_at_fork(after_in_child=_close_inherited_locks)


def try_lock(path: Path, mode: int = fcntl.LOCK_EX | fcntl.LOCK_NB) -> BinaryIO | None:
    """Return an open file that holds a lock until it is closed; None if another file holds the lock."""
    file = permissions.open_lock(path)
    _locks.add(file)
    try:
        fcntl.flock(file, mode)
    except BlockingIOError:
        file.close()
        return None
    return file


def _is_held(path: Path) -> bool:
    file = try_lock(path)
    if file is not None:
        file.close()
    return file is None


def private_root() -> Path:
    """Return this user's folder for all followed runs. Raises UserError if another user could read or change it."""
    roomy = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).total >= MEMORY_BYTES
    parent = Path(os.environ.get(VARIABLE) or (MEMORY if roomy else tempfile.gettempdir()))
    root = parent.absolute() / f"plesio-follow-{os.getuid()}"
    permissions.check_way(parent)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    permissions.check_way(parent)  # another user may have been faster
    found = root.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise UserError(
            f"{root} is not a private folder: it is a link, belongs to another user, or is open to other users; "
            f"delete it if it is yours, or set {VARIABLE} to another folder"
        )
    return root


class SharedWeights:
    """One follower's access to the folder of a run. `identity`: see FollowedRun."""

    def __init__(self, root: Path, identity: str) -> None:
        self.folder = root / sha256(identity.encode()).hexdigest()[:32]
        self._held: dict[str, BinaryIO | None] = {}

    @contextlib.contextmanager
    def _swept(self) -> Iterator[None]:
        """Delete the folders that no follower uses. No other follower comes or goes during the `with` block."""
        with try_lock(self.folder.parent / "root.lock", fcntl.LOCK_EX) or contextlib.nullcontext():
            for folder in self.folder.parent.iterdir():
                if folder.is_dir() and not _is_held(folder / USERS):
                    shutil.rmtree(folder, ignore_errors=True)
            yield

    def open(self) -> None:
        with self._swept():
            self.folder.mkdir(exist_ok=True)
            self._held[USERS] = try_lock(self.folder / USERS, fcntl.LOCK_SH)

    def close(self) -> None:
        for name in list(self._held):
            self.release(name)
        with contextlib.suppress(OSError), self._swept():
            pass

    def release(self, name: str) -> None:
        if (file := self._held.pop(name, None)) is not None:
            file.close()

    def want(self, stream: Stream) -> None:
        """Ask the downloader for this stream, until `close`."""
        if stream not in self._held:
            self._held[stream] = try_lock(self.folder / f"{stream}.lock", fcntl.LOCK_SH)

    def wanted(self) -> list[Stream]:
        return [stream for stream in STREAMS if _is_held(self.folder / f"{stream}.lock")]

    def lead(self) -> bool:
        """Try to become the downloader. The lock of a suspended downloader is deleted, so that a later call succeeds."""
        path = self.folder / DOWNLOADER
        self._held[DOWNLOADER] = try_lock(path)
        if self.leads():
            return True
        with contextlib.suppress(FileNotFoundError):
            if time.time() - path.stat().st_mtime > STALLED_S:
                path.unlink()
        return False

    def leads(self) -> bool:
        """Return whether this follower is still the downloader, and show the others that it is alive."""
        if (file := self._held.get(DOWNLOADER)) is None:
            return False
        os.utime(file.fileno())
        return os.fstat(file.fileno()).st_nlink > 0

    def write(self, name: str, *parts: bytes | memoryview) -> None:
        """Replace a file atomically, unless another follower has become the downloader. Raises OutputFailed."""
        temporary = self.folder / f"{os.getpid()}-{id(self)}.tmp"
        try:
            with temporary.open("wb") as file:
                file.writelines(parts)
            if self.leads():
                temporary.replace(self.folder / name)
        except OSError as error:
            advice = f"free some space, or set {VARIABLE} to another folder"
            raise OutputFailed(f"cannot write weights to {self.folder}: {error.strerror}; {advice}") from error
        finally:
            temporary.unlink(missing_ok=True)

    def publish(self, stream: Stream, label: WeightsLabel, image: bytes | memoryview) -> None:
        self.write(stream, msgspec.json.encode(label).ljust(LABEL_BYTES), image)

    def label(self, stream: Stream) -> WeightsLabel | None:
        """Return which version a stream's weights are; None if the stream has no weights yet."""
        head = self.head(stream)
        return msgspec.json.decode(head, type=WeightsLabel) if head else None

    def head(self, name: str) -> bytes:
        """Return the first LABEL_BYTES of a file; b'' if it does not exist."""
        try:
            with (self.folder / name).open("rb", buffering=0) as file:
                return file.read(LABEL_BYTES)
        except FileNotFoundError:
            return b""

    def read(self, stream: Stream) -> tuple[WeightsLabel, memoryview]:
        """Return a stream's label and image. No other process sees changes of the memory. Raises FileNotFoundError."""
        with (self.folder / stream).open("rb", buffering=0) as file:
            memory = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        return msgspec.json.decode(memory[:LABEL_BYTES], type=WeightsLabel), memory[LABEL_BYTES:]
