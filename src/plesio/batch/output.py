"""Write the output folder of `plesio map`: parts in the input's order, dead.jsonl, and a manifest of the complete parts.

Each part is written under a temporary name, synced to disk, renamed, and then added to the manifest. So the parts in the
manifest are complete, even after a crash. The next run deletes all other parts and their lines in dead.jsonl.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from plesio import formats, permissions
from plesio.batch.folders import MANIFEST, PART_NAME, part_name, warn_of_changed_parts
from plesio.batch.inputs import WRITTEN, Position
from plesio.errors import OutputFailed, UserError
from plesio.processes import logs

DEAD, OPEN_PART = "dead.jsonl", "part.tmp"
RETRIED = ".retried"  # a folder with complete files that must replace those of the output; see retries.py
PART_S = 60.0  # A part is completed after this time, so that a killed run loses the work of about a minute at most.


class Header(msgspec.Struct, frozen=True, tag="map"):
    """The first line of a manifest: what the run computes. `input`: its name. `fingerprint`, `content`: see `Input`."""

    id: str  # The run's queue in the pool is called map-ID.
    fn: str
    batched: bool
    input: str
    format: str
    fingerprint: str
    then: str = ""  # the name of the second function, if there is one
    content: str = ""
    plesio_format: int = formats.MAP_MANIFEST


class OutputPart(msgspec.Struct, frozen=True, tag="part"):
    """The manifest's entry for a finished output file. `records` counts its input records, including the failed ones."""

    number: int
    records: int
    dead: int
    dead_bytes: int  # the size of dead.jsonl when the part was complete
    next: Position  # the input's position after the part
    versions: tuple[dict[str, str], ...] = ()  # see Completed
    size_bytes: int | None = None  # the size of the part's file; None in the manifests of older versions


class End(msgspec.Struct, frozen=True, tag="end"):
    """The last line of a manifest: the run has handled all records of the input."""

    records: int


_decode = msgspec.json.Decoder(Header | OutputPart | End).decode


class OpenPart(msgspec.Struct, frozen=True):
    """How much was written to the unfinished part and to dead.jsonl. Data of an interrupted write are not counted."""

    size_bytes: int = 0
    dead_bytes: int = 0
    records: int = 0
    dead: int = 0
    next: Position = Position()


class Completed(msgspec.Struct):
    """The work that a manifest lists as complete. Several runs may have done it, one after the other."""

    header: Header | None = None
    parts: int = 0
    records: int = 0
    dead: int = 0
    dead_bytes: int = 0
    next: Position = Position()
    ended: bool = False
    size_bytes: int = 0  # the size of the manifest, without a half-written last line
    # For each of the two functions: module -> digest of the code that has computed the results. A running map adds to them.
    versions: tuple[dict[str, str], ...] = msgspec.field(default_factory=lambda: ({}, {}))

    def add(self, entry: Header | OutputPart | End) -> None:
        """Update the fields of this object from one more line of the manifest."""
        if isinstance(entry, Header):
            self.header = entry
        elif isinstance(entry, OutputPart):
            self.parts, self.next, self.dead_bytes = entry.number + 1, entry.next, entry.dead_bytes
            self.records += entry.records
            self.dead += entry.dead
            self.versions = entry.versions or self.versions
        else:
            self.ended = True


class Output:
    """Writes the output folder, which it owns from `begin` to `close`. `part_records`: about how many records a part has."""

    def __init__(self, folder: Path, part_records: int) -> None:
        self.folder = folder
        self.part_records = part_records
        self.completed = Completed()
        self._manifest: BinaryIO | None = None
        self._dead: BinaryIO | None = None
        self._part: BinaryIO | None = None
        self._open = OpenPart()
        self._began_s = 0.0
        self._seen = b""  # the manifest, as this object has last read or written it

    @property
    def records(self) -> int:
        """The number of records handled so far, including the dead ones."""
        return self.completed.records + self._open.records

    @property
    def dead(self) -> int:
        """The number of dead records so far."""
        return self.completed.dead + self._open.dead

    def resume(self, header: Header, restart: bool) -> Header:
        """Read what an earlier run has completed. Return `header` with that run's id, or with a new one.

        `restart`: ignore the earlier run. Raises UserError if the folder holds other files, or the output of another
        function or input.
        """
        permissions.check(self.folder)
        with _explained(self.folder):
            if permissions.exists(self.folder / RETRIED):
                with _locked_manifest(self.folder):
                    install_retried(self.folder)
            self.completed = self._read()
            names = sorted(path.name for path in self.folder.iterdir()) if permissions.exists(self.folder) else []
        if names and MANIFEST not in names:
            shown = ", ".join(names[:3]) + (", ..." if len(names) > 3 else "")
            raise UserError(
                f"{self.folder} holds files that `plesio map` did not write ({shown}); choose another --out"
            )
        if restart:
            self.completed = Completed()
        before = self.completed.header
        header = msgspec.structs.replace(header, id=before.id if before is not None else secrets.token_hex(4))
        dated = before is not None and before.content.startswith(WRITTEN) and before.content != header.content
        if before is not None and (dated or not before.content):
            header = msgspec.structs.replace(header, content=before.content)
        if before is not None and before != header:
            raise UserError(
                f"{self.folder} holds the output of {_difference(before, header)}; replace it with --restart, or choose "
                "another --out"
            )
        if dated:
            logs.warn(
                f"{header.input} was written again after this map began, and it is remote or too large to compare. If its "
                f"records have changed, {self.folder} has outdated results; add --restart to compute all results again"
            )
        if self.completed.parts:
            warn_of_changed_parts(None, str(self.folder), self._seen[: self.completed.size_bytes].splitlines())
        self.completed.header = header
        return header

    def _manifest_bytes(self) -> bytes:
        try:
            return (self.folder / MANIFEST).read_bytes()
        except FileNotFoundError:
            return b""

    def _read(self) -> Completed:
        completed, self._seen = Completed(), self._manifest_bytes()
        for line in self._seen.splitlines(keepends=True):
            if not line.endswith(b"\n"):
                break
            if completed.header is None:
                formats.check(self.folder / MANIFEST, line, formats.MAP_MANIFEST, UserError)
            try:
                completed.add(_decode(line))
            except msgspec.MsgspecError as error:
                raise UserError(
                    f"{self.folder / MANIFEST} is not a manifest of `plesio map`: {error}; choose another --out"
                ) from error
            completed.size_bytes += len(line)
        return completed

    def _lock(self) -> BinaryIO:
        """Lock the folder. Raises UserError if another map has used it meanwhile, e.g. while a worker loaded its model."""
        file = _locked_manifest(self.folder)
        if self._manifest_bytes() != self._seen:
            file.close()
            raise UserError(
                f"another `plesio map` has written to {self.folder} since this one began; choose another --out, or run this "
                "command again"
            )
        return file

    @contextlib.contextmanager
    def replacing(self) -> Iterator[None]:
        """Lock a finished output while the caller replaces its files. Read the manifest again after that."""
        with _explained(self.folder), self._lock():
            yield
            self.completed = self._read()

    def begin(self) -> None:
        """Lock the folder, and delete unfinished parts. Raises UserError if it is locked, OutputFailed if a write fails."""
        with _explained(self.folder):
            self._manifest = self._lock()
            self._manifest.truncate(self.completed.size_bytes)
            self._seen = self._seen[: self.completed.size_bytes]
            for path in self.folder.iterdir():
                number = PART_NAME.fullmatch(path.name)
                if path.name == OPEN_PART or (number and int(number[1]) >= self.completed.parts):
                    path.unlink()
            self._dead = (self.folder / DEAD).open("ab")
            self._dead.truncate(self.completed.dead_bytes)
            self._open = OpenPart(dead_bytes=self.completed.dead_bytes)
            if not self.completed.size_bytes:
                assert self.completed.header is not None, "call `resume` before `begin`"
                self._add_to_manifest(self.completed.header)

    def write(self, out: bytes, dead: list[bytes], count: int, next: Position) -> None:
        """Write the results of `count` records: `out` to the part, `dead` to dead.jsonl. The input continues at `next`."""
        with self._writing():
            if self._part is None:
                self._part = (self.folder / OPEN_PART).open("wb")
                self._began_s = time.monotonic()
            self._part.write(out)
            if dead:
                assert self._dead is not None
                self._dead.write(b"".join(dead))
            before = self._open
            self._open = OpenPart(
                before.size_bytes + len(out), before.dead_bytes + sum(map(len, dead)), before.records + count,
                before.dead + len(dead), next,
            )  # fmt: skip
            if self._open.records >= self.part_records or time.monotonic() - self._began_s > PART_S:
                self._complete_part()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """If a write fails, raise OutputFailed, and close the open part. It is never completed, as data may be missing."""
        try:
            with _explained(self.folder):
                yield
        except OutputFailed:
            part, self._part = self._part, None
            if part is not None:
                with contextlib.suppress(OSError):
                    part.close()
            raise

    def _complete_part(self) -> None:
        if self._part is None:
            return
        assert self._dead is not None
        written, number = self._open, self.completed.parts
        for file, size_bytes in ((self._dead, written.dead_bytes), (self._part, written.size_bytes)):
            file.truncate(size_bytes)  # Remove what a write left behind when Ctrl-C interrupted it.
            os.fsync(file.fileno())
        if written.records:
            os.rename(self.folder / OPEN_PART, self.folder / part_name(number))
            sync(self.folder)
            counts = written.records, written.dead, written.dead_bytes
            self._add_to_manifest(OutputPart(number, *counts, written.next, self.completed.versions, written.size_bytes))
        else:
            os.unlink(self.folder / OPEN_PART)
        part, self._part, self._open = self._part, None, OpenPart(dead_bytes=written.dead_bytes)
        part.close()

    def _add_to_manifest(self, entry: Header | OutputPart | End) -> None:
        assert self._manifest is not None
        self._manifest.write(line := msgspec.json.encode(entry) + b"\n")
        self._manifest.flush()
        os.fsync(self._manifest.fileno())
        self.completed.add(entry)
        self._seen += line

    def end(self) -> None:
        """Complete the last part, and record that all records have been handled."""
        with self._writing():
            self._complete_part()
            self._add_to_manifest(End(self.completed.records))
            sync(self.folder)

    def close(self) -> None:
        """Complete the open part, if it can still be written, and unlock the folder."""
        with contextlib.suppress(OSError):
            self._complete_part()
        for file in (self._part, self._dead, self._manifest):
            if file is not None:
                with contextlib.suppress(OSError):
                    file.close()


def parts_in(folder: Path) -> list[OutputPart]:
    """Return the parts in the manifest of a finished output."""
    entries = map(_decode, (folder / MANIFEST).read_bytes().splitlines())
    return [entry for entry in entries if isinstance(entry, OutputPart)]


def install_retried(folder: Path) -> None:
    """Move the files of RETRIED into the output. The manifest comes last, because it is the folder's lock."""
    for path in sorted((folder / RETRIED).iterdir(), key=lambda path: path.name == MANIFEST):
        path.replace(folder / path.name)
    sync(folder)
    (folder / RETRIED).rmdir()


def _locked_manifest(folder: Path) -> BinaryIO:
    permissions.make_folder(folder)  # every change of the folder begins here; another user may have just created it
    file = (folder / MANIFEST).open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        file.close()
        raise UserError(f"another `plesio map` writes to {folder}; wait until it ends, or choose another --out") from error
    return file


def _difference(before: Header, now: Header) -> str:
    if (before.fn, before.batched, before.then) != (now.fn, now.batched, now.then):
        then = f" --then {before.then}" if before.then else ""
        return f"another function ({before.fn}{' --batched' if before.batched else ''}{then})"
    if before.input != now.input:
        return f"another input ({before.input})"
    return f"another format ({before.format})" if before.format != now.format else "an input that has changed since"


def sync(path: Path) -> None:
    """Make a file's content or a folder's entries durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _explained(folder: Path) -> Iterator[None]:
    """Turn OSError into OutputFailed, whose message names the file and says how to continue."""
    try:
        yield
    except OSError as error:
        reason = error.strerror or str(error)
        raise OutputFailed(
            f"{error.filename or folder} cannot be written: {reason}; the finished parts are kept, and the same command "
            "continues after them"
        ) from error
