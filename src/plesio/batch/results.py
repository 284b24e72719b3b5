"""Checks the result of a user's function before plesio splits it by position, so that no record gets another's result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Any

ONE_EACH = "it must return one for each record"
REORDERS = (
    "the batched function has reordered or emptied its list of records, so its results could reach the wrong records. "
    "plesio now calls it with one record at a time, which is slower. Leave the list as it is, and return the results in "
    "its order"
)


def split(values: Any, count: int) -> list[Any]:
    """Return the results of a batched function for `count` records. Raises TypeError or ValueError."""
    squeezed = "; if it calls squeeze(), name the dimension, as in squeeze(-1)" if count == 1 else ""
    if isinstance(values, tuple):  # `return labels, scores` has the right length whenever a batch has two records
        raise TypeError(
            "a batched function must return a list, not a tuple; instead of `return labels, scores`, write "
            "`return list(zip(labels, scores))`"
        )
    if isinstance(values, int | float) or getattr(values, "ndim", None) == 0:
        raise TypeError(f"a batched function must return a list, not a single value{squeezed}")
    if not hasattr(values, "__len__") or _is_one_value(values):
        raise TypeError(f"a batched function must return a list, not a {type(values).__name__}; {_mend(values)}")
    if len(results := list(values)) != count:
        mend = "; zip several columns into rows" if is_columns(results, count) else squeezed if results else ""
        raise ValueError(f"the function returned {len(results)} results for {count} records; {ONE_EACH}{mend}")
    return results


def is_columns(values: Any, count: int) -> bool:
    """Return whether `values` looks like two or more columns, where each column has `count` values, one for each record."""
    return _length(values) > 1 and all(_length(column) == count for column in values)


def items_of(stream: Iterable[Any]) -> Iterable[Any]:
    """Return what a method `stream` has returned, if it consists of items. Raises TypeError."""
    if stream is None or _is_one_value(stream):
        returned = "None" if stream is None else f"a {type(stream).__name__}"
        raise TypeError(f"stream(record) returned {returned}; write `yield` for each item")
    return stream


def _is_one_value(value: Any) -> bool:
    """Return whether a loop over this value would yield characters, keys or columns, or would have no order."""
    return isinstance(value, str | bytes | bytearray | Mapping | Set) or _is_table(value)


def _is_table(value: Any) -> bool:
    return hasattr(value, "columns") and hasattr(value, "shape")  # as in pandas, polars and pyarrow


def _length(value: Any) -> int:
    """Return the length of a list, a tuple or an array; 0 for all other values."""
    try:
        return len(value) if isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0 else 0
    except Exception:  # a user's object can raise anything here; for example, a sparse row has no length
        return 0


def _mend(values: Any) -> str:
    if _is_table(values):
        return "return the table's rows, as pandas does with to_dict('records')"
    return "return one result for each record, in the order of the records"
