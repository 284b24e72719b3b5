"""How commands print: notes on stderr; tables, records and JSON on stdout. Imports nothing heavy.

A worker or a task may have written a text, so its control characters are replaced.
"""

from __future__ import annotations

import contextlib
import json
import sys
from typing import Any

from plesio.core.refusals import as_note, printable_lines

Row = dict[str, Any]
UNBROKEN = ("id", "state", "slot", "name")  # columns whose cells stay on one line


def say(words: str) -> None:
    """Print a note on stderr. If stderr is closed, do nothing."""
    with contextlib.suppress(OSError):
        print(as_note(words), file=sys.stderr, flush=True)


def print_json(value: Any) -> None:
    """Print one line of JSON on stdout."""
    print(json.dumps(value, allow_nan=False), flush=True)


def show_rows(what: str, rows: list[Row], columns: tuple[str, ...], as_json: bool) -> None:
    """Print a table on a terminal, tab-separated lines elsewhere, or {what: rows} as JSON."""
    if as_json:
        print_json({what: rows})
        return
    table = [[printable_lines(_cell(row.get(column))).replace("\n", " ") for column in columns] for row in rows]
    if not sys.stdout.isatty():
        print("\n".join("\t".join(cells) for cells in [list(columns), *table]))
        return
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    shown = Table()
    for column in columns:
        shown.add_column(column, no_wrap=column in UNBROKEN, overflow="fold")
    for cells in table:
        shown.add_row(*map(Text, cells))
    Console().print(shown)


def show_record(record: Row, as_json: bool) -> None:
    """Print one record: a line for each field, or all of it as JSON."""
    if as_json:
        print_json(record)
        return
    width = max(14, *(len(key) + 2 for key in record))
    for key, value in record.items():
        print(printable_lines(f"{key:{width}}{value if isinstance(value, str) else _cell(value)}").replace("\n", "\n  "))


def _cell(value: Any) -> str:
    """Return a value as text for a table. Of several lines, only the last is returned: a traceback names its error there."""
    if value is None:
        return "-"
    if isinstance(value, dict):
        return " ".join(f"{key}={x:g}" if isinstance(x, int | float) else f"{key}={_cell(x)}" for key, x in value.items())
    if isinstance(value, list):
        return " ".join(map(str, value))
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value).strip().rpartition("\n")[2]
