"""Reads the new lines of a run's files for the live page, without connecting to the run."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from pathlib import Path

import msgspec

from plesio.errors import PlesioError
from plesio.training.launch import run_lock
from plesio.training.reports import follower_values, samples, spans
from plesio.training.reports.charts import Series
from plesio.training.reports.events import Event, parse_all
from plesio.training.reports.follow import RunFolder, Tail
from plesio.training.reports.history import RunHistory, fold
from plesio.web.page.timeline import LAYERS, SpanBins

QUIET_S = 15.0  # a run that has written nothing for so long counts as silent
MAX_SAMPLES = 1000


class WatchedRun:
    """What the page knows of one run. Owned by the thread that writes the views of runs.

    The list of runs needs only `read_history`. The other files are read when somebody opens this run.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.history = RunHistory()
        self.state = "starting"
        self.end: str | None = None  # see PageViews.end; the command holds the run's lock until the page has ended
        self.live = RunFolder(folder)
        self.metrics: list[Event] = []
        self.follower_curves: list[Series] = []
        self._follower_bytes = 0  # the size of the file from which `follower_curves` was read
        self.timelines = {"recent": SpanBins(whole=False), "whole": SpanBins(whole=True)}
        self._events = Tail(folder / "events.jsonl")
        self._metrics = Tail(folder / samples.FILE)
        self._spans = Tail(folder / spans.FILE, newline_first=True)

    def read_history(self, unix_s: float) -> None:
        """Update `history` and `state`. If the events are damaged, the state is 'unreadable' from then on."""
        # This comes first, because the run may finish while its files are read.
        abandoned = self.end is not None or run_lock.is_abandoned(self.folder)
        try:
            fold(self._events.read(), self.history)
        except OSError:  # such as a network folder that is away for a moment
            return
        except (PlesioError, LookupError, TypeError, ValueError):  # a damaged run must not hide the others
            self.state = "unreadable"
        if self.state == "unreadable":
            return
        written_unix_s = self.history.ended_unix_s
        with contextlib.suppress(OSError):
            written_unix_s = max(written_unix_s, self._metrics.path.stat().st_mtime)
        if self.history.finished or abandoned:
            self.state = "finished" if self.history.finished else "stopped"
        elif self.history.joins:
            self.state = "running" if unix_s - written_unix_s < QUIET_S else "silent"

    def read_details(self, unix_s: float) -> None:
        """Update `metrics`, `follower_curves` and `timelines`."""
        with contextlib.suppress(OSError, LookupError, TypeError):  # the file is missing or damaged
            if (size_bytes := (self.folder / follower_values.FILE).stat().st_size) != self._follower_bytes:
                self.follower_curves, self._follower_bytes = follower_values.read(self.folder), size_bytes
        inode, rows = self._metrics.inode, self._metrics.read()
        self.metrics = self.metrics + rows if inode == self._metrics.inode else rows  # thinning replaces the file
        if len(self.metrics) > MAX_SAMPLES:
            lines = [msgspec.json.encode(row) for row in self.metrics]
            for _ in range((len(lines) // MAX_SAMPLES).bit_length()):
                lines = samples.thinned(lines)
            self.metrics = parse_all(lines)
        if self.history.started_unix_s:
            self._add_spans(unix_s - self.history.started_unix_s)

    def _new_spans(self) -> list[Event]:
        """Return the new lines of spans.jsonl, after the unread ones of the file that it has replaced."""
        older = Tail(self.folder / spans.OLDER, newline_first=True)
        older.inode, older.position = inode, _ = self._spans.inode, self._spans.position
        lines = self._spans.read()
        return lines if inode == self._spans.inode else older.read() + lines

    def _add_spans(self, now_s: float) -> None:
        """Add the new spans. Overlapping parts count once, so that thousands of long spans cost little time."""
        found: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        for row in self._new_spans():
            with contextlib.suppress(msgspec.ValidationError):  # the line is damaged
                line = msgspec.convert(row, spans.Line)
                zero_s = line.unix_s - self.history.started_unix_s
                for name, at_us, length_us, _ in line.spans:
                    if name in LAYERS:
                        found[line.process, LAYERS[name]].append((zero_s + at_us / 1e6, zero_s + (at_us + length_us) / 1e6))
        for (process, layer), times in found.items():
            covered_s = 0.0
            for begin_s, end_s in sorted(times):  # the times come from a learner's clock, which may be wrong
                if (begin_s := max(covered_s, begin_s)) < (end_s := min(now_s, end_s)):
                    covered_s = end_s
                    for bins in self.timelines.values():
                        bins.add(process, layer, begin_s, end_s)
