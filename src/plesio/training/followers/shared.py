"""The private folder through which one user's followers on one machine share the weights of a run.

One follower downloads each version, and renames it over the stream's old file. So a reader always maps a whole version.
File locks mark the followers that use the folder, want a stream, or download.
The system releases a dead process's locks. A cleaner can delete any of the files, as systemd does when the user logs out.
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


def _is_held(file: BinaryIO | None) -> bool:
    """Return whether another file holds a lock, given the result of `try_lock`."""
    if file is not None:
        file.close()
    return file is None


def private_root() -> Path:
    """Return this user's folder for all followed runs. Raises UserError if another user could read or change it."""
    roomy = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).total >= MEMORY_BYTES
    parent = Path(os.environ.get(VARIABLE) or (MEMORY if roomy else tempfile.gettempdir()))
    return _make_private(parent.absolute() / f"plesio-follow-{os.getuid()}")


def _make_private(root: Path) -> Path:
    permissions.check_way(root.parent)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    permissions.check_way(root.parent)  # another user may have been faster
    _check_private(root, root.lstat())
    return root


def _check_private(root: Path, found: os.stat_result) -> None:
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise UserError(
            f"{root} is not a private folder: it is a link, belongs to another user, or is open to other users; "
            f"delete it if it is yours, or set {VARIABLE} to another folder"
        )


class SharedWeights:
    """One follower's access to the folder of a run. `identity`: see FollowedRun."""

    def __init__(self, root: Path, identity: str) -> None:
        self.folder = root / sha256(identity.encode()).hexdigest()[:32]
        self._held: dict[str, BinaryIO | None] = {}  # by file name

    @contextlib.contextmanager
    def _checked_root(self) -> Iterator[Path]:
        """Yield a path to the open root folder. If the root is deleted, another user can put a link at its usual path."""
        opened = os.open(self.folder.parent, os.O_PATH | os.O_NOFOLLOW)
        try:
            _check_private(self.folder.parent, os.fstat(opened))
            yield Path(f"/proc/self/fd/{opened}")
        finally:
            os.close(opened)

    def delete(self, *patterns: str) -> None:
        """Delete the files whose names match these patterns."""
        with contextlib.suppress(FileNotFoundError), self._checked_root() as root:
            for path in [path for pattern in patterns for path in (root / self.folder.name).glob(pattern)]:
                path.unlink(missing_ok=True)

    @contextlib.contextmanager
    def _swept(self) -> Iterator[None]:
        """Delete the folders that no follower uses. No other follower comes or goes during the `with` block."""
        with self._checked_root() as root, try_lock(root / "root.lock", fcntl.LOCK_EX) or contextlib.nullcontext():
            for folder in root.iterdir():
                if folder.is_dir() and not _is_held(try_lock(folder / USERS)):
                    shutil.rmtree(folder, ignore_errors=True)
            yield

    def _lock(self, name: str, mode: int = fcntl.LOCK_EX | fcntl.LOCK_NB) -> BinaryIO | None:
        """Like `try_lock`, for a file in the folder. Creates the folder if it is missing."""
        for _ in range(100):
            with contextlib.suppress(FileNotFoundError):
                _make_private(self.folder.parent)
                self.folder.mkdir(exist_ok=True)
                return try_lock(self.folder / name, mode)
        raise OutputFailed(f"cannot create {self.folder}; set {VARIABLE} to another folder")

    def open(self) -> None:
        with self._swept():
            self._held[USERS] = self._lock(USERS, fcntl.LOCK_SH)

    def restore_locks(self) -> None:
        """Take this follower's shared locks again if their files were deleted."""
        for name, file in list(self._held.items()):
            if name != DOWNLOADER and file is not None and not os.fstat(file.fileno()).st_nlink:
                self._held[name] = self._lock(name, fcntl.LOCK_SH)
                file.close()

    def close(self) -> None:
        for name in list(self._held):
            self.release(name)
        with contextlib.suppress(OSError, UserError), self._swept():
            pass

    def release(self, name: str) -> None:
        if (file := self._held.pop(name, None)) is not None:
            file.close()

    def want(self, stream: Stream) -> None:
        """Ask the downloader for this stream, until `close`."""
        if (name := f"{stream}.lock") not in self._held:
            self._held[name] = self._lock(name, fcntl.LOCK_SH)

    def wanted(self) -> list[Stream]:
        return [stream for stream in STREAMS if _is_held(self._lock(f"{stream}.lock"))]

    def lead(self) -> bool:
        """Try to become the downloader. The lock of a suspended downloader is deleted, so that a later call succeeds."""
        path = self.folder / DOWNLOADER
        self._held[DOWNLOADER] = self._lock(DOWNLOADER)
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
        if not self.leads():  # after a cleaner, the folder can even be another user's
            return
        temporary = self.folder / f"{os.getpid()}-{id(self)}.tmp"
        try:
            with temporary.open("wb") as file:
                file.writelines(parts)
            if self.leads():
                temporary.replace(self.folder / name)
        except FileNotFoundError:  # a cleaner was here, so the downloader must begin again
            (self.folder / DOWNLOADER).unlink(missing_ok=True)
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

    @contextlib.contextmanager
    def checked_path(self, name: str) -> Iterator[Path]:
        """Yield a path to a file in the folder. No other user can redirect it. It is valid only in the `with` block."""
        with self._checked_root() as root:
            yield root / self.folder.name / name

    def head(self, name: str) -> bytes:
        """Return the first LABEL_BYTES of a file; b'' if it does not exist."""
        try:
            with self.checked_path(name) as path, path.open("rb", buffering=0) as file:
                return file.read(LABEL_BYTES)
        except FileNotFoundError:
            return b""

    def read(self, stream: Stream) -> tuple[WeightsLabel, memoryview]:
        """Return a stream's label and image. No other process sees changes of the memory. Raises FileNotFoundError."""
        with self.checked_path(stream) as path, path.open("rb", buffering=0) as file:
            memory = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        return msgspec.json.decode(memory[:LABEL_BYTES], type=WeightsLabel), memory[LABEL_BYTES:]
