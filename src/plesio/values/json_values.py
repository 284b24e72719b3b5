"""Converts Python values to JSON and back, without running any code.

A value that JSON does not have becomes an object with one special key: {"$bytes": base64}, {"$array": {...}} or
{"$float": "nan"}. Some types are not restored: tuples and sets become lists. Dates, Decimal, UUID and the keys of dicts
become text. A timedelta becomes its number of seconds, and a complex number becomes [real, imaginary].
"""

from __future__ import annotations

import base64
import binascii
import math
import re
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from plesio.errors import PlesioError, UserError
from plesio.values import arrays

MAX_JSON_BYTES = 16 << 20  # the maximum size of one value: its text, binary data and arrays together
MOST_EMPTY_ROWS = 1 << 20
BYTES, ARRAY, FLOAT = "$bytes", "$array", "$float"
KINDS = frozenset("biufc")  # numpy's codes for the kinds of numbers that an array may contain
_PLAIN_DTYPE = re.compile(r"[<>=|]?[A-Za-z0-9_?]{1,16}")  # other texts, such as M8[s/0], can crash numpy
_ITEM_BYTES = 8  # estimated size in JSON of a number, or of the quotes and commas around another value


class TooLarge(PlesioError):
    """The value is too large for JSON."""


def to_json(value: Any) -> Any:
    """Convert a value for json.dumps. Raises TooLarge above MAX_JSON_BYTES. Raises UserError if it has no JSON form."""
    try:
        return _Writer().write(value)
    except RecursionError as error:
        raise UserError("the value is nested too deeply for JSON") from error


def from_json(value: Any) -> Any:
    """Convert decoded JSON to the Python value that it stands for. Raises UserError if a special object is malformed."""
    try:
        return _read(value)
    except RecursionError as error:
        raise UserError("the JSON value is nested too deeply; use fewer levels") from error


def _read(value: Any) -> Any:
    if isinstance(value, list):
        return [_read(item) for item in value]
    if not isinstance(value, dict):
        return value
    if len(value) == 1:
        ((name, inner),) = value.items()
        if name == BYTES:
            return _bytes(inner)
        if name == ARRAY:
            return _array(inner)
        if name == FLOAT and inner in ("nan", "inf", "-inf"):
            return float(inner)
    return {name: _read(inner) for name, inner in value.items()}


class _Writer:
    """Converts one value to JSON. It adds up the sizes of the value's parts, to refuse a large value before copying it."""

    def __init__(self) -> None:
        self.left_bytes = MAX_JSON_BYTES

    def write(self, value: Any) -> Any:
        self._spend(_ITEM_BYTES)
        if value is None or isinstance(value, (bool, int)):
            return value
        if isinstance(value, float):
            return value if math.isfinite(value) else {FLOAT: str(value)}
        if isinstance(value, str):
            self._spend(len(value))
            return value
        if isinstance(value, dict):
            written = {name if isinstance(name, str) else str(name): self.write(inner) for name, inner in value.items()}
            if len(written) < len(value):
                raise UserError("two keys of a dict are the same text in JSON, as 1 and '1' are; use keys of one type")
            return written
        if isinstance(value, (list, tuple, set, frozenset)):
            return [self.write(inner) for inner in value]
        if isinstance(value, (bytes, bytearray, memoryview)):
            return {BYTES: self._base64(value)}
        return self._other(value)

    def _other(self, value: Any) -> Any:
        if isinstance(value, (date, time)):
            return value.isoformat()
        if isinstance(value, timedelta):
            return value.total_seconds()
        if isinstance(value, (Decimal, UUID)):
            return str(value)
        if isinstance(value, complex):
            return [self.write(value.real), self.write(value.imag)]
        parts = arrays.to_buffer(value)
        if parts is None:
            raise UserError(f"a value of type {type(value).__name__} cannot be written as JSON")
        kind, dtype, shape, data = parts
        if kind == arrays.SCALAR and hasattr(value, "item") and type(value.item()) is not type(value):
            return self.write(value.item())
        if kind == arrays.F_ARRAY:
            data = value.tobytes("C")
        return {ARRAY: {"dtype": dtype, "shape": list(shape), "data": self._base64(data)}}

    def _base64(self, data: Any) -> str:
        self._spend(memoryview(data).nbytes)
        return base64.b64encode(data).decode()

    def _spend(self, size_bytes: int) -> None:
        self.left_bytes -= size_bytes
        if self.left_bytes < 0:
            raise TooLarge


def _bytes(text: Any) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, TypeError, ValueError) as error:
        raise UserError(f"the value of {BYTES} is not base64") from error


def _array(fields: Any) -> Any:
    """Return the numpy array that the fields of an ARRAY object describe."""
    import numpy as np

    try:
        name, shape = str(fields["dtype"]), tuple(int(size) for size in fields["shape"])
        if not _PLAIN_DTYPE.fullmatch(name) or (dtype := np.dtype(name)).kind not in KINDS:
            raise ValueError(f"dtype must be a type of number such as float32, not {name[:40]!r}")
        if 0 in shape and math.prod(shape[: shape.index(0)]) > MOST_EMPTY_ROWS:  # a loop over them might never end
            raise ValueError(f"an array without numbers may have at most {MOST_EMPTY_ROWS:,} rows")
        return np.frombuffer(bytearray(_bytes(fields["data"])), dtype).reshape(shape)
    except (TypeError, ValueError, LookupError, OverflowError, SyntaxError) as error:
        problem = f"the key {error} is missing" if isinstance(error, KeyError) else error
        raise UserError(f"cannot read this {ARRAY}: {problem}; it needs dtype, shape and data (base64)") from error
