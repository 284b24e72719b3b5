"""Timed spans: what each thread did, from when, and for how long. The run's report shows them in trace.json.

Recording is cheap, bounded and needs no lock. A span shorter than SHORTEST_S is not kept. A span that finds the buffer
full is dropped and counted. `records.Span` is something else: a range of units of data.
"""

from __future__ import annotations

import enum
import time
from collections import deque
from collections.abc import Iterable

import msgspec

ROOM = 2048  # how many spans one thread can record between two Metrics messages
SHORTEST_S = 20e-6
GAP_S = 200e-6  # two spans of one kind are only joined if the pause between them is at most this long
JOINED_S = 0.05  # two spans are joined if their total length is at most this, or if the first is shorter than TAIL_S
# A span shorter than this is joined to a span right after it, because it is often just the end of a loop iteration.
TAIL_S = 0.005

Row = tuple[int, int, int, int]  # (kind, start in microseconds after Timings.unix_s, length in microseconds, detail)
Timed = tuple[int, float, float, int]  # (kind, start, end, detail); times are those of time.monotonic


class Kind(enum.IntEnum):
    """What a thread did. The numbers are part of the protocol: add new kinds at the end.

    The `detail` of a span is the number of the version or the sequence number of the push that the thread worked on.
    """

    COMPUTE = 0  # a learner's main thread ran the user's code
    WAIT = 1  # a learner's main thread waited for a message
    APPLY = 2  # a learner applied a new version to its model
    EVALUATE = 3  # a learner measured the held-out loss of a version
    ENCODE = 4  # a learner encoded a push, or its whole model (then `detail` is 0)
    DECODE = 5  # a learner decoded a version
    SEND = 6  # a learner sent a push or its whole model (then `detail` is 0), or the synchronizer sent a version
    MERGE = 7  # the synchronizer merged pushes into a version
    SNAPSHOT = 8  # the synchronizer wrote a version to a snapshot


class Timings(msgspec.Struct, frozen=True, array_like=True):
    """The spans that one process recorded since its last report. `dropped`: how many more did not fit into its buffer."""

    unix_s: float = 0.0
    rows: tuple[Row, ...] = ()
    dropped: int = 0


NOTHING = Timings()


class SpanRecorder:
    """The spans of one thread. This thread adds spans, and another one takes them; a deque allows this without a lock.

    `joining`: join consecutive spans of one kind, so that tiny steps do not flood the trace. The newest span then stays
    out of the buffer until a span of another kind follows, or until `flush`.
    """

    def __init__(self, joining: bool = False, room: int = ROOM) -> None:
        self.joining = joining
        self.room = room
        self.dropped = 0
        self._reported_dropped = 0  # value of `dropped` at the last call of `take`
        self._rows: deque[Timed] = deque()
        self._last: Timed | None = None

    def add(self, kind: int, began_s: float, spent_s: float, detail: int = 0) -> None:
        """Record a span that began at `began_s` (time.monotonic) and took `spent_s`."""
        if spent_s < SHORTEST_S:
            return
        row: Timed = (kind, began_s, began_s + spent_s, detail)
        if not self.joining:
            self._keep(row)
            return
        last = self._last
        if last is not None:
            if _joinable(last, row):
                self._last = (kind, last[1], row[2], detail)
                return
            self._keep(last)
        self._last = row

    def flush(self) -> None:
        """Add the newest span to the buffer, because no other span follows. Called by the thread that adds spans."""
        if self._last is not None:
            self._keep(self._last)
            self._last = None

    def _keep(self, row: Timed) -> None:
        if len(self._rows) < self.room:
            self._rows.append(row)
        else:
            self.dropped += 1

    def take(self) -> tuple[list[Timed], int]:
        """Return (new spans, number of spans dropped since the last call). Called by the thread that reports them."""
        rows = [self._rows.popleft() for _ in range(len(self._rows))]
        dropped, reported = self.dropped, self._reported_dropped
        self._reported_dropped = dropped
        return rows, dropped - reported


def _joinable(last: Timed, row: Timed) -> bool:
    near = last[0] == row[0] and 0.0 <= row[1] - last[2] <= GAP_S
    return near and (row[2] - last[1] <= JOINED_S or last[2] - last[1] < TAIL_S)


def report(tracks: Iterable[SpanRecorder]) -> Timings:
    """Take the new spans of all recorders for the next Metrics message. Convert their times to unix time."""
    rows: list[Timed] = []
    dropped = 0
    for track in tracks:
        some, lost = track.take()
        rows += some
        dropped += lost
    if not rows:
        return Timings(dropped=dropped) if dropped else NOTHING
    first_s = min(row[1] for row in rows)
    since = [(kind, int((a - first_s) * 1e6), int((b - first_s) * 1e6), detail) for kind, a, b, detail in rows]
    return Timings(
        time.time() - time.monotonic() + first_s,
        tuple((kind, begun, ended - begun, detail) for kind, begun, ended, detail in since),
        dropped,
    )
