"""`map_records`: call a function on all records of an input, with the workers of a pool. Used by `plesio map`."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from plesio import deferred
from plesio.batch import inputs, retries, work
from plesio.batch.flow import QUEUE_PREFIX, MapCall, MapStage, TasksInFlight, busy_maps
from plesio.batch.inputs import Input, Position
from plesio.batch.output import Header, Output
from plesio.batch.pace import Pace
from plesio.batch.spans import cut
from plesio.errors import PlesioError, TaskFailed, UserError
from plesio.pool.client import Client, connect
from plesio.pool.client.functions import from_anywhere, name_of
from plesio.pool.client.notices import say
from plesio.pool.core import failures
from plesio.pool.worker.copies import differing, versions_here
from plesio.pool.worker.modules import places
from plesio.pool.worker.program_globals import FileGlobals
from plesio.processes import variables

BATCH, PART_RECORDS = 64, 100_000
PROGRESS_S = 0.2  # seconds between two reports of the progress


class Progress(msgspec.Struct, frozen=True):
    """The progress of a run. `lacks`: required tags that no worker has, such as 'gpu=1'; the run waits for a worker."""

    records: int
    dead: int
    fraction: float | None  # about how much of the input is done, from 0 to 1; None: its size is unknown
    rate: float  # records per second
    left_s: float | None  # the estimated seconds until the end; None: unknown
    lacks: str = ""


class Summary(msgspec.Struct, frozen=True):
    """The result of a complete run. `records`: the number of records in the input, including the dead ones."""

    records: int
    dead: int
    parts: int
    seconds: float
    rate: float
    resumed_from: int  # number of records that earlier runs had completed, and that this run has not retried


class AllFailed(PlesioError):
    """Every record of a map has failed. The output is complete, and `summary` describes it."""

    summary: Summary


def map_records(
    fn: str | Callable[..., Any],
    input: str | Path,
    out: str | Path,
    *,
    then: str | Callable[..., Any] | None = None,
    requires: dict[str, float] | None = None,
    then_requires: dict[str, float] | None = None,
    pool: Client | Callable[[], Client] = connect,
    format: str = "",
    batch: int = BATCH,
    batched: bool = False,
    sort_by_length: bool = False,
    restart: bool = False,
    retry_failed: bool = False,
    part_records: int = PART_RECORDS,
    progress: Callable[[Progress], object] | None = None,
) -> Summary:
    """Call fn(record) for every record of the input, and write the results to out/part-*.jsonl in the input's order.

    A call with the same arguments continues an interrupted run. A record goes to out/dead.jsonl if it is damaged, if `fn`
    raises for it, or if it ends its worker's process. Raises UserError if an argument is wrong, OutputFailed if `out` cannot
    be written, TaskFailed if a task fails for a reason other than a bad record, and WireError if the pool does not answer.
    If every record is in out/dead.jsonl at the end, it raises `plesio.batch.AllFailed`.

    In the result, `records` is the number of all records, and `dead` is the number of those that have failed.
    `resumed_from` is the number of records that earlier calls had completed, and that this call has not retried.
    Without `progress`, the call prints a warning if records have failed, or if `out` was complete already.

    `fn`: a function or a class at the top of a module, or its name: 'package.module:name' or 'path/to/script.py:name'.
    If `fn` is a class, each worker process creates a new instance for this call, and calls its method setup(), if it has
    one. If the class has a method batch(records), this method is called with lists of records. Otherwise the instance
    itself is called like a function.
    `input`: a file or a folder, on this machine or as a URL, or '-' for stdin.
    `format`: jsonl, text, csv, plain-tsv, parquet, files or images. The default follows from the files' names.
    `then`: a second function, which is called for each result of `fn`, converted to JSON and back. Only the results of the
    second function are written. Both functions run at the same time, for different records.
    `requires`, `then_requires`: the tags that the workers of each function must have, for example {'gpu': 1}.
    `pool`: a client, or a function that returns one. This function is called only if there is work to do.
    `batched`: `fn` gets a list of up to `batch` records, and returns a list of the same length.
    `part_records`: about how many records one output file covers. `progress`: gets a `Progress` several times a second.
    `sort_by_length`: put records of similar length into the same batch.
    `restart`: delete the output of an earlier run.
    `retry_failed`: when all records are handled, call the functions once more for the dead ones, and put the new results
    into the output in the input's order. If you have edited a function, only these records get the new code.
    """
    for name, value in (("batch", batch), ("part_records", part_records)):
        if value < 1:
            raise UserError(f"{name} must be at least 1, not {value}")
    deferred.check_will_run("the progress function", progress)
    began_s = time.monotonic()
    source, output = inputs.find(str(input), format), Output(Path(out), part_records)
    stages = [MapStage(from_anywhere(name_of(fn)), batched, source.form, requires or {})]
    if then is not None:
        stages.append(MapStage(from_anywhere(name_of(then)), requires=then_requires or {}))
    elif then_requires:
        raise UserError("--then-require is given, but no second function; add one with --then")
    if source.fs is None and Path(out).resolve().is_relative_to(Path(source.name).resolve()):
        raise UserError(f"the output {out} is inside the input, so it would be read as input; choose another --out")
    if source.is_inside(Path(out)):
        raise UserError(f"the input {input} is inside the output {out}, so the map could delete it; choose another --out")
    second = "" if then is None else stages[1].fn
    header = Header("", stages[0].fn, batched, source.name, source.format, source.fingerprint(), second, source.content())
    id = output.resume(header, restart).id
    resumed_from = output.completed.records
    if retry_failed and source.name == "-" and not output.completed.ended:
        raise UserError("stdin can be read only once; finish the map first, and then run it again with --retry-failed")
    dead_before = output.completed.dead
    if not output.completed.ended or (retry_failed and dead_before):
        with contextlib.nullcontext(pool) if isinstance(pool, Client) else pool() as client:
            run = _Run(client, source, output, progress)
            call = MapCall(tuple(stages), QUEUE_PREFIX + id, batch, part_records // 8, secrets.token_hex(8))
            if not output.completed.ended:
                run.execute(run.checked(call, output.completed.versions), sort_by_length)
            if retry_failed and output.completed.dead:
                run.retry(run.checked(call, ({}, {})), sort_by_length)
                resumed_from -= dead_before
    else:
        _warn_of_edits(stages, output.completed.versions)
        if source.name == "-":
            for _ in _explained(source.read_again(output.completed.next, batch), lambda: "stdin cannot be read"):
                pass
    seconds = time.monotonic() - began_s
    done = output.completed
    rate = (done.records - resumed_from) / seconds
    summary = Summary(done.records, done.dead, done.parts, round(seconds, 3), round(rate, 1), resumed_from)
    if 0 < summary.dead == summary.records:
        failed = AllFailed(f"every record failed; see {Path(out, 'dead.jsonl')}, and then pass retry_failed=True")
        failed.summary = summary
        raise failed
    if progress is None:
        _warn(summary, Path(out))
    return summary


def _warn_of_edits(stages: list[MapStage], used: tuple[work.Versions, ...]) -> None:
    for stage, versions in zip(stages, used, strict=False):
        if edited := differing(versions, versions_here(stage.fn)):
            say(f"warning: the results are from before {edited} was edited; --restart applies the new code")


def _warn(summary: Summary, out: Path) -> None:
    if summary.records == summary.resumed_from > 0:
        say(f"nothing was computed, because {out} has the results of an earlier map; restart=True replaces them")
    if summary.dead:
        say(f"{summary.dead:,} of {summary.records:,} records have failed; see {out / 'dead.jsonl'}")


def check(client: Client, call: MapCall, stage: MapStage, waiting: Callable[[str], object]) -> work.Versions:
    """Check that one worker can import the function and set it up. Raises UserError if it cannot.

    Return the versions of the function's code. If this machine has that code, too, the worker must have the same.
    `waiting`: called repeatedly until the result arrives. Its argument is what `missing_tags` returns.
    """
    run, own = [call.id, call.queue, busy_maps(client)], stage.expected
    work.pin(dict(stage.versions), own)
    future = client.submit(work.CHECK, stage.fn, stage.batched, stage.form, run, own, requires=stage.requires)
    try:
        while not future.done():
            waiting(missing_tags(client, stage.requires))
            with contextlib.suppress(TimeoutError):
                future.exception(PROGRESS_S)
        problem, versions, warning = future.result()
    except TaskFailed as error:
        if error.kind == failures.NOT_FOUND:
            raise UserError(error.message) from error
        raise UserError(f"{stage.fn!r} cannot be set up on a worker: {error.kind}: {error.message}") from error
    except BaseException:
        future.cancel()
        raise
    if problem:
        raise UserError(problem)
    for text in filter(None, (warning, _variables_warning(stage.fn))):
        say(text)
    return dict(versions)


def _variables_warning(fn: str) -> str:
    module, _, name = fn.rpartition(":")
    file = Path(module) if module.endswith(".py") else next(places(module, (".",)), None)
    if variables.unseen and file and file.is_file():
        return variables.unseen_warning(name, FileGlobals(file.read_bytes()).code_for(name))
    return ""


def missing_tags(client: Client, requires: dict[str, float]) -> str:
    """Return '' if a connected worker has all required tags. Otherwise return the requirements as text, e.g. 'gpu=1'."""
    if not requires:
        return ""
    try:
        offered = [row["tags"] for row in client.ask("workers") if row["connected"]]
    except TimeoutError:  # The coordinator is restarting, so the tags are unknown.
        return ""
    if any(all(tags.get(tag, 0.0) >= amount for tag, amount in requires.items()) for tags in offered):
        return ""
    return " ".join(f"{tag}={amount:g}" for tag, amount in requires.items())


def _explained(chunks: Iterator[list[Any]], failure: Callable[[], str]) -> Iterator[list[Any]]:
    try:
        yield from chunks
    except PlesioError:
        raise
    except Exception as error:  # The libraries that read the formats raise many types of exceptions.
        raise UserError(f"{failure()}: {error}") from error


class _Run:
    """One call of `map_records`. It continues where an earlier, interrupted call stopped."""

    def __init__(self, client: Client, source: Input, output: Output, progress: Callable[[Progress], object] | None) -> None:
        self.client = client
        self.source = source
        self.output = output
        self.progress = progress
        self.resumed_from = self.read = output.completed.records
        self._pace = Pace(time.monotonic(), self.resumed_from)
        self._reported_s = 0.0

    def checked(self, call: MapCall, pinned: tuple[work.Versions, ...]) -> MapCall:
        """Check the functions, and return the call with the versions of their code. `pinned`: the versions used so far."""
        stages = [
            msgspec.structs.replace(stage, versions=pinned[n], expected=versions_here(stage.fn))
            for n, stage in enumerate(call.stages)
        ]
        for stage in stages:
            work.pin(stage.versions, check(self.client, call, stage, self.report))
        return msgspec.structs.replace(call, stages=tuple(stages))

    def retry(self, call: MapCall, sort_by_length: bool) -> None:
        """Compute the failed records of a finished output again. The output changes only after all of them were tried."""
        with self.output.replacing():
            try:
                self.client.queue(call.queue).remove(timeout=None)
                indices = retries.dead_indices(self.output)
                retries.merge(self.output, indices, self._outcomes(call, indices, sort_by_length))
            finally:
                self._clean_up(call)

    def _clean_up(self, call: MapCall) -> None:
        with contextlib.suppress(PlesioError, TimeoutError):
            self.client.queue(call.queue).remove(timeout=2.0)

    def _outcomes(self, call: MapCall, indices: list[int], sort_by_length: bool) -> Iterator[retries.Outcome]:
        tasks, pace, done, dead = TasksInFlight(self.client, call), Pace(time.monotonic(), 0), 0, 0
        chunks = self._explained(retries.read_records(self.source, indices, call.batch, self.output.completed.next))
        for span in tasks.run(cut(chunks, 0, Position, call.batch, sort_by_length, tasks.batches_per_task)):
            if span is not None:
                done, dead = done + span.count, dead + len(span.dead)
            if self.progress is not None:
                rate, left_s = pace.measure(time.monotonic(), done, len(indices))
                self.progress(Progress(done, dead, done / len(indices), rate, left_s))
            if span is not None:
                yield from retries.outcomes_of(span)

    def execute(self, call: MapCall, sort_by_length: bool) -> None:
        """Call the functions on all remaining records, and write the results. Results written before an error are kept."""
        tasks, output = TasksInFlight(self.client, call), self.output
        output.begin()
        self._pace = Pace(time.monotonic(), self.resumed_from)  # without the wait for a worker and its setup
        try:
            self.client.queue(call.queue).remove(timeout=None)  # An earlier, killed run may have left tasks in the pool.
            chunks = self._explained(self.source.read(output.completed.next, call.batch))
            spans = cut(chunks, self.resumed_from, self._position, call.batch, sort_by_length, tasks.batches_per_task)
            for span in tasks.run(spans):
                if span is not None:
                    output.write(span.out, span.dead, span.count, span.next)
                self.report()
            output.end()
            self.report(last=True)
        finally:
            output.close()
            self._clean_up(call)

    def _explained(self, chunks: Iterator[list[Any]]) -> Iterator[list[Any]]:
        """Yield lists of records from the input. Raises UserError if a record cannot be read."""
        return _explained(chunks, lambda: f"{self.source.current_path} cannot be read after record {self.read} of the input")

    def _position(self, records: int) -> Position:
        self.read = records
        return self.source.position(records)

    def report(self, lacks: str = "", last: bool = False) -> None:
        """Report the progress, at most every PROGRESS_S seconds. `lacks`: see Progress. `last`: do not skip this report."""
        now_s = time.monotonic()
        if self.progress is None or (now_s - self._reported_s < PROGRESS_S and not last):
            return
        self._reported_s = now_s
        records, fraction = self.output.records, 1.0 if last else self.source.fraction()
        total = self.read / fraction if fraction else None
        rate, left_s = self._pace.measure(now_s, records, total)
        if total and not last:  # the input is read far ahead of the results
            fraction = records / total
        self.progress(Progress(records, self.output.dead, fraction, rate, left_s, lacks))
