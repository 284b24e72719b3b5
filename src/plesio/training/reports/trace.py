"""Write trace.json: when each process computed, encoded, sent, waited and merged, in the format of Chrome and Perfetto.

Each learner is a process of the trace, with one track for each thread. The synchronizer and the coordinator are processes
too. Facts are marks without a duration. An arrow leads from each push to the merge that used it. The times of a process
come from its own machine's clock, so a wrong clock shifts its tracks. To see the trace, open it in https://ui.perfetto.dev.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from plesio.training.reports.events import Event
from plesio.training.reports.files import replace
from plesio.training.reports.history import FAULTY_ENDS
from plesio.training.reports.log import describe
from plesio.training.reports.spans import Line, read_spans

FILE = "trace.json"
MAX_SPANS = 300_000  # spans in a trace, about 40 MB; if there are more, the shortest are left out
MAX_ROUNDS = 50_000  # rounds in a trace; if there are more, the oldest are left out

TRACKS = {
    "compute": "main",
    "wait": "main",
    "apply": "main",
    "evaluate": "main",
    "encode": "codec",
    "decode": "codec",
    "merge": "tensors",
    "snapshot": "tensors",
    "send": "link",
}
ORDER = ("main", "codec", "tensors", "link", "other")
LIMIT_US = 10**16  # A time of more microseconds than this must be wrong. The sum of two valid times fits into 64 bits.
LANES = 64  # the most rows in which the viewer can draw overlapping spans; each row has its own artificial thread id
_DETAIL = {"encode": "push", "send": "push"}  # In these spans, `detail` is a push's number; in others, a version's.
# The trace does not show facts of these types, because there are too many of them, or because spans already show them.
_HIDDEN = {"UnitsLeased", "ContributionAccepted", "VersionMerged", "SharedWritten"}
COORDINATOR, SYNCHRONIZER = "coordinator", "synchronizer"

TraceEvent = dict[str, Any]


@dataclass(slots=True)
class TrackSpan:
    """One piece of work of a process, drawn on a track. Times are microseconds since 1970. Owned by `build`."""

    process: str
    generation: int
    name: str
    begun_us: int
    long_us: int
    detail: int
    tid: int = 0

    @property
    def ended_us(self) -> int:
        return self.begun_us + self.long_us


@dataclass(frozen=True)
class Traced:
    """How many spans a trace contains, how many the processes dropped, and how many the trace leaves out (`thinned`)."""

    spans: int = 0
    dropped: int = 0
    thinned: int = 0


def write_trace(run_dir: Path, events: Sequence[Event]) -> Traced | None:
    """Write trace.json into a run's folder. Return the numbers of written and missing spans; None if writing fails."""
    path = run_dir / FILE
    trace, traced = build(read_spans(run_dir), events)
    try:
        replace(path, msgspec.json.encode(trace))
    except OSError:
        return None
    return traced


def build(reports: Iterable[Line], events: Sequence[Event], max_spans: int = MAX_SPANS) -> tuple[TraceEvent, Traced]:
    """Return the content of trace.json, and a Traced that counts its spans and the missing ones."""
    spans: list[TrackSpan] = []
    dropped: dict[str, int] = {}
    for report in reports:
        valid = _valid_spans(report)
        lost = min(max(0, report.dropped), LIMIT_US) + len(report.spans) - len(valid)
        dropped[report.process] = dropped.get(report.process, 0) + lost
        spans += valid
    kept = spans if len(spans) <= max_spans else sorted(spans, key=lambda s: -s.long_us)[:max_spans]
    begun_us = min([*(s.begun_us for s in kept), *(int(e["unix_s"] * 1e6) for e in events)], default=0)
    pids = _pids({COORDINATOR, SYNCHRONIZER, *dropped})
    out = _names(pids, dropped)
    by_process: dict[str, list[TrackSpan]] = {process: [] for process in pids}
    for span in kept:
        by_process[span.process].append(span)
    for process, pid in pids.items():
        out += _tracks(process, pid, by_process[process], begun_us)
    out += _facts(events, begun_us)
    out += _arrows(kept, events, pids, begun_us)
    traced = Traced(len(kept), sum(dropped.values()), len(spans) - len(kept))
    totals = {"started_unix_s": begun_us / 1e6, "dropped_spans": traced.dropped, "thinned_spans": traced.thinned}
    return {"traceEvents": out, "displayTimeUnit": "ms", "otherData": totals}, traced


def _valid_spans(report: Line) -> list[TrackSpan]:
    """Return the spans of a report. Leaves out spans with impossible times, which a broken process may send."""
    if not 0 <= report.unix_s < LIMIT_US / 1e6:
        return []
    base_us = int(report.unix_s * 1e6)
    return [
        TrackSpan(report.process, report.generation, name, base_us + at, long, detail)
        for name, at, long, detail in report.spans
        if 0 <= at < LIMIT_US and 0 <= long < LIMIT_US and 0 <= detail < LIMIT_US
    ]


def _pids(processes: set[str]) -> dict[str, int]:
    first = (COORDINATOR, SYNCHRONIZER)
    return {name: pid for pid, name in enumerate([*first, *sorted(processes - set(first))], 1)}


def _names(pids: dict[str, int], dropped: dict[str, int]) -> list[TraceEvent]:
    out = []
    for name, pid in pids.items():
        out += [_meta("process_name", pid, 0, name=name), _meta("process_sort_index", pid, 0, sort_index=pid)]
        if dropped.get(name):
            out.append(_meta("process_labels", pid, 0, labels=f"{dropped[name]} spans dropped: a buffer was full"))
    return [*out, _meta("thread_name", 1, 1, name="facts")]


def _meta(what: str, pid: int, tid: int, **args: Any) -> TraceEvent:
    return {"ph": "M", "name": what, "pid": pid, "tid": tid, "args": args}


def _tracks(process: str, pid: int, spans: list[TrackSpan], zero_us: int) -> list[TraceEvent]:
    """Return the trace events of one process. Each span is on the track of the thread that did the work."""
    out: list[TraceEvent] = []
    for number, track in enumerate(ORDER, 1):
        mine = [s for s in spans if TRACKS.get(s.name, "other") == track]
        for lane in range(assign_lanes(mine)):
            tid = number * LANES + lane
            out.append(_meta("thread_name", pid, tid, name=track if lane == 0 else f"{track} ({lane + 1})"))
            out.append(_meta("thread_sort_index", pid, tid, sort_index=tid))
        for span in mine:
            span.tid += number * LANES
            what = "version" if process == SYNCHRONIZER else _DETAIL.get(span.name, "version")
            position = {"pid": pid, "tid": span.tid, "ts": span.begun_us - zero_us, "dur": span.long_us}
            args = {what: span.detail} if span.detail else {}
            out.append({"ph": "X", "name": span.name, "cat": track, **position, "args": args})
    return out


def assign_lanes(spans: list[TrackSpan]) -> int:
    """Assign the spans of one track to lanes, so that spans in a lane are disjoint or nested. Return the number of lanes.

    Sets the `tid` of each span to its lane. A real run needs few lanes. If there are already LANES lanes, spans that
    fit into none of them go into the last lane.
    """
    lanes: list[list[int]] = []  # for each lane: the end times of its unfinished spans, the outermost first
    for span in sorted(spans, key=lambda s: (s.begun_us, -s.long_us)):
        for open_us in lanes:
            while open_us and open_us[-1] <= span.begun_us:
                open_us.pop()
        lane = next((at for at, open_us in enumerate(lanes) if not open_us or span.ended_us <= open_us[-1]), len(lanes))
        if lane == len(lanes) and lane < LANES:
            lanes.append([])
        span.tid = min(lane, LANES - 1)
        lanes[span.tid].append(span.ended_us)
    return len(lanes)


def _facts(events: Sequence[Event], zero_us: int) -> list[TraceEvent]:
    """Return a mark on the coordinator's track for each fact that the trace shows. The marks of faults cross all tracks."""
    shown = [e for e in events if e["type"] not in _HIDDEN]
    routine = [e for e in shown if e["type"] in ("RoundClosed", "VersionCommitted")]
    too_old = {id(e) for e in routine[: max(0, len(routine) - MAX_ROUNDS)]}
    return [
        {
            "ph": "i",
            "s": "g" if _is_fault(event) else "t",
            "name": event["type"],
            "cat": "facts",
            "pid": 1,
            "tid": 1,
            "ts": int(event["unix_s"] * 1e6) - zero_us,
            "args": {"what": describe(event)},
        }  # fmt: skip
        for event in shown
        if id(event) not in too_old
    ]


def _is_fault(event: Event) -> bool:
    if event["type"] == "RolledBack":
        return not (event.get("planned") or event.get("with_learners"))
    return event["type"] == "MemberEnded" and event["reason"] in FAULTY_ENDS


def _arrows(
    spans: list[TrackSpan], events: Sequence[Event], pids: dict[str, int], zero_us: int
) -> Iterable[TraceEvent]:
    """Yield an arrow from each push to the merge that used it, if both are known."""
    sends = {(s.process, s.generation, s.detail): s for s in spans if s.name == "send" and s.detail}
    merges: dict[int, list[TrackSpan]] = {}
    for span in spans:
        if span.name == "merge":
            merges.setdefault(span.detail, []).append(span)
    number = 0
    for event in [e for e in events if e["type"] == "RoundClosed"][-MAX_ROUNDS:]:
        at_us = int(event["unix_s"] * 1e6)
        candidates = merges.get(event["version"][1], ())  # several, if the version was made again after a roll-back
        merge = min(candidates, key=lambda s: abs(s.begun_us - at_us), default=None)
        for push in event["pushes"]:
            send = sends.get(tuple(push))
            if merge is not None and send is not None and send.begun_us <= merge.begun_us:
                number += 1
                yield _arrow("s", number, send, pids, zero_us)
                yield {**_arrow("f", number, merge, pids, zero_us), "bp": "e"}


def _arrow(phase: str, number: int, span: TrackSpan, pids: dict[str, int], zero_us: int) -> TraceEvent:
    position = {"pid": pids[span.process], "tid": span.tid, "ts": span.begun_us - zero_us}
    return {"ph": phase, "name": "push", "cat": "push", "id": number, **position}
