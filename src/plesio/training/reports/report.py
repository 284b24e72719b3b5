"""Write report.html: the results of a run, finished or not, in one file that needs no network connection."""

from __future__ import annotations

import json
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import Any

from plesio.processes.logs import RUN_WARNINGS
from plesio.training.reports import chart_sections as charts
from plesio.training.reports import follower_values, page
from plesio.training.reports.charts import short
from plesio.training.reports.events import Event, read_events, read_metrics
from plesio.training.reports.files import append, replace
from plesio.training.reports.history import RunHistory, fold
from plesio.training.reports.log import UNSAVED, data_warnings, plural
from plesio.training.reports.summary import prediction_text, summarise
from plesio.training.reports.trace import FILE as TRACE
from plesio.training.reports.trace import Traced, write_trace

MAX_ROWS = 200  # maximum number of rows in a table
LOSSES = {"training loss": "train_loss", "held-out loss": "val_loss"}  # name of a loss -> its key in summary.json
WORSE = 0.05  # a loss that rises by this share is reported


def write_results(run_dir: Path, warnings: Sequence[str] = ()) -> tuple[dict[str, Any], str]:
    """Write summary.json, trace.json and report.html. Return (summary, error text). The text is '' if nothing failed.

    `warnings`: texts that the events do not contain. Later reports show them, too.
    """
    events, metrics = read_events(run_dir), read_metrics(run_dir)
    history = fold(events)
    summary = summarise(history, metrics)
    warnings = [UNSAVED, *warnings] if history.first_died else warnings  # a pool shows its users only the stored warnings
    try:
        replace(run_dir / "summary.json", json.dumps(summary, indent=2, allow_nan=False).encode() + b"\n")
        traced, followers = write_trace(run_dir, events), follower_values.section(run_dir)
        content = render(history, metrics, summary, traced, followers, _keep_warnings(run_dir / RUN_WARNINGS, warnings))
        replace(run_dir / "report.html", content.encode())
    except OSError as error:
        advice = f"free some space or make the folder writable, then run `plesio report {run_dir}`"
        return summary, f"cannot write the report to {run_dir}: {error.strerror}; {advice}"
    return summary, ""


def _keep_warnings(path: Path, new: Sequence[str]) -> list[str]:
    """Add warnings to the file, and return all that it has. Raises OSError."""
    known = path.read_text(errors="replace").splitlines() if path.exists() else []
    if added := [line for text in new for line in text.splitlines() if line not in known]:
        path.parent.mkdir(exist_ok=True)
        append(path, "".join(f"{line}\n" for line in added).encode())
    return list(dict.fromkeys(known + added))


def render(
    history: RunHistory, metrics: list[Event], summary: dict[str, Any], traced: Traced | None, followers: str = "",
    warnings: Sequence[str] = (),
) -> str:  # fmt: skip
    """Return the content of report.html. `traced`: how many spans trace.json has; None if that file could not be written."""
    name = summary["run"] or "a run"
    body = f"<h1>{escape(name)}</h1>" + _headline(summary, warnings) + _tiles(summary)
    sections = [
        charts.training_loss(history, summary), charts.held_out_loss(history, summary), followers,
        charts.logged_values(history, metrics), _learners(summary), charts.speed(history, metrics),
        charts.rounds(history, summary), _faults(history, summary), charts.wire(history, metrics), _trace(traced),
        _settings(history),
    ]  # fmt: skip
    return page.page(f"{name} - plesio", body + "".join(sections))


def duration(seconds: float) -> str:
    """Return a duration as text, e.g. '5 min 12 s'."""
    if seconds < 120:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest} s" if minutes < 120 else f"{minutes // 60} h {minutes % 60} min"


def _headline(summary: dict[str, Any], warnings: Sequence[str]) -> str:
    learners, tokens = plural(len(summary["learners"]), "learner"), short(summary["tokens"])
    work = f"{learners} trained one model on {tokens} tokens in {duration(summary['wall_s'])}."
    end = f"The run is finished: {summary['finished']}." if summary["finished"] else "The run is not finished."
    out = f'<p class="lead">{escape(f"{work} {_progress(summary)} {end}")}</p>'
    out += page.note(
        "A learner is a process that runs the training script on its own part of the data. plesio merges the work of all "
        "learners into one model. Data is counted in tokens: one for each sample, or one for each entry if a batch "
        "is a table of integers, as a text is."
    )
    if text := prediction_text(summary):
        out += page.note(f"With `--strategy auto`, {text}.")
    for warning in data_warnings(summary["identical_learners"], summary["learners_with_other_samples"]):
        out += page.warning(f"{warning}.")
    out += "".join(page.warning(f"Warning: {text}.") for text in (*summary["setbacks"], *summary["incidents"], *warnings))
    if _got_worse(summary):
        advice = "try a smaller learning rate; if `--strategy sync` does better, tell the developers of plesio"
        out += page.warning(f"The model got worse than it was at the start of the run: {advice}.")
    if summary["rounds"] and len(summary["learners"]) > 1 and summary["effective_participants"]["mean"] == 1:
        out += page.warning("Every round had only one participant: no learners worked together.")
    return out


def _progress(summary: dict[str, Any]) -> str:
    """Compare the losses at the end of the run with those at its start."""
    out = []
    for name, key in LOSSES.items():
        first, last = summary[f"{key}_start"], summary[key]
        if first is not None and last is not None:
            went = "fell" if last < first else "rose" if last > first else "stayed"
            out.append(f"The {name} {went} from {first:.3g} to {last:.3g}.")
    return " ".join(out)


def _got_worse(summary: dict[str, Any]) -> bool:
    """Return whether a loss ended clearly higher than it began."""
    pairs = [(summary[f"{key}_start"], summary[key]) for key in LOSSES.values()]
    return any(last > first + WORSE * abs(first) for first, last in pairs if first is not None and last is not None)


def _units(summary: dict[str, Any], damaged: int) -> str:
    """Return a text that says how many units of data were applied, lost, or applied more than once."""
    units = summary["units"]
    if units["lost"] > damaged or units["duplicated"]:
        return (
            f"{units['lost']} units of data were lost and {units['duplicated']} were applied more than once. This is a "
            "bug in plesio: please report it."
        )
    if not units["issued"]:
        return "The run did not distribute its data in units."
    in_progress = units["issued"] - units["applied"] - units["partial"] - damaged
    rest = f", {units['partial']} partly" if units["partial"] else ""
    rest += f", {damaged} were lost with a damaged snapshot" if damaged else ""
    rest += f", {in_progress} were still in progress" if in_progress else ""
    return (
        "The data is divided into units, so that nothing is lost or used twice if a learner dies: "
        f"{units['applied']} of {units['issued']} units were applied exactly once{rest}."
    )


def _fault_count(summary: dict[str, Any]) -> str:
    if not summary["faults"]:
        return "There were no faults."
    recovered = f"The run recovered from {len(summary['recovery_s'])} of them"
    if summary["recovery_s"]:
        recovered += f", after {duration(max(summary['recovery_s']))} at most"
    return f"Faults: {summary['faults']}. {recovered}."


def _tiles(summary: dict[str, Any]) -> str:
    participants, sent = summary["effective_participants"], summary["wire_bytes"]["up"] + summary["wire_bytes"]["down"]
    losses = [
        (f"{summary[key]:.4g}", f"{name} (at the start: {summary[f'{key}_start']:.4g})")
        for name, key in LOSSES.items()
        if summary[key] is not None
    ]
    return page.tiles(
        [
            *losses,
            (short(summary["tokens_per_s"]), "tokens per second, all learners together"),
            (f"{participants['mean']:.3g}", f"learners in a round on average (at least {participants['min']})"),
            (f"{short(sent)}{'' if sent >= 1000 else ' '}B", "sent between the learners and plesio"),
        ]
    )


def _faults(history: RunHistory, summary: dict[str, Any]) -> str:
    counts = page.note(f"{_units(summary, history.units.damaged)} {_fault_count(summary)}")
    if not history.faults:
        return page.section("Faults and recoveries", counts)
    rows = [
        (
            f"{charts.since(history, f.unix_s):.1f} s",
            f"{f.process} {f.what}",
            "-" if f.recovered_s is None else duration(f.recovered_s),
        )
        for f in history.faults[-MAX_ROWS:]
    ]
    table = page.table(("time", "what happened", "recovered after"), rows)
    return page.section(
        "Faults and recoveries", counts, table, page.left_out(history.fault_count - len(rows), "earlier faults")
    )


def _learners(summary: dict[str, Any]) -> str:
    most = sorted(summary["learners"], key=lambda x: -x["tokens"])[:MAX_ROWS]
    rows = [
        (x["id"], short(x["tokens"]), x["steps"], duration(x["busy_s"]), duration(x["wait_s"]), x["restarts"])
        for x in sorted(most, key=lambda x: x["id"])
    ]
    table = page.table(("learner", "tokens", "steps", "time computing", "time waiting", "restarts"), rows)
    note = page.note(
        "Computing: in the training script. Waiting: in plesio, for other learners, the network or data. "
        "A step is one call of optimizer.step()."
    )
    return page.section(
        "Learners", note, table, page.left_out(len(summary["learners"]) - len(rows), "learners with fewer tokens")
    )


def _trace(traced: Traced | None) -> str:
    if traced is None:
        return ""
    what = f" shows when each process computed, encoded, sent and waited ({traced.spans} spans). Open it in ui.perfetto.dev."
    if traced.dropped:
        what += f" {traced.dropped} spans are missing, because a buffer was full."
    if traced.thinned:
        what += f" The {traced.thinned} shortest spans were left out."
    return page.section("Trace", f'<p class="note"><a href="{TRACE}">{TRACE}</a>{escape(what)}</p>')


def _settings(history: RunHistory) -> str:
    rows = [(key, value if isinstance(value, str) else json.dumps(value)) for key, value in history.spec.items()]
    rows += [(key, json.dumps(value)) for key, value in history.dataset.items()]
    rows += [("parameters", f"{history.parameters:,}")] if history.parameters else []
    thinned = f"{history.left_out} older lines of events.jsonl were removed to keep it small; all totals include them."
    return page.section(
        "Settings", page.table(("setting", "value"), rows), page.note(thinned) if history.left_out else ""
    )
