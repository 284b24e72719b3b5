"""Makes the table and the page with charts from the benchmark's results. A `Cell` is the result of one training."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence

from plesio.cli.training_bench.cell import Cell, Conditions
from plesio.pool.address import usable_cores
from plesio.training.reports import page
from plesio.training.reports.charts import Series, line_chart
from plesio.training.reports.log import plural

Row = dict[str, str]
NOTE = (
    "The held-out loss of the merged model, whenever a version was saved. A line is the first training with a method; dots "
    "are the others."
)


def table(cells: Sequence[Cell], conditions: Conditions) -> list[Row]:
    """Return a row for each rate and method, with medians over the rounds. Rows are sorted by rate, then by time."""
    groups: dict[tuple[float, str], list[Cell]] = {}
    for cell in cells:
        groups.setdefault((cell.mbps, cell.method), []).append(cell)
    ordered = sorted(groups, key=lambda key: (key[0] or float("inf"), _median(groups[key], _seconds), key[1]))
    return [_row(groups[key], conditions) for key in ordered]


def _row(cells: list[Cell], conditions: Conditions) -> Row:
    limit = "failed" if any(cell.error for cell in cells) else f"> {conditions.limit_s:g} s"
    seconds, training_s = _median(cells, _seconds), _median(cells, _seconds_from_first_step)
    tokens, rate, sent = _median(cells, _tokens), _median(cells, _steps_per_s), _median(cells, _mb_per_step)
    return {
        "link": rate_of(cells[0]),
        "method": cells[0].method,
        f"to a loss of {conditions.until_loss:g}": _shown(seconds, "{:.0f} s", limit),
        "from the first step": _shown(training_s, "{:.0f} s"),
        "tokens": _shown(tokens / 1e3, "{:.0f}k"),
        "steps/s": _shown(rate, "{:.2f}"),
        "MB/step": _shown(sent, "{:.2f}"),
        "last loss": _shown(_median(cells, lambda cell: cell.points[-1].loss if cell.points else None), "{:.3f}"),
    }


def rate_of(cell: Cell) -> str:
    """Return the rate of the links in words."""
    return f"{cell.mbps:g} Mbit/s" if cell.mbps else "no limit"


def outcome(cell: Cell) -> str:
    """Return a line that says how a training ended."""
    ended = f"failed with {cell.error}" if cell.error else "did not reach the loss in time"
    if cell.reached is not None:
        ended = f"reached a loss of {cell.reached.loss:.3f} after {cell.reached.seconds:.0f} s"
    cores = usable_cores()
    busy = f"; this machine was too busy (load {cell.load} on {plural(cores, 'core')}), so measure again"
    return f"{cell.method} ({rate_of(cell)}) {ended}{busy if cell.load > cores else ''}"


def _shown(value: float, form: str, unknown: str = "-") -> str:
    return unknown if value == float("inf") else form.format(value)


def _median(cells: list[Cell], measure: Callable[[Cell], float | None]) -> float:
    """Return the median of a measurement. A cell without this measurement counts as infinite."""
    found = (measure(cell) for cell in cells)
    return statistics.median(float("inf") if value is None else value for value in found)


def _seconds(cell: Cell) -> float | None:
    return cell.reached.seconds if cell.reached else None


def _seconds_from_first_step(cell: Cell) -> float | None:
    return cell.reached.seconds - (cell.first_step_s or 0.0) if cell.reached else None


def _tokens(cell: Cell) -> float | None:
    return cell.reached.tokens if cell.reached else None


def _steps_per_s(cell: Cell) -> float | None:
    """Return how many steps a learner took per second, measured between the first step and the last checkpoint."""
    if cell.first_step_s is None or not cell.points or cell.points[-1].seconds <= cell.first_step_s:
        return None
    return cell.steps / (cell.points[-1].seconds - cell.first_step_s)


def _mb_per_step(cell: Cell) -> float | None:
    return cell.sent_mb / cell.steps if cell.sent_mb is not None and cell.steps else None


def as_text(rows: Sequence[Row]) -> str:
    """Return the table as Markdown with aligned columns."""
    lines = [list(rows[0]), *(list(row.values()) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)) + " |" for line in lines
    )


def as_page(cells: Sequence[Cell], rows: Sequence[Row], what: str) -> str:
    """Return the HTML page: the table, and charts of the loss for each link speed. `what`: the conditions."""
    body = f"<h1>Training over slow links</h1>{page.note(what)}" + page.section(
        "Results", page.table(list(rows[0]), [list(row.values()) for row in rows])
    )
    body += "".join(page.warning(f"{cell.method} at {rate_of(cell)}: {cell.error}") for cell in cells if cell.error)
    for rate in sorted({cell.mbps for cell in cells}, key=lambda rate: rate or float("inf")):
        shown = [cell for cell in cells if cell.mbps == rate]
        by_tokens = line_chart(_series(shown, lambda seconds, tokens: tokens), "tokens", "loss")
        by_time = line_chart(_series(shown, lambda seconds, tokens: seconds), "seconds", "loss")
        title = f"Links of {rate:g} Mbit/s" if rate else "Links without a limit"
        charts = (page.heading("Loss by tokens"), by_tokens, page.heading("Loss by time"), by_time)
        body += page.section(title, page.note(NOTE), *charts)
    return page.page("plesio bench training", body)


def _series(cells: list[Cell], x: Callable[[float, float], float]) -> list[Series]:
    """Return one chart series for each method. The function `x` maps (seconds, tokens) to a position on the x-axis."""
    curves: dict[str, list[list[tuple[float, float]]]] = {}
    for cell in cells:
        curve = [(x(point.seconds, float(point.tokens)), point.loss) for point in cell.points]
        curves.setdefault(cell.method, []).append(curve)
    return [
        Series(name, found[0], raw=[point for curve in found[1:] for point in curve]) for name, found in curves.items()
    ]
