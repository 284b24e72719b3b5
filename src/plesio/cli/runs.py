"""`plesio runs` and `plesio run --on`: training runs that a pool hosts."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from plesio.cli.options import AsJson, open_client, pool_command, read_amounts, writing_to
from plesio.cli.output import print_json, say, show_record, show_rows
from plesio.errors import PlesioError, TaskCancelled, UserError

if TYPE_CHECKING:
    from plesio.pool.client import Client, Future
    from plesio.training.core.spec import RunSpec

app = typer.Typer(help="List, show, stop, resume and fetch the training runs of a pool.", no_args_is_help=True)
RUN = ("run", "state", "tokens", "until", "learners", "live", "loss", "held_out", "priority", "error")
Name = Annotated[str, typer.Argument(help="Name of the run. `plesio runs ls` lists them.")]
POLL_S, PROGRESS_S = 2.0, 5.0


@app.command()
@pool_command
def ls(client: Client, as_json: AsJson = False) -> None:
    """List all runs of a pool, the newest last."""
    from plesio.runs import requests

    show_rows("runs", requests.rows(client), RUN, as_json)


@app.command()
@pool_command
def show(client: Client, name: Name, as_json: AsJson = False) -> None:
    """Show everything that the pool knows about one run."""
    from plesio.runs import requests

    show_record(requests.show(client, name), as_json)


@app.command()
@pool_command
def stop(client: Client, name: Name) -> None:
    """Commit the finished work of a run, then stop the run. `plesio runs resume` continues it."""
    from plesio.runs import requests

    requests.stop(client, name)
    say(f"run {name} is stopping")


@app.command()
@pool_command
def resume(client: Client, name: Name, as_json: AsJson = False) -> None:
    """Continue a run that was stopped or has failed, and print its progress. Ctrl-C ends only the printing."""
    from plesio.runs import requests

    resumed = requests.resume(client, name)
    say(f"run {name} continues with the code that it was started with; for a changed script, start a new run")
    follow(client, name, resumed, as_json)


@app.command()
@pool_command
def fetch(
    client: Client,
    name: Name,
    out: Annotated[Path | None, typer.Option(help="Folder to copy to. Default: runs/NAME.")] = None,
    as_json: AsJson = False,
) -> None:
    """Copy the files of a run (model, report, journal, logs) to this machine."""
    from plesio.runs import requests

    into = out or Path("runs") / name
    if out is None and any(path.is_file() for path in into.rglob("*")):
        raise UserError(f"{into} exists already; choose another folder with --out")
    with writing_to(into, "choose another folder with --out"):
        size = requests.fetch(client, name, into, lambda file, size: say(f"{file}: {size} bytes"))
    say(f"run {name} is in {into}")
    if as_json:
        print_json({"run": name, "folder": str(into), "bytes": size})


def start(
    spec: RunSpec, on: str, token_file: Path | None, tls: str | None, priority: int,
    require: list[str] | None, detach: bool, as_json: bool,
) -> None:  # fmt: skip
    """Submit a run to a pool and, unless `detach` is true, print its progress until it ends.

    `on`: HOST:PORT of the pool, or the folder of a pool on this machine. Raises UserError if an option is wrong.
    """
    from plesio.pool.address import running_pool
    from plesio.runs import requests
    from plesio.training.reports.log import plural
    from plesio.wire import token_file as tokens

    requires = read_amounts(require, "--require")
    to = on if on.rpartition(":")[2].isdecimal() else None
    with open_client(to, token_file, tls, Path(on)) as client:
        if token_file is None and (local := running_pool(Path(on))) is not None:
            token_file = Path(local.token_file)
        future = requests.start(client, spec, priority, requires, tokens.read(token_file) if token_file else "", say)
        say(f"run {spec.run} is submitted to the pool, with {plural(spec.learners, 'learner')} and priority {priority}")
        if not detach:
            follow(client, spec.run, future, as_json)
        elif as_json:
            print_json({"run": spec.run, "task": future.name})


def follow(client: Client, run: str, future: Future, as_json: bool) -> None:
    """Print the progress of a run until it ends. Raises PlesioError if the run fails."""
    from plesio.runs import requests
    from plesio.runs.storage import error_text

    shown, shown_s = "", 0.0
    hangs: dict[str, str] = {}  # learner -> message
    try:
        while not future.done():
            try:
                row = requests.show(client, run)
            except TimeoutError:
                if shown != (shown := "unknown"):
                    say(f"the pool does not answer; still waiting for run {run}, which may be going on")
                continue
            known, hangs, words = hangs, row.get("hangs", {}), _progress(row)
            for name in sorted(hangs.keys() - known.keys()):
                say(hangs[name])
            new_state = words.split(":")[0] != shown.split(":")[0]
            if new_state or (words != shown and time.monotonic() - shown_s > PROGRESS_S):
                shown, shown_s = words, time.monotonic()
                say(f"run {run} is {words}")
            with contextlib.suppress(TimeoutError):
                future.exception(POLL_S)
    except KeyboardInterrupt:
        say(f"run {run} continues; see `plesio runs show {run}`, or stop it with `plesio runs stop {run}`")
        raise typer.Exit(130) from None
    error = future.exception()
    if isinstance(error, TaskCancelled):
        say(f"run {run} was stopped; continue it with `plesio runs resume {run}`")
        raise typer.Exit(1)
    if error is not None:
        raise PlesioError(error_text(error))
    row = future.result()
    say(f"run {run} is {_progress(row)}; copy its model and report with `plesio runs fetch {run}`")
    for text in row.get("warnings", ()):
        say(f"warning: {text}")
    if as_json:
        print_json(row)
    if late := row.get("failed_after_training"):
        raise PlesioError(f"the run's model is complete, but the script of {', '.join(late)} has failed after the training")


def _progress(row: dict[str, Any]) -> str:
    from plesio.training.reports.log import plural

    if row.get("tokens") is None:
        return f"{row['state']}"
    until = f" of {row['until']}" if row.get("until") else ""
    done, total = row.get("units") or (0, 0)
    units = f", {done} of {total} units" if total else ""
    loss = f", loss {row['loss']:.3f}" if row.get("loss") is not None else ""
    held_out = f", held-out loss {row['held_out']:.3f}" if row.get("held_out") is not None else ""
    return f"{row['state']}: {row['tokens']}{until} tokens{units}, {plural(row['live'], 'learner')}{loss}{held_out}"
