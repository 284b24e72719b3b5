"""Write and read spans.jsonl. A span is the name and the time of one piece of work. Each line has spans of one process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec

from plesio.training.reports.files import append
from plesio.training.tracing import Kind, Timings

FILE, OLDER = "spans.jsonl", "spans.1.jsonl"
ROTATE_BYTES = 12 << 20  # at this size, spans.jsonl is renamed to spans.1.jsonl, and a new file begins
MAX_ROWS = 8192  # spans kept from one report; the others are dropped

NAMES = {kind.value: kind.name.lower() for kind in Kind}


class Line(msgspec.Struct, frozen=True):
    """A process's report. A span is (name, start, length, detail); tracing.Kind explains `detail`.

    Start and length are in microseconds; the start counts from `unix_s`.
    """

    process: str
    generation: int
    unix_s: float
    dropped: int
    spans: list[tuple[str, int, int, int]]


_decoder = msgspec.json.Decoder(Line)


class SpanLog:
    """Appends to spans.jsonl. If the disk is full, spans are lost and counted, and the run continues."""

    def __init__(self, run_dir: Path, rotate_bytes: int = ROTATE_BYTES) -> None:
        self.path = run_dir / FILE
        self.older = run_dir / OLDER
        self.rotate_bytes = rotate_bytes
        self.lost = 0  # spans that could not be written; the next line of the file counts them as dropped

    def append(self, process: str, generation: int, timings: Timings) -> None:
        """Write a report, unless it is empty. Spans of an unknown kind count as dropped."""
        if not timings.rows and not timings.dropped:
            return
        rows = timings.rows[:MAX_ROWS]
        known = [(NAMES[k], at, long, detail) for k, at, long, detail in rows if k in NAMES]
        dropped = max(0, timings.dropped) + len(timings.rows) - len(known) + self.lost
        line = Line(process, generation, timings.unix_s, dropped, known)
        try:  # the newline comes first, to end a line that a crash left half-written
            size_bytes = append(self.path, b"\n" + msgspec.json.encode(line))
            self.lost = 0
            if size_bytes > self.rotate_bytes:
                self.path.replace(self.older)
        except OSError:
            self.lost = dropped + len(known)


def read_spans(run_dir: Path) -> Iterator[Line]:
    """Yield the lines of the run's two span files, the oldest first. Ignores damaged lines."""
    for path in (run_dir / OLDER, run_dir / FILE):
        if not path.exists():
            continue
        with path.open("rb") as file:
            for row in file:
                try:
                    yield _decoder.decode(row)
                except (msgspec.MsgspecError, UnicodeDecodeError):
                    continue
