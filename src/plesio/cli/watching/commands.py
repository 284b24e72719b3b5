"""`plesio log`, `plesio report`, `plesio top` and `plesio web`. Heavy imports stay inside functions."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from plesio import permissions
from plesio.cli.options import AsJson, Tls, check_folder, check_local, watch_tls
from plesio.cli.output import print_json, say
from plesio.cli.watching import page
from plesio.core.refusals import printable_lines
from plesio.errors import PlesioError, UserError
from plesio.web.page import access

AT_HELP = "For a pool: only the events in the given minute, second or hour, e.g. 14:03, 14:03:20 or '2026-11-21 14'."
HTTPS_HELP = "CERT,KEY: serve HTTPS. `plesio cert` makes the files."
RUN_TOKEN_HELP = "A copy of the run's token file. Needed with HOST:PORT."
LINK_HELP = "Start nothing; print a new link for the page that runs for FOLDER."
READ_ONLY_HELP = "The link permits only watching, and not retrying or cancelling tasks."


def log(
    where: Annotated[str, typer.Argument(metavar="FOLDER", help="Folder of a run or a pool, or URL of a run.")],
    task: Annotated[str | None, typer.Option(help="For a pool: only the events of this task, e.g. 3-17.")] = None,
    at: Annotated[str | None, typer.Option(help=AT_HELP)] = None,
) -> None:
    """Print what happened in a run or a pool, one line for each event.

    Example: plesio log runs/pool --task 3-17
    """
    folder, remote = Path(where), "://" in where
    if not remote:
        check_folder(folder, "a run's folder or a pool's", "journal.db", "events.jsonl", "store")
    if remote or (folder / "events.jsonl").exists():
        if task or at:
            raise typer.BadParameter("--task and --at only work for the folder of a pool")
        from plesio.training.remote.commands import log_lines
        from plesio.training.reports.log import lines

        print(printable_lines("\n".join(log_lines(where, say) if remote else lines(folder))))
    else:
        from plesio.pool.history import read_history

        print("\n".join(read_history(folder, task, at)))


def report(folder: Annotated[str, typer.Argument(help="Folder or URL of the run.")]) -> None:
    """Rebuild a run's summary.json, trace.json and report.html. For a URL, write them to a temporary folder."""
    from plesio.training.remote.commands import fetch_history
    from plesio.training.reports.report import write_results

    run_dir = fetch_history(folder, say) if "://" in folder else Path(folder)
    check_folder(run_dir, "a run's folder", "journal.db", "events.jsonl")
    _, trouble = write_results(run_dir)
    if trouble:
        raise PlesioError(trouble)
    print(run_dir / "report.html")


def top(
    target: Annotated[
        str | None, typer.Argument(help="HOST:PORT or folder of a run. Default: the newest run.")
    ] = None,
    token_file: Annotated[Path | None, typer.Option(help=RUN_TOKEN_HELP)] = None,
    tls: Tls = None,
    runs: Annotated[Path, typer.Option(help="Folder that holds all runs.")] = Path("runs"),
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per update.")] = False,
    once: Annotated[bool, typer.Option("--once", help="Print one update and exit.")] = False,
) -> None:
    """Show a live table of a run, until the run ends or Ctrl-C.

    It works from any machine that can reach the run, and does not affect the run.
    Example: plesio top trainer:7700 --token-file token
    """
    from plesio.cli.top import show

    show(target, token_file, runs, as_json, once, tls)


def web(
    folder: Annotated[Path, typer.Argument(help="A folder of runs, or the folder of one run or pool.")] = Path("runs"),
    listen: Annotated[str | None, typer.Option(help=page.LISTEN_HELP)] = None,
    tls: Annotated[str | None, typer.Option(help=HTTPS_HELP, callback=watch_tls)] = None,
    link: Annotated[bool, typer.Option("--link", help=LINK_HELP)] = False,
    read_only: Annotated[bool, typer.Option("--read-only", help=READ_ONLY_HELP)] = False,
    as_json: AsJson = False,
) -> None:
    """Show the runs, pools and served models of a folder in the browser, until Ctrl-C.

    Example: plesio web runs/
    """
    check_local(folder)
    if not folder.is_dir():
        raise UserError(f"{folder} is not a folder; name the one that holds your runs, or start a run first")
    permissions.check(folder)
    role = access.WATCH if read_only else access.OPERATE
    if not link:
        _serve_page(folder, listen, tls, role, as_json)
    elif listen or tls:
        raise UserError("--link starts no page, so it takes neither --listen nor --tls; omit them")
    elif as_json:
        print_json({"links": page.new_links(folder, role)})
    else:
        print("\n".join(page.new_links(folder, role)))


def _serve_page(folder: Path, listen: str | None, tls: str | None, role: str, as_json: bool) -> None:
    listener = page.listen(True, listen, "--listen")
    assert listener is not None
    import asyncio

    from plesio.web.page.main import serve
    from plesio.wire.tls import load

    files, places = load(tls, serves=True).text if tls else "", (str(folder),)
    views = [view for view, file in (("run", "run.json"), ("pool", "lock")) if (folder / file).is_file()]
    home = page.home_of(views[0], folder) if views else "view=runs"
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
        if not os.access(folder, os.W_OK):  # the key then lasts only as long as this command
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="plesio-page-")))
        settings = page.settings_of(listener, folder, files, runs=places, pools=places, models=places, home=home)
        link = page.announce(listener, folder, settings, os.getpid(), role)
        say("Ctrl-C ends it")
        if as_json:
            print_json({"links": [link]})
        listener.detach()
        asyncio.run(serve(settings))
