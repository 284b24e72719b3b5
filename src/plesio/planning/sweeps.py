"""Makes a table and a plot of a formula, for notebooks and terminals."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from html import escape
from numbers import Real
from typing import Any

from plesio.errors import UserError
from plesio.training.reports import page
from plesio.training.reports.charts import Series, line_chart


def text_table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a table as lines of text."""
    cells = [list(heads), *([str(cell) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)


class Sweep:
    """The values of a formula. `rows`: dicts, which `pandas.DataFrame` takes. A notebook shows the plot and the table."""

    def __init__(self, name: str, varied: list[str], rows: list[dict[str, Any]]) -> None:
        self.name, self.varied, self.rows = name, varied, rows

    def __repr__(self) -> str:
        return text_table([*self.varied, self.name], self._cells())

    def plot(self) -> str:
        """Return the plot as HTML. The first varied number is its x axis, and each value of the others is a line."""
        x = next((key for key in self.varied if all(isinstance(row[key], Real) for row in self.rows)), None)
        if x is None:
            return ""
        others = [key for key in self.varied if key != x]
        lines: dict[str, list[tuple[float, float]]] = {}
        for row in (row for row in self.rows if math.isfinite(row[self.name])):
            lines.setdefault(", ".join(f"{key}={row[key]}" for key in others), []).append((row[x], row[self.name]))
        return line_chart([Series(name, sorted(points)) for name, points in lines.items()], x, self.name)

    def html(self) -> str:
        """Return a whole page with the plot and the table."""
        return page.page(
            self.name, page.section(self.name, self.plot(), page.table([*self.varied, self.name], self._cells()))
        )

    def _repr_html_(self) -> str:
        """The frame keeps the page's style away from the notebook."""
        return f'<iframe srcdoc="{escape(self.html())}" style="width:100%;height:560px;border:0"></iframe>'

    def _cells(self) -> list[list[str]]:
        return [[f"{x:.4g}" if isinstance(x, float) else str(x) for x in row.values()] for row in self.rows]


def sweep(formula: Callable[..., float], **arguments: Any) -> Sweep:
    """Call a formula with all combinations of the arguments that are lists, ranges or arrays. A tuple is one value.

    Example: sweep(cost.ring_all_reduce_s, nodes=range(2, 17), bits_per_s=[1e8, 1e9], size_bytes=4e8)
    """
    varied = {name: list(x) for name, x in arguments.items() if isinstance(x, Iterable) and not isinstance(x, str | tuple)}
    if not varied:
        raise UserError("sweep needs an argument with several values, such as nodes=[2, 4, 8]; a tuple counts as one value")
    points = (dict(zip(varied, values, strict=True)) for values in itertools.product(*varied.values()))
    rows = [point | {formula.__name__: formula(**arguments | point)} for point in points]
    return Sweep(formula.__name__, list(varied), rows)
