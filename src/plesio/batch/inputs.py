"""Find an input by its name, and read raw records from it, from any position.

An input is a file or a folder, on this machine or at a URL that fsspec supports, or '-' for stdin. If all files in a folder
have the same known format, the input is their records, in the order of file names. If no file has a known format, each
file is one record. For any other folder, the caller must name the format.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from plesio.batch import folders, records
from plesio.batch.readers import PLAIN_TSV, read_csv, read_lines, read_parquet
from plesio.errors import UserError

FILES, IMAGES = "files", "images"
FORMATS = ("jsonl", "text", "csv", PLAIN_TSV, "parquet", FILES, IMAGES)
EXTENSIONS = {
    ".jsonl": "jsonl", ".ndjson": "jsonl", ".csv": "csv", ".parquet": "parquet", ".txt": "text", ".text": "text",
    ".tsv": "csv",
}  # fmt: skip
COMPRESSED = (".gz", ".bz2", ".xz")
FORMS = {format: format for format in FORMATS} | {
    "csv": "rows",
    PLAIN_TSV: "rows",
    "parquet": "rows",
}  # format -> the form of its raw records; see records.py
BUFFER_BYTES = 1 << 20
CHUNK_BYTES = 1 << 20  # `Input.read` yields the rows or files read so far when their total size reaches this limit
HEAD_BYTES = 1 << 16  # how much of the first file the fingerprint covers
HASHED_BYTES, HASHED_FILES = 1 << 28, 10_000  # `Input.content` reads an input that is not larger than this
WRITTEN = "written "  # `Input.content` begins with this if it has only the files' dates
DATE_KEYS = ("ETag", "etag", "LastModified", "Last-Modified", "mtime", "created")  # of `info`, in fsspec's file systems
OTHER_STDIN = (
    "stdin has other records than in the run that wrote this output; replace the output with --restart, or choose "
    "another --out"
)


class Position(msgspec.Struct, frozen=True):
    """A position in an input."""

    records: int = 0  # how many records come before it
    offset: int = 0  # how many bytes come before it, if the input is a single uncompressed file of lines; otherwise 0
    digest: str = ""  # of the records before it, if the input is stdin


class Input:
    """Reads the raw records of an input, and knows how far it has read. Only one caller may use it at a time.

    `fs`: the fsspec file system, or None for files on this machine. `root`: paths in records are relative to this folder.
    `name`: identifies the input in later runs, in any working directory. `written_ns`: when each local file was written.
    """

    def __init__(
        self, fs: Any, name: str, paths: list[str], sizes: list[int], format: str, root: str, written_ns: Sequence[int] = ()
    ) -> None:
        self.fs = fs
        self.name = name
        self.paths = paths
        self.sizes = sizes
        self.format = format
        self.root = root
        self._written = written_ns
        self.offset = 0
        self._digest = hashlib.sha256()  # of the records that were read from stdin
        self._file: BinaryIO | None = None
        self._watched: BinaryIO | None = None
        self._number = 0  # the index of the file that is being read

    @property
    def form(self) -> str:
        """How raw records are represented, e.g. 'rows' for dicts; see records.py."""
        return FORMS[self.format]

    @property
    def current_path(self) -> str:
        """The file that is being read, for messages."""
        return "stdin" if self.name == "-" else self.paths[self._number]

    @property
    def has_offsets(self) -> bool:
        """Whether the records are lines of uncompressed files on this machine, so that a reader can seek to a line."""
        plain = self.fs is None and self.paths != ["-"] and not any(path.endswith(COMPRESSED) for path in self.paths)
        return plain and self.form in records.LINES

    def read(self, start: Position, count: int) -> Iterator[list[Any]]:
        """Yield up to `count` records at a time, from `start` to the end. Raises UserError or OSError if this fails.

        After each yield, `self.offset` is the `Position.offset` of the next record.
        """
        for chunk in self._read_stdin(start, count) if self.name == "-" else self._read(start, count):
            self._check_unchanged()
            yield chunk

    def is_inside(self, folder: Path) -> bool:
        """Return whether one of the files is in this folder, or is a link into it."""
        if self.fs is not None or self.name == "-" or not folder.is_dir():
            return False
        prefix = os.path.join(folder.resolve(), "")
        return any(os.path.realpath(path).startswith(prefix) for path in self.paths)

    def position(self, records: int) -> Position:
        """Return the position after the last record that was yielded. `records`: how many records come before it."""
        return Position(records, self.offset, self._digest.hexdigest()[:16] if self.name == "-" else "")

    def read_again(self, end: Position, count: int) -> Iterator[list[Any]]:
        """Yield all records of stdin. Raises UserError, at the latest after the last one, unless they end at `end`."""
        read = 0
        for chunk in self.read(Position(), count):
            if (read := read + len(chunk)) > end.records:
                break
            yield chunk
        self._check_position(read, end)

    def _read_stdin(self, start: Position, count: int) -> Iterator[list[Any]]:
        """Yield the records after `start`, if the earlier ones are the same as in the run that has reached `start`."""
        skipped = 0
        for chunk in self._read(Position(), count):
            earlier, later = chunk[: start.records - skipped], chunk[start.records - skipped :]
            self._add_to_digest(earlier)
            skipped += len(earlier)
            if earlier and skipped == start.records:
                self._check_position(skipped, start)
            self._add_to_digest(later)
            if later:
                yield later
        if skipped < start.records:
            raise UserError(OTHER_STDIN)

    def _add_to_digest(self, raws: list[Any]) -> None:
        self._digest.update(b"".join(raws if self.form in records.LINES else map(msgspec.json.encode, raws)))

    def _check_position(self, read: int, expected: Position) -> None:
        if read != expected.records or expected.digest not in ("", self.position(read).digest):
            raise UserError(OTHER_STDIN)

    def _read(self, start: Position, count: int) -> Iterator[list[Any]]:
        if self.form in records.LINES:
            yield from self._read_lines(start, count)
            return
        files = map(self.read_file, range(start.records, len(self.paths)))
        raws = self._read_rows(start.records) if self.form == "rows" else files
        held: list[Any] = []
        held_bytes = 0
        for raw in raws:
            held.append(raw)
            held_bytes += records.size_bytes(raw)
            if len(held) == count or held_bytes >= CHUNK_BYTES:
                yield held
                held, held_bytes = [], 0
        if held:
            yield held

    def _read_lines(self, start: Position, count: int) -> Iterator[list[bytes]]:
        """Yield the lines after `start`. Seek to `start` if possible. Otherwise read and drop the earlier lines."""
        seeks = self.has_offsets and len(self.paths) == 1
        skip = 0 if seeks else start.records
        for file in self._files():
            if seeks:
                file.seek(start.offset)
                self.offset = start.offset
            for number, (chunk, size_bytes) in enumerate(read_lines(file, count, self.form == "text")):
                if chunk and not (number or self.offset) and (reason := records.explain_byte_order_mark(chunk[0])):
                    raise self._unreadable(reason)  # the later lines would pass for UTF-8 with many zeros
                self.offset += size_bytes if seeks else 0
                dropped = min(skip, len(chunk))
                skip -= dropped
                if chunk[dropped:]:
                    yield chunk[dropped:]

    def _read_rows(self, skip: int) -> Iterator[Any]:
        columns = folders.partition_columns(self.paths, self.root) if self.format == "parquet" else []

        def read(file: BinaryIO) -> Iterator[Any]:
            if self.format != "parquet":
                return read_csv(file, quotes=self.format != PLAIN_TSV)
            return (folders.with_columns(row, columns[self._number]) for row in read_parquet(file))

        try:
            yield from itertools.islice((row for file in self._files() for row in read(file)), skip, None)
        except UnicodeDecodeError as error:
            raise self._unreadable(records.explain_encoding(error)) from error

    def _unreadable(self, reason: str) -> UserError:
        return UserError(f"{self.current_path} cannot be read: {reason}")

    def _files(self) -> Iterator[BinaryIO]:
        for number, path in enumerate(self.paths):
            self._file, self._number = None, number
            with self._watching(path), self._open(path) as file:
                yield file

    @contextlib.contextmanager
    def _watching(self, path: str) -> Iterator[None]:
        """Keep a local file open for `_check_unchanged`, because a reader may close its own file. Check it at the end."""
        with open(path, "rb") if self._written else contextlib.nullcontext() as self._watched:
            yield
            self._check_unchanged()

    def _check_unchanged(self) -> None:
        """Raise UserError if the file that is being read was written since `find`."""
        file = self._watched
        if file is not None and not file.closed and os.fstat(file.fileno()).st_mtime_ns != self._written[self._number]:
            raise UserError(f"{self.current_path} was written while plesio read it; try again when it is complete")

    def read_file(self, number: int) -> dict[str, Any]:
        """Return a whole file as a raw record."""
        self._number, path = number, self.paths[number]
        with self._open_raw(path) as file:
            return {"path": os.path.relpath(path, self.root), "data": file.read()}

    def _open_raw(self, path: str) -> Any:
        return open(path, "rb", BUFFER_BYTES) if self.fs is None else self.fs.open(path, "rb")

    @contextlib.contextmanager
    def _open(self, path: str) -> Iterator[BinaryIO]:
        """Open a file, and decompress it if its name ends with one of COMPRESSED. '-': open stdin, without decompression."""
        if path == "-":
            self._file = sys.stdin.buffer
            yield self._file
            return
        with self._open_raw(path) as raw:
            self._file = raw
            if not path.endswith(COMPRESSED):
                yield raw
                return
            from fsspec.compression import compr
            from fsspec.utils import infer_compression

            with compr[infer_compression(path)](raw, mode="rb") as file:
                yield file

    def fraction(self) -> float | None:
        """Return how much of the input has been read, from 0 to 1, or None if its size is unknown."""
        total = sum(self.sizes)
        if not total:
            return None
        read = sum(self.sizes[: self._number])
        try:
            read += self._file.tell() if self._file is not None else 0
        except (ValueError, OSError):  # the file is closed, because it was read to its end
            read += self.sizes[self._number]
        return min(1.0, read / total)

    def fingerprint(self) -> str:
        """Return a hash of all files' paths and sizes, and of the beginning of the first file. For stdin, return ''."""
        if self.paths == ["-"]:
            return ""
        digest = hashlib.sha256(repr(list(zip(self.paths, self.sizes, strict=True))).encode())
        with self._open_raw(self.paths[0]) as file:
            digest.update(file.read(HEAD_BYTES))
        return digest.hexdigest()[:16]

    def content(self) -> str:
        """Return a text that changes when the input changes: a hash of all its bytes.

        For remote, very large or very many files, the text depends only on the files' dates (or ETags).
        For stdin or a pipe, return ''.
        """
        if self.fs is not None:
            dates = [[info.get(key) for key in DATE_KEYS] for info in map(self.fs.info, self.paths)]
            return f"{WRITTEN}{hashlib.sha256(repr(dates).encode()).hexdigest()[:16]}"
        if not all(map(os.path.isfile, self.paths)) or self.name == "-":
            return ""
        if sum(self.sizes) > HASHED_BYTES or len(self.paths) > HASHED_FILES:
            return f"{WRITTEN}{sum(self._written)}"
        digest = hashlib.sha256()
        for path in self.paths:
            try:
                with open(path, "rb") as file:
                    digest.update(hashlib.file_digest(file, "sha256").digest())
            except OSError as error:
                raise UserError(f"{path} cannot be read: {error.strerror}; make it readable, or move it away") from error
        return digest.hexdigest()[:16]

    def stamp(self) -> str:
        """Return a text that changes with the fingerprint, and also if a file on this machine is written again."""
        return f"{self.fingerprint()} {sum(self._written)}"


def find(name: str, format: str = "") -> Input:
    """Return the input called `name`. Raises UserError if it does not exist, or if `format` is '' and cannot be guessed."""
    if format and format not in FORMATS:
        raise UserError(f"the format {format!r} is unknown; choose one of: {', '.join(FORMATS)}")
    if name == "-":
        if format in (FILES, IMAGES, "parquet"):
            raise UserError(
                f"stdin cannot be read as {format}; send jsonl, csv or text to stdin, or give the path of a file"
            )
        return Input(None, "-", ["-"], [0], format or "jsonl", "")
    fs, path = _locate(name)
    if fs is None and not os.path.exists(path) or fs is not None and not fs.exists(path):
        raise UserError(f"the input {name!r} does not exist" + "; name a file or a folder, not a pattern" * ("*" in name))
    if fs is None and Path(path).is_fifo():
        raise UserError(f"the input {name!r} is a pipe, which can be read only once; send it to stdin, and name the input -")
    is_folder = os.path.isdir(path) if fs is None else fs.isdir(path)
    paths = folders.list_files(fs, path) if is_folder else [path]
    paths = folders.only_results(fs, paths) if is_folder and format != FILES else paths
    sizes = [_file_size(fs, file) for file in paths]
    if not paths:
        raise UserError(f"the folder {name!r} has no files to read; names that start with '.' or '_' are skipped")
    root = path if is_folder else os.path.dirname(path)
    format = format or _guess_format(name, paths, is_folder)
    if is_folder and format == "parquet":
        folders.refuse_tables(fs, path, paths)
    written_ns = [os.stat(file).st_mtime_ns for file in paths] if fs is None else []
    return Input(fs, path if fs is None else name, paths, sizes, format, root, written_ns)


def _locate(name: str) -> tuple[Any, str]:
    """Return (file system, path). For files on this machine, the file system is None, and the path is absolute."""
    if "://" not in name:
        return None, str(Path(name).absolute())
    from fsspec.core import url_to_fs
    from fsspec.implementations.local import LocalFileSystem

    try:
        fs, path = url_to_fs(name)
    except (ImportError, ValueError) as error:
        raise UserError(f"{name!r} cannot be opened: {error}; check the address") from error
    return (None, path) if isinstance(fs, LocalFileSystem) else (fs, path)


def _file_size(fs: Any, path: str) -> int:
    return os.path.getsize(path) if fs is None else int(fs.size(path) or 0)


def _guess_format(name: str, paths: list[str], is_folder: bool) -> str:
    examples = {_format_of_extension(path): path for path in reversed(paths)}  # format -> its first file
    if len(examples) > 1:
        first, second = (os.path.basename(path) for path in sorted(examples.values())[:2])
        raise UserError(
            f"the folder {name!r} has different kinds of files, such as {first} and {second}; to read the records in the "
            f"files, keep only one kind in the folder; to read each file as one record, set --format to {FILES}"
        )
    if format := next(iter(examples)):
        return format
    if is_folder:
        return FILES
    array = ". If it is one JSON array, write one record on each line, as `jq -c '.[]'` does" * name.endswith(".json")
    raise UserError(f"the name {name!r} does not show its format; set --format to one of {', '.join(FORMATS)}{array}")


def _format_of_extension(path: str) -> str:
    stem, extension = os.path.splitext(path.lower())
    if extension in COMPRESSED:
        extension = os.path.splitext(stem)[1]
    return EXTENSIONS.get(extension, "")
