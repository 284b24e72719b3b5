"""`plesio map`: apply a function to every record of an input."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from plesio.cli.options import POOL, TO_HELP, AsJson, Requires, Tls, client_maker, read_amounts
from plesio.cli.output import print_json, say
from plesio.errors import PlesioError, UserError

if TYPE_CHECKING:
    from plesio.batch import Progress, Summary
    from plesio.pool.client import Client

FN_HELP = "The function: package.module:name or path/to/script.py:name. Or a class with setup() and batch(records)."
INPUT_HELP = "A file, a folder, a URL, or - for stdin. Reads JSONL, CSV, Parquet, text, whole files and images."
FORMAT_HELP = "jsonl, text, csv, plain-tsv, parquet, files or images. Default: from the file's name; for stdin, jsonl."
BATCHED_HELP = "The function takes a list of records and returns a list of the same length."
SORT_HELP = "Put records of similar length into the same batch. The output keeps the input's order."
THEN_HELP = (
    "A second function, named in the same way as FN, that is applied to the results of FN. Both run at the same time."
)
THEN_REQUIRE_HELP = "A tag that workers must have to run the --then function. Repeat for more."
RETRY_HELP = "Compute the records in dead.jsonl again, and put their results into the output in order."
PART_HELP = "About how many records an output file holds. A file is also closed after a minute."
OUT_HELP = "Folder for the output: part-*.jsonl, dead.jsonl and manifest.jsonl."
FOLDER_HELP = "Folder of a pool on this machine; started if it is not running."
WORKERS_HELP = "How many tasks can run at once, if this command starts the pool. Default: one per core."

LINE_S = 5.0  # seconds between two lines of progress, if stderr is no terminal
Show = Callable[["Progress"], None]


def map_(
    fn: Annotated[str, typer.Argument(help=FN_HELP)],
    input: Annotated[str, typer.Argument(help=INPUT_HELP)],
    out: Annotated[Path, typer.Option(help=OUT_HELP)],
    then: Annotated[str | None, typer.Option(help=THEN_HELP)] = None,
    require: Requires = None,
    then_require: Annotated[list[str] | None, typer.Option(help=THEN_REQUIRE_HELP)] = None,
    batch: Annotated[int, typer.Option(help="How many records one task gets.", min=1)] = 64,
    batched: Annotated[bool, typer.Option("--batched", help=BATCHED_HELP)] = False,
    format: Annotated[str, typer.Option(help=FORMAT_HELP)] = "",
    sort_by_length: Annotated[bool, typer.Option("--sort-by-length", help=SORT_HELP)] = False,
    restart: Annotated[bool, typer.Option("--restart", help="Start over: delete the earlier output.")] = False,
    retry_failed: Annotated[bool, typer.Option("--retry-failed", help=RETRY_HELP)] = False,
    part_records: Annotated[int, typer.Option(help=PART_HELP, min=1)] = 100_000,
    workers: Annotated[int | None, typer.Option(help=WORKERS_HELP, min=1)] = None,
    to: Annotated[str | None, typer.Option("--on", help=TO_HELP)] = None,
    token_file: Annotated[Path | None, typer.Option(help="A copy of the pool's token file. Only with --on.")] = None,
    tls: Tls = None,
    folder: Annotated[Path, typer.Option("--dir", help=FOLDER_HELP)] = POOL,
    as_json: AsJson = False,
) -> None:
    """Apply a function to every record of INPUT.

    The output has each result exactly once and in order, even if workers die.
    To continue after an interruption, run the same command again.
    Exits with code 1 if every record fails.
    Example: plesio map embed.py:Embed texts.jsonl --out vectors --workers 4
    """

    def local() -> Client:
        from plesio.pool.client import connect

        return connect(folder=folder, workers=workers or 0)

    pool = client_maker(to, token_file, tls, "--on", local)
    if to is not None and workers is not None:
        raise UserError("--workers is only for a pool that this command starts; remove --workers or --on")
    if to is not None:
        _offer_current_folder(fn, then)
    execute(
        pool, as_json, fn=fn, input=input, out=out, then=then, requires=read_amounts(require, "--require"),
        then_requires=read_amounts(then_require, "--then-require"), batch=batch, batched=batched, format=format,
        sort_by_length=sort_by_length, restart=restart, retry_failed=retry_failed, part_records=part_records,
    )  # fmt: skip


def _offer_current_folder(*functions: str | None) -> None:
    """If the current folder has a function's module, let workers search it, and compare their copies with it."""
    from plesio.pool.worker import modules

    if any(any(modules.places(name.rpartition(":")[0], (".",))) for name in functions if name):
        modules.become_gateway()


def execute(pool: Callable[[], Client], as_json: bool, **options: Any) -> None:
    """Map the records, show the progress and print a summary. Ctrl-C exits with code 130 and keeps all written results."""
    import msgspec

    from plesio.batch import AllFailed, map_records

    try:
        with _progress_display() as show:
            summary = map_records(pool=pool, progress=show, **options)
    except AllFailed as error:
        summary = error.summary
    except KeyboardInterrupt:
        say(f"stopped; finished results are in {options['out']}; run the same command again to continue")
        raise typer.Exit(130) from None
    if as_json:
        print_json(msgspec.structs.asdict(summary))
    say(_summary_text(summary, options["out"]))
    if summary.records == summary.resumed_from > 0 and not summary.dead:
        say("nothing was computed; if you have changed the function, add --restart")
    if summary.parts and _has_only_nulls(options["out"]):
        say("all results in the first part are null; if you want results, let the function return them, and add --restart")
    if summary.dead:
        say(_first_error(options["out"]))
        say("add --retry-failed to compute only the failed records again, or --restart to compute all records again")
    if 0 < summary.dead == summary.records:
        advice = "" if options["batched"] else "; if it takes a list of records, add --batched"
        raise PlesioError(f"every record failed; check the input and the function{advice}")


def _has_only_nulls(out: Path) -> bool:
    from plesio.batch.folders import part_name

    with contextlib.suppress(OSError), (out / part_name(0)).open("rb") as file:
        return file.readline() == b"null\n" and all(line == b"null\n" for line in file)
    return False


def _first_error(out: Path) -> str:
    try:
        with (out / "dead.jsonl").open("rb") as file:
            row = json.loads(file.readline())
    except (OSError, ValueError):  # the user may have moved or emptied the file after an earlier run
        return f"{out / 'dead.jsonl'} no longer has the errors"
    return f"the first error, for record {row['index']}: {row['message']}"


def _summary_text(summary: Summary, out: Path) -> str:
    words = f"{summary.records:,} records in {summary.parts} part{'s' * (summary.parts != 1)} in {out}"
    if summary.records > summary.resumed_from:
        words += f", {summary.rate:,.0f} per second"
    if summary.resumed_from:
        words += f"; {summary.resumed_from:,} of them are from earlier runs"
    if summary.dead:
        words += f"; {summary.dead:,} failed, see {out / 'dead.jsonl'}"
    return words


@contextlib.contextmanager
def _progress_display() -> Iterator[Show]:
    """Show progress on stderr: as a bar on a terminal, else as a line every few seconds."""
    if not sys.stderr.isatty():
        yield _progress_lines()
        return
    from rich.console import Console
    from rich.progress import BarColumn, TextColumn
    from rich.progress import Progress as Bar

    columns = (BarColumn(), TextColumn("{task.percentage:3.0f}%"), TextColumn("{task.description}"))
    with Bar(*columns, console=Console(stderr=True), refresh_per_second=4) as bar:
        task = bar.add_task("connecting", total=None)

        def show(progress: Progress) -> None:
            total = None if progress.fraction is None else 1.0
            bar.update(task, total=total, completed=progress.fraction or 0.0, description=_progress_text(progress))

        yield show


def _progress_lines() -> Show:
    last_s = time.monotonic()

    def show(progress: Progress) -> None:
        nonlocal last_s
        if time.monotonic() - last_s > LINE_S:
            last_s = time.monotonic()
            say(_progress_text(progress))

    return show


def _progress_text(progress: Progress) -> str:
    if progress.lacks:
        return f"waiting for a worker with {progress.lacks}; start one with `plesio worker --tag`"
    if not progress.rate:
        return "waiting for the first results; anything that the function prints is in the workers' logs"
    words = [f"{progress.records:,} records", f"{progress.rate:,.0f} per second"]
    if progress.dead:
        words.append(f"{progress.dead:,} failed")
    if progress.fraction is not None:
        words.append(f"{progress.fraction:.0%} done")
    if progress.left_s is not None:
        words.append(f"about {_duration(progress.left_s)} left")
    return ", ".join(words)


def _duration(seconds: float) -> str:
    whole = max(0, round(seconds))
    if whole < 100:
        return f"{whole} s"
    return f"{whole // 60} min" if whole < 6000 else f"{whole // 3600} h {whole % 3600 // 60} min"
