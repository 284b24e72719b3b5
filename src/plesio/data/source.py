"""Read single records of an input by their numbers. A `Source` is also a map-style dataset for torch's DataLoader.

Lines of uncompressed local files, rows of local Parquet files and whole files are read when they are needed. All other
records are read once and kept in memory.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import os
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import numpy as np

from plesio.batch import folders, records
from plesio.batch.inputs import Input, Position, find
from plesio.batch.readers import open_parquet
from plesio.errors import UserError

CHUNK_BYTES = 1 << 22
ROWS = 4096  # how many records are read at once, if the whole input is read into memory
MAX_BLANK_BYTES = 8  # lines up to this size are skipped if they are blank; longer lines are always records
ROW_GROUPS = 4  # how many row groups of Parquet files stay in memory


class RecordTable(Protocol):
    """A sequence of raw records, e.g. a list. It may read each record from disk when it is needed."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


class Source:
    """The records of an input; see `open_source`."""

    def __init__(self, name: str, format: str, form: str, table: RecordTable, stamp: str = "") -> None:
        self.name = name
        self.format = format
        self.stamp = stamp  # see `Input.stamp`
        self._read = records.READERS[form]
        self._table = table

    def __len__(self) -> int:
        return len(self._table)

    def __getitem__(self, index: int) -> Any:
        """Return a record. Raises UserError if it is damaged.

        The record is the JSON value of a jsonl line, a str for a text line, a dict for a row, {"path", "data"} for a file,
        and {"path", "image"} for an image. "image" is an array of shape (height, width, 3) and dtype uint8.
        """
        at = index + len(self) if index < 0 else index
        if not 0 <= at < len(self):
            raise IndexError(f"there is no record {index}; {self.name} has {len(self)} records")
        try:
            return self._read(self._table[at])
        except ValueError as error:
            raise UserError(f"record {index} of {self.name} cannot be read: {error}") from error

    def __getitems__(self, indices: Iterable[int]) -> list[Any]:
        """Return several records, in the order of `indices`."""
        return [self[int(index)] for index in indices]


def open_source(name: str, format: str = "") -> Source:
    """Open a file or a folder, on this machine or at a URL that fsspec can read. Raises UserError if this is impossible.

    `format`: jsonl, text, csv, plain-tsv, parquet, files (each file is a record) or images (each file is an image). The
    default follows from the files' names.
    """
    if name == "-":
        raise UserError("plesio must read the records in any order, which stdin does not allow; write them to a file first")
    found = find(name, format)
    records.check_installed(found.form)
    table: RecordTable
    if found.form in records.WHOLE:
        table = _FileTable(found)
    elif found.format == "parquet" and found.fs is None:
        table = _ParquetTable(found.paths, found.root)
    elif found.has_offsets:
        table = _LineTable(found.paths, found.form == "text")
    else:
        table = list(itertools.chain.from_iterable(found.read(Position(), ROWS)))
    return Source(found.name, found.format, found.form, table, found.stamp())


class _FileTable:
    def __init__(self, found: Input) -> None:
        self._found = found

    def __len__(self) -> int:
        return len(self._found.paths)

    def __getitem__(self, index: int) -> dict[str, Any]:
        return self._found.read_file(index)


class _LineTable:
    """Reads single lines of files by their offsets. `blank`: whether blank lines are records, too."""

    def __init__(self, paths: list[str], blank: bool) -> None:
        self._files = [open(path, "rb") for path in paths]  # noqa: SIM115  They stay open as long as the source.
        self._spans = [_line_spans(file, blank) for file in self._files]
        self._firsts = [0, *itertools.accumulate(map(len, self._spans))]

    def __len__(self) -> int:
        return self._firsts[-1]

    def __getitem__(self, index: int) -> bytes:
        number = bisect.bisect_right(self._firsts, index) - 1
        begin, end = self._spans[number][index - self._firsts[number]]
        return os.pread(self._files[number].fileno(), int(end - begin), int(begin)).rstrip(b"\r\n")

    def __del__(self) -> None:
        for file in getattr(self, "_files", ()):
            file.close()


def _line_spans(file: Any, blank: bool) -> np.ndarray[Any, Any]:
    """Return an array with one row (begin, end) for each line: its offsets in the file. `blank`: include blank lines."""
    ends: list[np.ndarray[Any, Any]] = []
    at = 0
    while chunk := file.read(CHUNK_BYTES):
        ends.append(np.flatnonzero(np.frombuffer(chunk, np.uint8) == ord("\n")) + at + 1)
        at += len(chunk)
    found = np.concatenate(ends) if ends else np.zeros(0, np.int64)
    last = int(found[-1]) if len(found) else 0
    if last < at:
        found = np.append(found, at)
    spans = np.stack([np.concatenate([[0], found[:-1]]) if len(found) else found, found], 1).astype(np.int64)
    if blank:
        return spans
    short = np.flatnonzero(spans[:, 1] - spans[:, 0] <= MAX_BLANK_BYTES)
    blanks = [i for i in short if not os.pread(file.fileno(), int(spans[i, 1] - spans[i, 0]), int(spans[i, 0])).strip()]
    return np.delete(spans, blanks, 0)


class _ParquetTable:
    def __init__(self, paths: list[str], root: str) -> None:
        files = zip(map(open_parquet, paths), folders.partition_columns(paths, root), strict=True)
        self._groups = [(file, i, columns) for file, columns in files for i in range(file.metadata.num_row_groups)]
        sizes: list[int] = [file.metadata.row_group(i).num_rows for file, i, _ in self._groups]
        self._firsts: list[int] = [0, *itertools.accumulate(sizes)]
        self._rows: Callable[[int], list[dict[str, Any]]] = functools.lru_cache(ROW_GROUPS)(self._read)

    def _read(self, number: int) -> list[dict[str, Any]]:
        file, i, columns = self._groups[number]
        return [folders.with_columns(row, columns) for row in file.read_row_group(i).to_pylist()]

    def __len__(self) -> int:
        return self._firsts[-1]

    def __getitem__(self, index: int) -> dict[str, Any]:
        number = bisect.bisect_right(self._firsts, index) - 1
        row: dict[str, Any] = self._rows(number)[index - self._firsts[number]]
        return row
