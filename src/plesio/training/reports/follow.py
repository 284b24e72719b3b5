"""Follow a run through its files: rebuild the coordinator's state from events.jsonl and metrics.jsonl.

Nothing here writes these files. The run may still be running, or it may be stopped or finished.
"""

from __future__ import annotations

import math
import os
from pathlib import Path

import msgspec

from plesio.core.failure_detector import Heartbeats
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core.state import DurableRun, apply
from plesio.training.core.transaction import RunState
from plesio.training.reports.events import Event, fact_of, parse, parse_all, unpack
from plesio.training.reports.history import RunHistory
from plesio.training.reports.status import StatusBoard

SAMPLE_GAP_S = 2.5  # usual time between lines of metrics.jsonl; after more than twice this time, learners look silent


class Tail:
    """Reads the new lines of a growing file. Remembers how far it has read.

    A restarted coordinator may remove the last lines. It then writes the same lines again, so the position stays valid.
    If thinning has replaced the file, the new file is read from its start.
    """

    def __init__(self, path: Path, newline_first: bool = False) -> None:
        self.path = path
        self.newline_first = newline_first  # whether a line begins with its newline, as in spans.jsonl
        self.position = 0
        self.inode = 0

    def read(self) -> list[Event]:
        """Return the JSON objects in the new lines; [] if the file does not exist. Ignores damaged lines."""
        if not self.path.exists():
            return []
        with self.path.open("rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            self.position, self.inode = (self.position if inode == self.inode else 0), inode
            file.seek(self.position)
            rows = file.read().splitlines(keepends=True)
        if rows and not rows[-1].endswith(b"\n") and not (self.newline_first and parse(rows[-1])):
            rows.pop()
        self.position += sum(map(len, rows))
        return parse_all(rows)


class RunFolder:
    """Follows the files of one run. Owns a StatusBoard and a copy of the coordinator's state, both made from the files."""

    def __init__(self, run_dir: Path) -> None:
        self.events = Tail(run_dir / "events.jsonl")
        self.metrics = Tail(run_dir / "metrics.jsonl")
        self.state = RunState()
        self.board = StatusBoard()
        self.written_unix_s = 0.0  # time of the newest line that was read
        self.skip = 0  # how many of the next events to skip, because `state` already contains them

    def status(self, unix_s: float) -> m.Status | None:
        """Return the current status; None if the run has not started. Raises PlesioError if a line is damaged."""
        for event in self.events.read():
            self._add_event(event)
        samples = [sample for sample in self.metrics.read() if "learners" in sample]
        if samples:
            self._add_sample(samples[-1])
        if self.state.durable.spec is None:
            return None
        return self.board.status(self.state, unix_s)

    def _add_event(self, event: Event) -> None:
        self.written_unix_s = max(self.written_unix_s, event["unix_s"])
        if self.skip:
            self.skip -= 1
            return
        if event["type"] == "Thinned":  # this line replaces all earlier events
            self.state.durable, self.skip = unpack(event["state"], DurableRun), event["lines"]
            self.board.restore(unpack(event["story"], RunHistory))
            return
        fact = fact_of(event)
        if fact is not None:
            apply(self.state.durable, fact)
            self.board.add_facts([fact], event["unix_s"])

    def _add_sample(self, sample: Event) -> None:
        self.written_unix_s = max(self.written_unix_s, sample["unix_s"])
        for name, row in sample["learners"].items():
            metrics = metrics_of(name, row)
            self.board.add_metrics(metrics)
            self.state.volatile.heartbeats[name] = Heartbeats(
                sample["unix_s"], interval_s=SAMPLE_GAP_S, base=metrics.base
            )


def metrics_of(name: str, row: Event) -> m.Metrics:
    """Return a learner's metrics from its row in a line of metrics.jsonl."""
    same = ("generation", "tokens", "steps", "busy_s", "wait_s", "tokens_per_s", "up_bytes", "down_bytes")
    loss = math.nan if row["loss"] is None else row["loss"]
    values = {name: math.nan if value is None else value for name, value in row.get("values", {}).items()}
    base = None if row["base"] is None else msgspec.convert(row["base"], Version)
    return m.Metrics(name, **{key: row[key] for key in same}, phase=row["state"], loss=loss, base=base, values=values)
