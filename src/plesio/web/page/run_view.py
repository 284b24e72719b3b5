"""The view of one run."""

from __future__ import annotations

import itertools
from typing import Any

from plesio.errors import PlesioError
from plesio.training.launch.run_lock import resume_command
from plesio.training.protocol import Status
from plesio.training.reports import chart_sections as sections
from plesio.training.reports.charts import Point, Series, line_chart, short, strip
from plesio.training.reports.counters import final, learner_curve
from plesio.training.reports.history import RunHistory
from plesio.training.reports.log import plural
from plesio.training.reports.report import duration
from plesio.training.reports.summary import nan_warnings, summarise
from plesio.web.page import markup as m
from plesio.web.page import timeline
from plesio.web.page.markup import CHART_WIDTH, Html, card, code, note, number, table, tag
from plesio.web.page.run_files import WatchedRun

MAX_FAULTS = 50
SPEED_POINTS = 40
NOT_FINITE = "NaN or Inf"
Summary = dict[str, Any]


def run_view(name: str, run: WatchedRun, window: str, unix_s: float) -> Html:
    """Return the view. `window`: which part of the run the timeline shows, 'recent' or 'whole'."""
    run.read_history(unix_s)
    if run.state == "unreadable":
        raise PlesioError(f"the events in {run.folder} are damaged, or cannot be read; `plesio log {run.folder}` says more")
    run.read_details(unix_s)
    history, status = run.history, run.live.status(unix_s)
    if status is None or not history.joins:
        empty = card("Learners", tag("p", "No learner has joined yet.", class_="none"), wide=True)
        return m.join([m.heading(name, m.badge(run.state)), *_warnings(run, status), m.grid(empty)])
    summary = summarise(history, run.metrics)
    about = [summary["strategy"], f"codec {summary['codec']}", f"{short(history.parameters)} parameters"]
    heading = m.heading(name, m.badge(run.state), below=" · ".join([*about, duration(history.wall_s)]))
    cards = [
        *_losses(run), _timeline(name, run, window), _learners(run, status, summary), _rounds(history, summary),
        _faults(history), _held_out(history), _speed(history, summary), _links(run),
        *(card(f"Measured by followers: {curve.name}", chart([curve], "version", "")) for curve in run.follower_curves),
    ]  # fmt: skip
    return m.join([heading, *_warnings(run, status), _tiles(run, status, summary), m.grid(*cards)])


def _warnings(run: WatchedRun, status: Status | None) -> list[Html]:
    found = [m.warning(text) for text in (status.warnings if status else ())]
    found += [m.warning(f"Warning: {text}.") for text in nan_warnings(run.history)]
    if run.end:
        found.append(m.warning(f"The command has failed: {run.end}"))
    if run.state == "stopped":
        what = "The run was stopped or has crashed." if run.end is None else "The run is stopped."
        found.append(m.warning(f"{what} Continue it: ", code(resume_command(run.folder))))
    if run.state == "silent":
        found.append(m.warning("The run writes nothing at present. See its logs in ", code(str(run.folder / "logs"))))
    return found


def newest_losses(history: RunHistory, summary: Summary) -> tuple[str, str]:
    """Return the training and held-out losses as texts. If the newest is not finite, say so; do not show an older one."""
    training = history.nan_learners & (history.live or history.nan_learners)
    held_out = history.nan_held_out and summary["best_version"] is None
    return NOT_FINITE if training else number(summary["train_loss"]), NOT_FINITE if held_out else number(summary["val_loss"])


def _tiles(run: WatchedRun, status: Status, summary: Summary) -> Html:
    done, total = (status.merged_tokens, status.target) if status.target else status.units
    progress = tag("progress", value=done, max=total, aria_label="progress of the run") if total else "committed"
    running, unrecovered = run.state == "running", sum(x.recovered_s is None and not x.resumed for x in run.history.faults)
    speed = sum(x.tokens_per_s for x in status.learners) if running else summary["tokens_per_s"]
    recovery = f"{unrecovered} not recovered" if unrecovered else "all recovered"
    training, held_out = newest_losses(run.history, summary)
    return m.tiles(
        ("Tokens", short(summary["tokens"]), f"The run is finished: {status.finished}" if status.finished else progress),
        ("Training loss", training, f"at the start: {number(summary['train_loss_start'])}"),
        ("Held-out loss", held_out, f"at the start: {number(summary['val_loss_start'])}"),
        ("Tokens per second", short(speed), "now" if running else "over the whole run"),
        ("Learners", status.live if running else len(status.learners), f"{status.effective} in the last round"),
        ("Faults", summary["faults"], recovery if summary["faults"] else ""),
    )


def _losses(run: WatchedRun) -> list[Html]:
    history = run.history
    by_tokens, by_time = sections.loss_series(history), sections.loss_series(history, by_time=True)
    if not any(one.points for one in by_tokens):
        missing = "The run has no training loss." if run.state in ("finished", "stopped") else "No loss has arrived yet."
        advice = note(f"{missing} The script reports it with ", code("run.log(loss=loss)"), ".")
        advice = note("No training loss is finite.") if history.nan_learners else advice
        return [card("Loss by tokens", advice), card("Loss by time", advice)]
    marks = sections.marks_by_tokens(history), sections.marks_by_time(history)
    legend = note("dashed vertical lines: faults") if history.faults else ""
    return [
        card("Loss by tokens", chart(by_tokens, "tokens", "loss", marks[0], x_max=history.merged_tokens), beside=legend),
        card("Loss by time", chart(by_time, "seconds", "loss", marks[1]), beside=legend),
    ]


def chart(series: list[Series], x_unit: str, y_unit: str, marks: Any = (), **options: Any) -> Html:
    """Return a chart of the report, as wide as a card."""
    return tag("div", Html(line_chart(series, x_unit, y_unit, marks, width=CHART_WIDTH, **options)), class_="chart")


def _held_out(history: RunHistory) -> Html:
    if not history.evaluations and history.nan_held_out:
        return card("Held-out loss", note("No held-out loss is finite."))
    if not history.evaluations:
        how = code("run.prepare(..., evaluate=held_out_loss)")
        return card("Held-out loss", note("It has not been measured yet. The script names a function for it: ", how))
    series = [Series("held-out loss", [(float(x.tokens), x.loss) for x in history.evaluations])]
    return card("Held-out loss", chart(series, "tokens", "loss", sections.marks_by_tokens(history)))


def _timeline(name: str, run: WatchedRun, window: str) -> Html:
    window, history = window if window in run.timelines else "recent", run.history
    choices = (
        tag("a", words, href=m.address("run", name=name, window=key), aria_current="true" if key == window else False)
        for key, words in (("recent", "Last minute"), ("whole", "Whole run"))
    )
    faults = [(fault.process, sections.since(history, fault.unix_s)) for fault in history.faults]
    servers = ["synchronizer", *{process for process, _ in faults} & {"coordinator"}]
    drawing = timeline.draw(run.timelines[window], [*sections.charted(history), *servers], faults)
    return card("Who computes, waits and sends", drawing, wide=True, beside=tag("div", *choices, class_="choices"))


def _learners(run: WatchedRun, status: Status, summary: Summary) -> Html:
    totals, shown, rows = {row["id"]: row for row in summary["learners"]}, sections.charted(run.history), []
    over = run.state in ("finished", "stopped")
    for now in status.learners:
        if now.name in shown:
            total = totals[now.name]
            spent_s = total["busy_s"] + total["wait_s"]
            rows.append([
                now.name, m.badge("ended" if over else now.state), short(total["tokens"]),
                "–" if over else short(now.tokens_per_s),
                NOT_FINITE if now.name in run.history.nan_learners else number(now.loss),
                f"{total['wait_s'] / spent_s:.0%}" if spent_s else "–", now.staleness, total["restarts"],
            ])  # fmt: skip
    heads = ("Learner", "State", ">Tokens", ">Tokens/s?", ">Loss?", ">Waited", ">Versions behind?", ">Restarts?")
    others = len(totals) - len(shown)
    left_out = note(f"The page does not show {plural(others, 'learner')} with fewer tokens.") if others else ""
    return card("Learners", table("Learners", heads, rows, "No learner has joined yet."), left_out, wide=True)


def _rounds(history: RunHistory, summary: Summary) -> Html:
    mean = summary["effective_participants"]["mean"]
    counts = f"{plural(summary['rounds'], 'round')} committed, with {mean:.1f} learners on average."
    if history.rolled_back:
        counts += f" {plural(history.rolled_back, 'round')} rolled back."
    drawing = tag("div", Html(strip(sections.participation(history), CHART_WIDTH)), class_="chart")
    legend = note("A column is a round. A full cell: the learner took part. A paler one: it was behind, or missed rounds.")
    return card("Rounds and who took part", tag("p", counts), drawing, legend)


def speed_curve(history: RunHistory) -> list[Point]:
    """Return the merged tokens per second, by the seconds of the run."""
    columns = history.columns
    kept = columns[:: max(1, len(columns) // SPEED_POINTS)] + columns[-1:]  # the last rounds can be the longest
    pairs = [(a, b) for a, b in itertools.pairwise(kept) if b.unix_s > a.unix_s]
    return [(sections.since(history, b.unix_s), (b.tokens - a.tokens) / (b.unix_s - a.unix_s)) for a, b in pairs]


def _speed(history: RunHistory, summary: Summary) -> Html:
    measured, predicted = speed_curve(history), summary["predicted_tokens_per_s"]
    series, steady = [Series("measured", measured)], summary["steady_tokens_per_s"]
    if predicted:
        series.append(Series("predicted", [(x, predicted) for x, _ in (*measured[:1], *measured[-1:])]))
        words = f"The planner predicted {predicted:,.0f} tokens/s."
        if steady:
            words += f" The middle of the run had {steady:,.0f}, which is {steady / predicted:.0%} of that."
        text = tag("p", words)
    else:
        text = note("This run has no prediction. With ", code("--strategy auto"), ", the planner makes one.")
    top = 1.1 * max((y for one in series for _, y in one.points), default=0.0) or 1.0
    drawing = chart(series, "seconds", "1/s", sections.marks_by_time(history), y_range=(0.0, top))
    return card("Tokens per second, and the planner's prediction", text, drawing)


def _links(run: WatchedRun) -> Html:
    rows = []
    for name in sections.charted(run.history):
        samples = (row.get("learners", {}).get(name, {}) for row in reversed(run.metrics))
        bytes_per_s = next(filter(None, (sample.get("link_bytes_per_s") for sample in samples)), 0.0)
        curves = (learner_curve(run.metrics, run.history.first_generation, name, key) for key in ("up_bytes", "down_bytes"))
        speed = m.amount(8 * bytes_per_s, "bit/s") if bytes_per_s else "not measured"
        rows.append([name, speed, *(m.amount(final(curve), "B") for curve in curves)])
    heads = ("To the synchronizer from", ">Measured speed", ">Sent", ">Received?")
    legend = note("A learner measures how fast its pushes arrive. Small pushes make a fast link look slower than it is.")
    return card("Links", table("Links", heads, rows), legend, wide=True)


def _faults(history: RunHistory) -> Html:
    rows = [
        [
            duration(sections.since(history, fault.unix_s)), f"{fault.process} {fault.what}",
            f"recovered after {duration(fault.recovered_s)}" if fault.recovered_s is not None
            else "the run was resumed" if fault.resumed else "not recovered",
        ]
        for fault in reversed(history.faults[-MAX_FAULTS:])
    ]  # fmt: skip
    others = history.fault_count - len(rows)
    listed = table("Faults", ("After", "Fault", "Recovery"), rows, "There has been no fault.")
    return card("Faults and recoveries", listed, note(f"Not shown: {plural(others, 'earlier fault')}.") if others else "")
