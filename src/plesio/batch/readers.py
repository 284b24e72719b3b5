"""Read raw records from an open file as a stream, so that memory does not grow with the file."""

from __future__ import annotations

import csv
import functools
import io
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any, BinaryIO

from plesio import extras
from plesio.errors import UserError
from plesio.processes import logs

MAX_FIELD_BYTES = 1 << 30  # the longest field in a CSV file
DELIMITERS = ",;\t"  # in doubt, a CSV file has the first of these
SAMPLED_LINES = 50  # how many lines decide between several delimiters that divide the header
PLAIN_TSV = "plain-tsv"  # the format for tab-separated files in which a quote is an ordinary character
NO_QUOTES = f"if quotes are ordinary characters in this file, set the format to {PLAIN_TSV}"
PARQUET_ROWS = 1024  # how many rows of a Parquet file are read at once


def read_lines(file: Iterable[bytes], count: int, blank: bool) -> Iterator[tuple[list[bytes], int]]:
    """Yield pairs: (up to `count` lines, number of bytes read for them). `blank`: yield blank lines, too."""
    while chunk := list(itertools.islice(file, count)):
        size_bytes = sum(map(len, chunk))
        if not chunk[-1].endswith(b"\n"):
            chunk[-1] += b"\n"
        yield chunk if blank else [line for line in chunk if not line.isspace()], size_bytes


def read_csv(file: BinaryIO, quotes: bool = True) -> Iterator[dict[str, str] | list[str]]:
    """Yield the rows after the header as dicts. If a row has too many or too few fields, yield it as a list."""
    csv.field_size_limit(MAX_FIELD_BYTES)
    with io.TextIOWrapper(file, "utf-8-sig", newline="") as text:
        reader = _csv_rows(text) if quotes else csv.reader(text, delimiter="\t", quoting=csv.QUOTE_NONE)
        header = next(reader, [])
        if len(set(header)) < len(header):
            raise UserError(f"two columns have the same name; rename one of them. The columns are: {', '.join(header)}")
        for row in reader:
            if row:
                yield dict(zip(header, row, strict=True)) if len(row) == len(header) else row


def _csv_rows(lines: Iterator[str]) -> Iterator[list[str]]:
    first, begins = next(lines, ""), 1
    possible = [x for x in DELIMITERS if len(next(csv.reader([first], delimiter=x))) > 1] or [","]
    sample = list(itertools.islice(lines, SAMPLED_LINES if possible[1:] else 0))
    delimiter = max(possible, key=lambda x: _fit([first, *sample], x))
    if excel := re.fullmatch(r'"?sep=(.)"?\r?\n', first, re.IGNORECASE):  # Excel's line that names the delimiter
        first, delimiter = "\n", excel[1]
    reader = csv.reader(itertools.chain([first], sample, lines), delimiter=delimiter, strict=True)
    may_warn = delimiter == "\t"
    try:
        for row in itertools.islice(reader, bool(excel), None):
            if may_warn and reader.line_num > begins and any("\t" in field and "\n" in field for field in row):
                logs.warn(f"a pair of quotes joins the lines {begins} to {reader.line_num} into one record; {NO_QUOTES}")
                may_warn = False
            yield row
            begins = reader.line_num + 1
    except csv.Error as error:
        raise UserError(
            f"the CSV row that begins in line {begins} cannot be read ({error}); close each quoted field, and write a "
            'quote inside of it as ""' + (f"; {NO_QUOTES}" if delimiter == "\t" else "")
        ) from error


def _fit(lines: list[str], delimiter: str) -> tuple[int, int]:
    """Return (how many rows are as long as the header, how many names of columns look whole) with this delimiter."""
    header, *rows = csv.reader(lines, delimiter=delimiter)
    return sum(len(row) == len(header) for row in rows), sum(name == name.strip(' ,;"') for name in header)


def read_parquet(file: BinaryIO) -> Iterator[dict[str, Any]]:
    """Yield the rows as dicts of Python values. Times lose their nanoseconds, which only the types of pandas can hold."""
    for batch in open_parquet(file).iter_batches(batch_size=PARQUET_ROWS):
        for index, field in enumerate(map(_in_microseconds, batch.schema)):
            if field.type != (column := batch.column(index)).type:
                try:
                    column = column.cast(field.type)
                except ValueError:
                    _warn_of_nanoseconds(field.name)
                    column = column.cast(field.type, safe=False)
                batch = batch.set_column(index, field, column)
        yield from batch.to_pylist()


def _in_microseconds(field: Any) -> Any:
    """Return a field of pyarrow in which all times in nanoseconds, also nested ones, are in microseconds."""
    import pyarrow as pa

    if "[ns" not in str(kind := field.type) or re.search(r"[:,] null\b", str(kind)):  # a cast damages lists of nulls
        return field
    if pa.types.is_struct(kind):
        kind = pa.struct(map(_in_microseconds, kind))
    elif pa.types.is_map(kind):
        kind = pa.map_(_in_microseconds(kind.key_field), _in_microseconds(kind.item_field))
    elif hasattr(kind, "value_field"):
        kind = pa.large_list(_in_microseconds(kind.value_field))
    elif pa.types.is_timestamp(kind):
        kind = pa.timestamp("us", kind.tz)
    elif pa.types.is_temporal(kind):
        kind = pa.duration("us") if pa.types.is_duration(kind) else pa.time64("us")
    return field.with_type(kind)


@functools.cache  # so that a folder of many files causes one warning
def _warn_of_nanoseconds(column: str) -> None:
    logs.warn(f"the times in the column {column!r} lose their nanoseconds; if you need them, store the times as integers")


def open_parquet(file: BinaryIO | str) -> Any:
    """Open a Parquet file with pyarrow. Raises UserError if pyarrow is not installed."""
    extras.require("reading Parquet", "data", "pyarrow")
    from pyarrow.parquet import ParquetFile

    # In nanoseconds, Spark's years after 2262 overflow. In microseconds, an older pyarrow's years before 1970 do.
    opened = ParquetFile(file, coerce_int96_timestamp_unit="us")
    writer = re.match(r"parquet-cpp\S* version (\d+)", opened.metadata.created_by or "")
    return ParquetFile(file, metadata=opened.metadata) if writer and int(writer[1]) < 23 else opened
