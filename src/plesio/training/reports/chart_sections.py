"""The sections of report.html that have charts. A function such as `speed` returns one section as HTML."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from plesio.training.protocol import VALUES
from plesio.training.reports import page
from plesio.training.reports.charts import Point, Series, Share, line_chart, smoothed, strip
from plesio.training.reports.counters import Curve, learner_curve, wire_curve
from plesio.training.reports.events import Event
from plesio.training.reports.history import RunHistory
from plesio.training.reports.log import plural

WINDOWS = 120  # approximate number of points in the curve of a rate, e.g. of tokens per second
MAX_MARKS = 200  # maximum number of faults marked in a chart
MAX_CURVES = 40  # maximum number of learners in a chart
EVALUATE = """def held_out_loss(model):
    return loss_fn(model(x_test), y_test).item()

run.prepare(model, optimizer, loader, evaluate=held_out_loss)"""


def training_loss(history: RunHistory, summary: dict[str, Any]) -> str:
    """Show the training loss of each learner, or how to log it."""
    series = loss_series(history)
    if not any(one.points for one in series):
        return page.section(
            "Training loss",
            page.note(
                "plesio does not know the training loss of this run. To see it here, log it in the training loop:"
            ),
            page.code("run.log(loss=loss)"),
        )
    return page.section(
        "Training loss",
        page.note(
            "How wrong the model is on the data that it is trained on; lower is better. A dot is the mean loss of the steps "
            "that a learner sent together. The lines are smoothed."
        ),
        line_chart(
            series,
            "tokens",
            "loss",
            marks_by_tokens(history),
            start=summary["train_loss_start"],
            x_max=history.merged_tokens,
        ),
        _faults_note(history),
    )


def loss_series(history: RunHistory, by_time: bool = False) -> list[Series]:
    """Return the training loss of each learner by the run's tokens, or by its seconds."""
    x_of, out = since if by_time else _tokens_at, []
    for name in charted(history):
        points = history.training_losses(name, by_time)
        out.append(Series(name, smoothed(points), points, [x_of(history, at) for at in _returns(history, name)]))
    return out


def held_out_loss(history: RunHistory, summary: dict[str, Any]) -> str:
    """Show the held-out loss of the merged model, or how to measure it."""
    if not history.evaluations:
        return page.section(
            "Held-out loss",
            page.note(
                "The held-out loss shows how good the model is on data that it is not trained on. It was not measured. "
                "With Lightning, log it as val_loss. Otherwise give plesio a function of the model that returns this loss:"
            ),
            page.code(EVALUATE),
        )
    points = [(float(e.tokens), e.loss) for e in history.evaluations]
    return page.section(
        "Held-out loss",
        page.note(
            "How wrong the merged model is on data that it is not trained on, as the script's function measures it."
        ),
        line_chart(
            [Series("held-out loss", points)],
            "tokens",
            "loss",
            marks_by_tokens(history),
            start=summary["val_loss_start"],
            x_max=history.merged_tokens,
        ),
        _faults_note(history),
    )


def logged_values(history: RunHistory, metrics: list[Event]) -> str:
    """Return a chart for each value that the script has logged, at most VALUES."""
    curves: dict[str, dict[str, list[Point]]] = {}
    steps: dict[str, int] = {}  # learner -> how many steps it had done in the previous row of `metrics`
    for row in metrics:
        for learner, sample in row.get("learners", {}).items():
            if sample.get("steps") == steps.get(learner):
                continue  # the learner is gone or waits, so these are old values
            steps[learner] = sample.get("steps", 0)
            for name, value in sample.get("values", {}).items():
                if value is not None:
                    curve = curves.setdefault(name, {}).setdefault(learner, [])
                    curve.append((since(history, row["unix_s"]), value))
    if not curves:
        return ""
    parts = [page.note("What the script gave to run.log, about once a second.")]
    for name, by_learner in list(curves.items())[:VALUES]:
        series = [
            Series(
                learner, by_learner.get(learner, ()), breaks=[since(history, at) for at in _returns(history, learner)]
            )
            for learner in charted(history)
        ]
        parts += [page.heading(name), line_chart(series, "seconds", "", marks_by_time(history))]
    return page.section(
        "Logged values", *parts, page.left_out(len(curves) - VALUES, "other values") if len(curves) > VALUES else ""
    )


def speed(history: RunHistory, metrics: list[Event]) -> str:
    """Show how busy each learner was, and how fast."""
    busy: list[Series] = []
    rates: list[Series] = []
    for name in charted(history):
        working = _steps(learner_curve(metrics, history.first_generation, name, "busy_s"))
        busy.append(Series(name, [(since(history, at), min(100.0, 100 * b / span)) for at, span, b in working]))
        tokens = _steps(learner_curve(metrics, history.first_generation, name, "tokens"))
        rates.append(Series(name, [(since(history, at), n / span) for at, span, n in tokens]))
    marks = marks_by_time(history)
    return page.section(
        "Speed",
        page.note("Seconds count from the start of the run. At 100 %, a learner never waits for the others."),
        page.heading("share of the time that each learner computed"),
        line_chart(busy, "seconds", "%", marks, (0.0, 105.0)),
        page.heading("tokens per second"),
        line_chart(rates, "seconds", "1/s", marks),
    )


def _steps(curve: Curve) -> list[tuple[float, float, float]]:
    """Split the curve of a running total into whole time windows. Return (end, length in seconds, growth) for each."""
    stride = max(1, len(curve) // WINDOWS)
    kept = curve[::stride]
    return [(t1, t1 - t0, v1 - v0) for (t0, v0), (t1, v1) in zip(kept, kept[1:], strict=False) if t1 > t0]


def rounds(history: RunHistory, summary: dict[str, Any]) -> str:
    """Show which learners took part in each round."""
    names, columns = charted(history), history.columns
    size = [(float(c.number), c.effective / c.rounds) for c in columns]
    note = (
        "In a round, plesio merges the changes that learners have sent, and makes the next version of the model. Each "
        "column is one round, or several in a long run. A cell is paler if the learner missed rounds, or if it was behind. "
        f"The last snapshot contains the work of {plural(summary['rounds'], 'round')}."
    )
    if history.rolled_back:
        note += f" {plural(history.rolled_back, 'round')} rolled back and repeated."
    return page.section(
        "Rounds and participants",
        page.note(note),
        strip(participation(history)),
        page.heading("participants per round"),
        line_chart([Series("participants", size)], "round", "learners", y_range=(0.0, max(1, len(names)) * 1.1)),
    )


def participation(history: RunHistory) -> list[tuple[str, list[Share]]]:
    """Return how each learner took part in the rounds, as rows for `strip`."""
    columns = history.columns
    return [(name, [(c.taken.get(name, 0), c.rounds, c.behind.get(name, 0)) for c in columns]) for name in charted(history)]


def wire(history: RunHistory, metrics: list[Event]) -> str:
    """Show how much was sent over the network."""
    names = {"up": "from learners", "down": "to learners", "control": "control messages"}
    series = [
        Series(name, [(since(history, unix_s), sent_bytes) for unix_s, sent_bytes in wire_curve(metrics, key)])
        for key, name in names.items()
    ]
    return page.section("Bytes sent over the network", line_chart(series, "seconds", "bytes", marks_by_time(history)))


def charted(history: RunHistory) -> list[str]:
    """Return the learners that the charts show: all, or the MAX_CURVES learners with the most tokens."""
    most = sorted(history.joins, key=lambda name: -history.tokens.get(name, 0))[:MAX_CURVES]
    return sorted(most)


def _returns(history: RunHistory, learner: str) -> list[float]:
    """Return the times at which a learner came back after a fault. Its curves are interrupted there."""
    return [f.unix_s + f.recovered_s for f in history.faults if f.learner == learner and f.recovered_s is not None]


def _faults_note(history: RunHistory) -> str:
    return page.note("Dashed vertical lines are faults, such as a killed learner.") if history.faults else ""


def marks_by_tokens(history: RunHistory) -> Sequence[tuple[float, str]]:
    return [(_tokens_at(history, f.unix_s), f"{f.process} {f.what}") for f in history.faults[-MAX_MARKS:]]


def marks_by_time(history: RunHistory) -> Sequence[tuple[float, str]]:
    return [(since(history, f.unix_s), f"{f.process} {f.what}") for f in history.faults[-MAX_MARKS:]]


def _tokens_at(history: RunHistory, unix_s: float) -> float:
    return float(max((c.tokens for c in history.columns if c.unix_s <= unix_s), default=0))


def since(history: RunHistory, unix_s: float) -> float:
    """Return the seconds since the start of the run."""
    return unix_s - history.started_unix_s
