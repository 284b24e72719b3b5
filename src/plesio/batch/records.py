"""Pack raw records into a task, and decode them on a worker. A raw record is a record as it was read from the input.

The form of a raw record follows from the input's format:
- 'jsonl' and 'text': one line, as the bytes in the file.
- 'rows': a dict {column: value}. A CSV row that does not fit the header is a list of its fields.
- 'files': a dict {"path", "data"}.
- 'images': a dict {"path", "data"}, which the worker decodes to {"path", "image"}.
"""

from __future__ import annotations

import reprlib
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_BE, BOM_UTF32_LE
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from plesio import extras
from plesio.batch import images

# The reasons why a record has no result. In dead.jsonl, they are the value of `error`.
UNREADABLE = "unreadable"  # The record does not follow the input's format.
RAISED = "raised"  # The function raised an exception.
RESULT = "result"  # The function returned a result that cannot be written as JSON.
TOO_LARGE = "too large"  # The record does not fit into a message.

LINES = ("jsonl", "text")
WHOLE = ("files", "images")  # the forms in which a record is a whole file
MAX_BYTES = 128 << 20  # limit for the total size of a task's records, and for the total size of its results

_decode_json = msgspec.json.Decoder().decode


def pack(form: str, raws: Sequence[Any]) -> Any:
    """Pack raw records into one value, which is sent to a worker."""
    if form not in LINES:
        return list(raws)
    return as_array(b"".join(raws))


def unpack(form: str, payload: Any) -> list[Any]:
    """Return the raw records that `pack` has packed. Lines come without their line ends."""
    if form not in LINES:
        return list(payload)
    lines: list[Any] = payload.tobytes().split(b"\n")
    lines.pop()
    return lines


def as_array(data: bytes) -> Any:
    """Return bytes as a numpy array, because a pool sends large arrays through shared memory, but not `bytes` objects."""
    import numpy

    return numpy.frombuffer(data, numpy.uint8)


def explain_byte_order_mark(data: bytes) -> str:
    """Return a message if `data` begins as UTF-16 or UTF-32 does. Otherwise return ''."""
    for bits, marks in (32, (BOM_UTF32_LE, BOM_UTF32_BE)), (16, (BOM_UTF16_LE, BOM_UTF16_BE)):
        if data.startswith(marks):
            return f"the text is UTF-{bits}; convert the file to UTF-8 with `iconv -f utf-{bits} -t utf-8 FILE > NEW_FILE`"
    return ""


def explain_encoding(error: UnicodeDecodeError) -> str:
    """Return a message about bytes that are not UTF-8."""
    near = bytes(error.object[max(0, error.start - 20) : error.end + 20])
    return explain_byte_order_mark(error.object) or (
        f"the text near {near!r} is not UTF-8; convert the file to UTF-8, for example from Latin-1 with "
        "`iconv -f latin1 -t utf-8 FILE > NEW_FILE`"
    )


def _read_json(raw: bytes) -> Any:
    try:
        return _decode_json(raw.removeprefix(BOM_UTF8))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        _read_text(raw)  # raises an error with advice if the encoding is wrong
        if raw.lstrip().startswith((b"{", b"[")):
            raise
        raise ValueError(f"{error}; if the lines are plain text, choose the format 'text', as with --format text") from error


def _read_text(raw: bytes) -> str:
    try:
        return str(raw.removeprefix(BOM_UTF8), "utf-8").rstrip("\r\n")
    except UnicodeDecodeError as error:
        raise ValueError(explain_encoding(error)) from error


def _read_row(raw: Any) -> Any:
    if type(raw) is list:
        raise ValueError(f"the row has {len(raw)} fields, but the header has another number of columns")
    return {name: value.copy() if type(value) in (list, dict) else value for name, value in raw.items()}


def _read_image(raw: Any) -> Any:
    try:
        return {"path": raw["path"], "image": images.decode(raw["data"])}
    except ValueError as error:
        raise ValueError(f"{raw['path']}: {error}") from error


# form -> a function that turns a raw record into the argument of a user's function. Raises ValueError for a damaged record.
# The argument is a copy, because the user's function may change it, and may be called again.
READERS: dict[str, Callable[[Any], Any]] = {
    "jsonl": _read_json,
    "text": _read_text,
    "rows": _read_row,
    "files": dict,
    "images": _read_image,
}


def check_installed(form: str) -> None:
    """Raise UserError if a package is missing that is needed to decode records of this form."""
    if form == "images":
        extras.require("reading images", "data", "PIL")


def size_bytes(raw: Any) -> int:
    """Return the approximate size of a raw record."""
    if isinstance(raw, (bytes, str)):
        return len(raw)
    if isinstance(raw, dict):
        return sum(map(size_bytes, raw.values()))
    if isinstance(raw, list):
        return sum(map(size_bytes, raw))
    return 8


def dead_line(fn: str, form: str, raw: Any, index: int, kind: str, message: str) -> bytes:
    """Return the line of dead.jsonl for a record without a result. For a whole file, it contains only the path."""
    try:
        record = raw["path"] if form in WHOLE else READERS[form](raw) if kind != TOO_LARGE else None
    except (ValueError, RecursionError):
        record = str(raw, "utf-8", "replace").rstrip("\r\n") if form in LINES else raw
    line = {"index": index, "record": record, "fn": fn, "error": kind, "message": message}
    return msgspec.json.encode(line, enc_hook=reprlib.repr) + b"\n"
