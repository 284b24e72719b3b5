"""Segments: files through which the processes of one machine share the large buffers of values.

A segment contains the large buffers of one value. The writer writes it once. Readers map it without a copy; a page is
copied only when a reader writes to it. The folder of the segments is on tmpfs, or on a disk with a page cache.

Ownership: the pool drops a segment with the last task that names it. If a writer is killed before its task is journaled, no
task names the segment, and `sweep` deletes it when it is old. Writers and readers hold a lock on the segment's file, and
the kernel releases the lock when these processes end.

When no process maps a dropped segment any more, its file is reused for a new segment of the same size. Allocating the
pages of a new file would take twice as long as copying the data. A segment needs no temporary name, because no other
process knows its random name before it is complete. Readers verify the contents; see checksums.py.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import shutil
import stat
import struct
import tempfile
import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from plesio.errors import NotStored, SegmentGone, UserError, ValueRefused
from plesio.values import checksums
from plesio.values.layout import SegmentPart, offsets

FREE_SHARE = 1 / 4  # the part of `limit_bytes` that files kept for reuse may take
FREE_BYTES = 1 << 30  # files kept for reuse never take more than this
RESERVE_BYTES = 256 << 20  # segments leave this much of the disk to the journal, or a tenth of a small disk
LOCK_S = 2.0  # the longest wait for the folder's lock; the coordinator needs it, and must not miss heartbeats
_HEX = frozenset("0123456789abcdef")
_MFD_CLOEXEC = 1
_COUNT = struct.Struct("<q")
_NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_OPEN = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


def memory_file(name: str) -> int:
    """Create a file without a path, in memory if possible, and return its descriptor."""
    if hasattr(os, "memfd_create"):  # some of conda's Pythons lack it, because they were built for an old C library
        return os.memfd_create(name)
    import ctypes

    create = getattr(ctypes.CDLL(None), "memfd_create", None)  # the machine's own C library is usually newer
    if create is not None and (descriptor := int(create(name.encode(), _MFD_CLOEXEC))) >= 0:
        return descriptor
    descriptor, path = tempfile.mkstemp(prefix=name)
    os.unlink(path)
    return descriptor


class Shares:
    """The segments in one folder. Many processes and threads can use the folder at once.

    `limit_bytes`: the maximum size of all files in the folder, including those kept for reuse.
    """

    def __init__(self, folder: Path | str, limit_bytes: int) -> None:
        self.folder = Path(folder)
        self.limit_bytes = limit_bytes
        self._free = self.folder / "free"  # files for reuse, named <size>-<name>
        self._checked: deque[str] = deque(maxlen=64)  # the names of the segments that `read` has last checked

    def put(self, buffers: Sequence[memoryview]) -> str:
        """Write contiguous buffers to a new segment, and return its name. Errors: see `create`."""
        *starts, size = offsets(buffers)
        with self.create(size) as (name, descriptor):
            for offset, buffer in zip(starts, buffers, strict=True):
                write_at(descriptor, buffer, offset)
        return name

    @contextlib.contextmanager
    def create(self, size: int) -> Iterator[tuple[str, int]]:
        """Yield the name and the file descriptor of a new segment. If the `with` block raises, delete the segment.

        Raises CannotSend if there is no room, and UserError when the folder cannot be used.
        """
        name = os.urandom(16).hex()
        try:
            descriptor = self._make(name, _size_class(size))
            try:
                yield name, descriptor
            finally:
                os.close(descriptor)
        except BaseException as error:
            self._discard(name)
            if not isinstance(error, OSError):
                raise
            if error.errno == errno.EMFILE:
                advice = "close some files or clients, or raise the limit with `ulimit -n`"
                raise NotStored(f"a large value cannot be stored in {self.folder}: {error.strerror}; {advice}") from error
            if error.errno in _NO_ROOM:
                raise NotStored(
                    f"there is no room for a value of {size >> 20} MiB in {self.folder}: {error.strerror}; free some "
                    "space there, or delete the futures of results that you no longer need"
                ) from error
            advice = "repair its disk" if error.errno in (errno.EROFS, errno.EIO) else "check that you own this folder"
            raise UserError(f"cannot write shared memory to {self.folder}: {error}; {advice}") from error

    def read(self, name: str, parts: Sequence[SegmentPart], checksum: int | None = None) -> list[bytes | memoryview]:
        """Return parts of a segment. Only `bytes` objects are copies; for the others, and for errors, see `open`.

        A segment with arrays is checked only at its first read, because many tasks may each need a small part of it.
        """
        with self._reading(name) as descriptor:
            found = read_parts(descriptor, parts)
        if all(part.as_bytes for part in parts) or name not in self._checked.copy():  # another thread may append to it
            checksums.check(name, parts, found, checksum)
            self._checked.append(name)
        return found

    def open(self, name: str) -> memoryview:
        """Map a whole segment privately: the memory is writable, and no other process sees the changes.

        While a view of the memory exists, the memory stays valid and one file stays open, even after `drop`. Raises
        SegmentGone when the segment was dropped, ValueRefused when the file is not a segment, and UserError when this
        process has too many open files.
        """
        with self._reading(name) as descriptor:
            return _mapped(descriptor)

    @contextlib.contextmanager
    def _reading(self, name: str) -> Iterator[int]:
        """Yield a descriptor of a segment. It locks the file, so that the file is not reused."""
        path = self._path(name)
        try:
            descriptor = os.open(path, os.O_RDONLY | _OPEN)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
                found = os.fstat(descriptor)
                if not stat.S_ISREG(found.st_mode) or found.st_ino != os.stat(path, follow_symlinks=False).st_ino:
                    raise FileNotFoundError(errno.ENOENT, "the segment was dropped meanwhile")
                yield descriptor
            finally:
                os.close(descriptor)
        except (FileNotFoundError, BlockingIOError) as error:
            raise SegmentGone(f"segment {name} is gone from {self.folder}; compute the value again") from error
        except (OSError, ValueError) as error:
            if isinstance(error, OSError) and error.errno in _NO_ROOM:
                advice = "delete some results, or allow more open files (ulimit -n)"
                raise UserError(f"segment {name} cannot be mapped: {error}; {advice}") from error
            raise ValueRefused(f"segment {name} in {self.folder} cannot be read: {error}") from error

    def touch(self, name: str) -> None:
        """Reset a segment's age, so that `sweep` keeps it. Do nothing if there is no such segment."""
        with contextlib.suppress(OSError, ValueRefused):
            os.utime(self._path(name), follow_symlinks=False)

    def sync(self, name: str) -> None:
        """Make a segment survive a power failure. Errors: see `open`."""
        with self._reading(name) as descriptor:
            os.fsync(descriptor)
            for folder in (self.folder, self.folder.parent):
                entries = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
                try:
                    os.fsync(entries)
                finally:
                    os.close(entries)

    def drop(self, names: Collection[str]) -> None:
        """Delete segments, or keep their files for reuse. Processes can still read segments that they have mapped."""
        paths = [self._path(name) for name in names]
        if not paths:
            return
        with self._locked_counter() as counter:
            for path in paths:
                with contextlib.suppress(FileNotFoundError):
                    self._recycle(path, counter)

    def sweep(self, keep: Collection[str], age_s: float = 0.0) -> int:
        """Delete the segments that are not in `keep`, not in use, and at least `age_s` seconds old. Return their number.

        `keep`: the segments that tasks name. The pool must accept no task between collecting these names and the end of this
        call. A sweep also deletes the files kept for reuse, and corrects `used_bytes`.
        """
        swept = used = 0
        with self._locked_counter() as counter:
            for entry in list(os.scandir(self._free)):
                os.unlink(entry.path)
            for entry in list(os.scandir(self.folder)):
                if not _is_name(entry.name):
                    continue
                found = entry.stat(follow_symlinks=False)
                if entry.name not in keep and abs(time.time() - found.st_mtime) >= age_s and not _in_use(entry.path):
                    os.unlink(entry.path)
                    swept += 1
                else:
                    used += found.st_size
            counter.used_bytes = used
        return swept

    def used_bytes(self) -> int:
        """Return the size of all files in the folder, including those kept for reuse."""
        with self._locked_counter() as counter:
            return counter.used_bytes

    def _path(self, name: str) -> Path:
        if not _is_name(name):
            raise SegmentGone(f"{name[:40]!r} is not the name of a segment")
        return self.folder / name

    @contextlib.contextmanager
    def _locked_counter(self) -> Iterator[_ByteCounter]:
        """Lock the folder against other writers, and yield the counter of its bytes. After LOCK_S, go on unlocked."""
        path = self.folder / "ledger"
        try:
            descriptor = os.open(path, os.O_RDWR | _OPEN)
        except FileNotFoundError:
            self._free.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.chmod(self.folder, 0o700)  # fails if the folder belongs to another user
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | _OPEN, 0o600)
        try:
            if {os.geteuid()} != {os.fstat(descriptor).st_uid, os.stat(self.folder).st_uid}:
                raise PermissionError(errno.EPERM, "the folder belongs to another user")
            _lock_or_replace(descriptor, path)
            count = os.pread(descriptor, _COUNT.size, 0)
            before = _COUNT.unpack(count)[0] if len(count) == _COUNT.size else 0
            counter = _ByteCounter(before)
            try:
                yield counter
            finally:
                if counter.used_bytes != before:
                    os.pwrite(descriptor, _COUNT.pack(counter.used_bytes), 0)
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # if another thread has forked, the child would keep the lock
        finally:
            os.close(descriptor)

    def _make(self, name: str, size: int) -> int:
        """Reuse or create a file of this size. Return its descriptor, which locks it. Raises OSError if there is no room."""
        with self._locked_counter() as counter:
            path = self.folder / name
            free = list(os.scandir(self._free))
            for entry in free:
                with contextlib.suppress(FileNotFoundError):  # see `_lock_or_replace`
                    if _free_size(entry.name) == size and not _in_use(entry.path):
                        os.rename(entry.path, path)
                        return _locked(path, os.O_RDWR)
            for entry in free:
                if size <= self._room(counter):
                    break
                Path(entry.path).unlink(missing_ok=True)
                counter.used_bytes -= _free_size(entry.name)
            if size > (room := self._room(counter)):
                raise OSError(errno.ENOSPC, f"the disk is too full, only {max(0, room) >> 20} MiB can be used")
            descriptor = _locked(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
            try:
                os.ftruncate(descriptor, size)
                counter.used_bytes += size
                if hasattr(os, "posix_fallocate"):  # so that the next writer sees that this room is taken
                    os.posix_fallocate(descriptor, 0, size)
            except OSError:
                os.close(descriptor)
                raise
            return descriptor

    def _room(self, counter: _ByteCounter) -> int:
        disk = shutil.disk_usage(self.folder)
        return min(self.limit_bytes - counter.used_bytes, disk.free - min(RESERVE_BYTES, disk.total // 10))

    def _recycle(self, path: Path, counter: _ByteCounter) -> None:
        """Keep the file for reuse. If the files kept for reuse would then exceed FREE_SHARE, delete it instead."""
        size = os.stat(path, follow_symlinks=False).st_size
        most = min(self.limit_bytes * FREE_SHARE, FREE_BYTES)
        free = {entry.path: _free_size(entry.name) for entry in os.scandir(self._free)}
        if sum(free.values()) + size > most:
            for other in [other for other in free if _in_use(other)]:  # delete files that cannot be reused yet
                os.unlink(other)
                counter.used_bytes -= free.pop(other)
        if sum(free.values()) + size > most:
            os.unlink(path)
            counter.used_bytes -= size
        else:
            os.rename(path, self._free / f"{size}-{path.name}")

    def _discard(self, name: str) -> None:
        with contextlib.suppress(OSError), self._locked_counter() as counter:
            size = os.stat(self.folder / name).st_size
            os.unlink(self.folder / name)
            counter.used_bytes -= size


class _ByteCounter:
    """The size of all files in the folder. Use it only while the folder is locked."""

    def __init__(self, used_bytes: int) -> None:
        self.used_bytes = used_bytes


def _lock_or_replace(descriptor: int, path: Path) -> None:
    """Lock the counter's file. If that takes LOCK_S, delete the file and go on, because its holder may be stopped.

    The count is then wrong until the next sweep. The segments stay safe, because only one process can rename a file.
    """
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < LOCK_S:
        with contextlib.suppress(BlockingIOError):
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(min(waited_s / 4, 0.002))
    if os.fstat(descriptor).st_nlink:
        path.unlink(missing_ok=True)


def _is_name(name: str) -> bool:
    return len(name) == 32 and _HEX.issuperset(name)


def _size_class(size: int) -> int:
    """Round a size up to one of few sizes (eight for each power of two), so that files can be reused more often."""
    step = max(mmap.PAGESIZE, 1 << max(0, size.bit_length() - 4))
    return -(-size // step) * step


def _free_size(name: str) -> int:
    return int(name.partition("-")[0])


def _in_use(path: str) -> bool:
    """Does a process hold a lock on this file? Its writer does while it writes, and readers while they map it."""
    descriptor = os.open(path, os.O_RDONLY | _OPEN)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child would keep the lock
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def _locked(path: Path, flags: int) -> int:
    descriptor = os.open(path, flags | _OPEN, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    return descriptor


def _mapped(descriptor: int) -> memoryview:
    return memoryview(checksums.FileMapping(descriptor, 0, access=mmap.ACCESS_COPY))  # it keeps the file's lock


def read_parts(descriptor: int, parts: Sequence[SegmentPart]) -> list[bytes | memoryview]:
    """Return parts of a file, as `bytes` or as views of a private mapping."""
    mapped = _mapped(descriptor)
    found: list[bytes | memoryview] = []
    with open(descriptor, "rb", closefd=False) as file:
        for offset, length, as_bytes in parts:
            view = mapped[offset : offset + length]
            file.seek(offset)
            found.append(file.read(len(view)) if as_bytes else view)  # a copy of `view` would count twice as memory
    return found


def write_at(descriptor: int, buffer: memoryview, offset: int) -> None:
    """Write a buffer to the file. Copying it to a mapping would be slower, because of page faults."""
    while buffer:
        written = os.pwrite(descriptor, buffer, offset)
        buffer, offset = buffer[written:], offset + written
