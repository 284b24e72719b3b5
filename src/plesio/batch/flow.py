"""Send batches of records through a pool as tasks, and return their results in the order of the input.

A user gives one or two functions. For each batch, one task calls the first function. If there is a second function, another
task calls it with the results. If a batch repeatedly crashes its worker, each half of the batch is submitted separately. If
a single record repeatedly crashes its worker, the record is dead: it has no result, but a line in dead.jsonl.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

import msgspec

from plesio.batch import records, work
from plesio.batch.spans import InputSpan, RecordBatch
from plesio.errors import TaskCancelled, TaskFailed
from plesio.pool.client import Client
from plesio.pool.client.notices import say
from plesio.pool.core import failures
from plesio.signal_safe import Wakeup

# How many batches may be unfinished: IN_FLIGHT_PER_SLOT for each slot of the pool, but always at least MIN_IN_FLIGHT.
MIN_IN_FLIGHT, IN_FLIGHT_PER_SLOT = 32, 16
WAIT_S = 0.25  # the longest time to wait for the next results
COUNT_SLOTS_S = 5.0  # seconds between two counts of the pool's slots
RETRIES = 3  # how often the pool retries a task that raises an exception, e.g. because the function's setup fails
TASK_S = 0.1  # A task gets enough records to take about this long, because the pool needs some time for each task.
PATIENCE_S = 60.0  # after this long without output, a map names the records that it waits for
WAITS = (
    "the map has waited {:.0f} s for the results {} to {}, counted from 0. A map has no timeout; if your function can hang, "
    "let it raise an exception after a while"
)
QUEUE_PREFIX = "map-"
KILLS = frozenset({failures.CRASHED, failures.MEMORY})  # after these failures, a batch is split
# After these failures, a batch is submitted once more, and then split.
LOSSES = frozenset({failures.LOST, failures.FORGOTTEN})


class MapStage(msgspec.Struct, frozen=True):
    """One of the user's functions. `form`: see records.py. `requires`: the tags that a worker needs to run the function."""

    fn: str
    batched: bool = False
    form: str = "jsonl"
    requires: dict[str, float] = {}
    versions: work.Versions = {}  # of the code that the function has used; grows if it imports more modules later
    expected: work.Versions = {}  # of this machine's files, also of those that the function may import later


class MapCall(msgspec.Struct, frozen=True):
    """The functions to call for each record. `batch`: how many records a batched function gets in one call."""

    stages: tuple[MapStage, ...]
    queue: str  # the pool's queue for the tasks of this call
    batch: int
    max_records: int  # the most records in one task
    id: str = ""  # see work.MapRun


class TasksInFlight:
    """Owns the unfinished tasks of one `plesio map`."""

    def __init__(self, client: Client, call: MapCall) -> None:
        self.client = client
        self.call = call
        self.spans: deque[InputSpan] = deque()  # spans that are submitted but not yet yielded, in the input's order
        self.batches: list[RecordBatch] = []  # the batches whose tasks have not ended
        self.submitted = 0  # how many batches were submitted for all `spans` together
        self._sizes: deque[int] = deque()  # how many batches were submitted for each of `spans`
        self._waited_s, self._patience_s = 0.0, PATIENCE_S  # for the oldest span
        self._slots = 0
        self._has_warned = False  # of a worker's old values
        self._busy: tuple[str, ...] = ()  # see work.MapRun
        self._counted_s = -COUNT_SLOTS_S
        self._record_s = [0.0] * len(call.stages)  # for each function, the measured seconds for one record; 0: unknown

    def run(self, todo: Iterator[list[RecordBatch]]) -> Iterator[InputSpan | None]:
        """Submit the spans in `todo`, and yield them in the same order when they are finished. Yield None while waiting.

        Raises TaskFailed if a task fails for a reason other than a bad record, and UserError if it has used edited code.
        """
        more = True
        while True:
            while more and self.submitted < self._limit():
                more = self._submit_span(next(todo, None))
            self._collect()
            while self.spans and not self.spans[0].open:
                self.submitted -= self._sizes.popleft()
                self._waited_s = 0.0
                yield self.spans.popleft()
            if not self.spans and not more:
                return
            yield None
            if self.submitted >= self._limit() or not more:
                self._wait()

    def batches_per_task(self) -> int:
        """Return how many groups of `call.batch` records one task should get, so that it takes about TASK_S."""
        count = min(TASK_S / max(self._record_s), self.call.max_records) if all(self._record_s) else 1
        return max(1, int(count / self.call.batch))

    def _wait(self) -> None:
        """Wait for about half of the tasks to end, but at most WAIT_S. Handling many results at once is cheaper."""
        ended = Wakeup()
        self.batches[len(self.batches) // 2].future.add_done_callback(lambda _: ended.set())
        self._waited_s += 0.0 if ended.wait(WAIT_S) else WAIT_S
        if self._waited_s >= self._patience_s:
            self._patience_s, span = 4 * self._patience_s, self.spans[0]
            say(WAITS.format(self._waited_s, span.first, span.first + span.count - 1))

    def _submit_span(self, batches: list[RecordBatch] | None) -> bool:
        if batches is None:
            return False
        self.spans.append(batches[0].span)
        self._sizes.append(len(batches))
        self.submitted += len(batches)
        for batch in batches:
            self._submit(batch)
        return True

    def _limit(self) -> int:
        """Return how many batches may be unfinished. The limit leaves room for other spans beside the largest span."""
        now_s = time.monotonic()
        if now_s - self._counted_s > COUNT_SLOTS_S:
            with contextlib.suppress(TimeoutError):  # The coordinator is restarting; keep the last count.
                self._slots = sum(row["connected"] for row in self.client.ask("workers"))
            self._busy = busy_maps(self.client)
            self._counted_s = now_s
        return max(MIN_IN_FLIGHT, IN_FLIGHT_PER_SLOT * self._slots) + max(self._sizes, default=1) - 1

    def _submit(self, batch: RecordBatch, priority: int = 0) -> None:
        call, stage = self.call, self.call.stages[batch.stage]
        if sum(map(len if stage.form in records.LINES else records.size_bytes, batch.raws)) > records.MAX_BYTES:
            self._split(batch, records.TOO_LARGE, f"a record may have up to {records.MAX_BYTES >> 20} MiB")
            return
        payload = records.pack(stage.form, batch.raws)
        batch.future = self.client.submit(
            work.APPLY[batch.stage], stage.fn, stage.batched, stage.form, call.batch, payload, batch.index(),
            stage.expected | stage.versions, [call.id, call.queue, self._busy], queue=call.queue, priority=priority,
            retries=RETRIES, requires=stage.requires,
        )  # fmt: skip
        self.batches.append(batch)

    def _collect(self) -> None:
        """Handle all ended tasks. Drop their futures, so that the pool forgets the results."""
        states = [(batch, batch.future.done()) for batch in self.batches]  # ask once: a task can end at any moment
        ended = [batch for batch, done in states if done]
        self.batches = [batch for batch, done in states if not done]
        for batch in ended:
            error, future, batch.future = batch.future.exception(), batch.future, None
            if error is None:
                *results, versions, warning = future.result()
                if warning and not self._has_warned:
                    self._has_warned = True
                    say(warning)
                work.pin(dict(self.call.stages[batch.stage].expected), versions)
                work.pin(self.call.stages[batch.stage].versions, versions)
                self._add_results(batch, *results)
            else:
                self._handle_failure(batch, error)

    def _add_results(self, batch: RecordBatch, out: Any, dead: list[tuple[int, bytes]], took_s: float) -> None:
        """Submit the results to the next function, or store them if there is none. Arguments: see `work.apply`."""
        known_s = self._record_s[batch.stage]
        self._record_s[batch.stage] += (took_s / len(batch.raws) - known_s) / (4 if known_s else 1)
        if batch.stage == len(self.call.stages) - 1:
            batch.span.finish(batch, out.tobytes(), dead)
        elif (following := batch.span.advance(batch, out.tobytes(), dead)) is not None:
            self._submit(following, priority=1)

    def _handle_failure(self, batch: RecordBatch, error: Exception) -> None:
        kind = error.kind if isinstance(error, TaskFailed) else ""
        if kind in LOSSES and not batch.lost:
            batch.lost = True
            self._submit(batch, priority=1)
        elif kind not in KILLS | LOSSES:
            raise explain(self.call.stages[batch.stage].fn, error)
        else:
            assert isinstance(error, TaskFailed)
            self._split(batch, kind, error.message)

    def _split(self, batch: RecordBatch, kind: str, message: str) -> None:
        """Submit the halves of a batch. If it has only one record, that record is dead; `kind` and `message` say why."""
        if len(batch.raws) > 1:
            for half in batch.halves():
                self._submit(half, priority=1)
            return
        index = batch.span.first + batch.positions[0]
        stage = self.call.stages[batch.stage]
        line = records.dead_line(stage.fn, stage.form, batch.raws[0], index, kind, message)
        batch.span.finish(batch, b"", [(0, line)])


def busy_maps(client: Client) -> tuple[str, ...]:
    """Return the queues of the maps that have tasks. The queue of a killed map stays in the pool, but it runs empty."""
    try:
        rows = client.ask("queues")
    except TimeoutError:  # The coordinator is restarting. At worst, a worker sets up another map's function again.
        return ()
    return tuple(row["name"] for row in rows if row["name"].startswith(QUEUE_PREFIX) and row["waiting"] + row["running"])


def explain(fn: str, error: Exception) -> Exception:
    """Return the exception that a user sees when a task with the function `fn` has failed."""
    if isinstance(error, TaskCancelled):
        return TaskFailed(error.kind, "the tasks of this run were cancelled; run the same command again to continue")
    if isinstance(error, TaskFailed):
        return TaskFailed(error.kind, f"{fn!r}: {error.message.rpartition(chr(10))[2]}")
    return error
