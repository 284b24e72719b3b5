"""`plesio top`: the live table of a run, over the network or from the files of a run on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from plesio import permissions
from plesio.cli.options import check_folder, missing_token, read_address
from plesio.cli.output import print_json, say
from plesio.cli.table import LiveTable
from plesio.errors import UserError
from plesio.training.launch import run_lock
from plesio.training.protocol import Status
from plesio.training.remote.owners import is_shared
from plesio.training.reports.follow import RunFolder
from plesio.training.viewer import Target, Viewer
from plesio.wire import token_file as tokens
from plesio.wire.tls import load

POLL_S = 0.5
START_S = 5.0  # if a run has written nothing after so many seconds, the command ends with an error
QUIET_S = 10.0  # a run that has written nothing new for so many seconds was probably stopped


class Screen:
    """Shows the status of a run on stdout: as a live table, or as a line of JSON for each update."""

    def __init__(self, title: str, as_json: bool) -> None:
        self.table = None if as_json else LiveTable(title, stderr=False)
        self.newest: Status | None = None

    def __enter__(self) -> Screen:
        if self.table is not None:
            self.table.__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        """Print the newest table so that it stays on the screen."""
        if self.table is not None:
            self.table.__exit__(*error)
            if self.newest is not None:
                self.table.keep(self.newest)

    def show(self, status: Status, last: bool = False) -> None:
        """Show a new status. `last`: whether it is the last one. If so, print no table here: `__exit__` prints it."""
        self.newest = status
        if self.table is None:
            print_json(as_record(status, time.time()))
        elif not last:
            self.table.show(status)

    def say(self, words: str) -> None:
        """Print a line that stays on the screen, above the table."""
        if self.table is not None:
            self.table.say(words)
        else:
            say(words)


def as_record(status: Status, unix_s: float) -> dict[str, Any]:
    """Return a status as a dictionary for JSON. Numbers that are not finite become null."""
    record = msgspec.structs.asdict(status)
    record["learners"] = [_finite(msgspec.structs.asdict(x)) for x in status.learners]
    record["losses"] = [[number, loss if math.isfinite(loss) else None] for number, loss in status.losses]
    found: dict[str, Any] = msgspec.to_builtins({"unix_s": unix_s, **record})
    return found


def _finite(record: dict[str, Any]) -> dict[str, Any]:
    """Replace numbers that are not finite by None, also in the dictionary of logged values."""
    return {
        k: _finite(v) if isinstance(v, dict) else None if isinstance(v, float) and not math.isfinite(v) else v
        for k, v in record.items()
    }


def show(
    target: str | None, token_file: Path | None, runs: Path, as_json: bool, once: bool, tls: str | None = None
) -> None:
    """Show a run until it is finished or Ctrl-C. `target`: HOST:PORT, a run's folder, or None for the newest run."""
    if target is not None and is_shared(target):
        raise UserError(
            "this URL has only a run's saved files, and no live status; use `plesio top HOST:PORT --token-file FILE`, "
            "`plesio top` on the run's machine, or `plesio log URL`"
        )
    try:
        if target is None or Path(target).is_dir():
            run_dir = newest_run(runs) if target is None else Path(target)
            check_folder(run_dir, "a run's folder", "events.jsonl", "run.json")
            with Screen(f"{run_dir}", as_json) as screen, contextlib.suppress(KeyboardInterrupt):
                follow(run_dir, screen, once)
            return
        if ":" not in target:
            raise UserError(f"{target!r} is neither a run's folder nor HOST:PORT; list the runs with `ls {runs}`")
        host, port = read_address(target, "the run")
        if token_file is None:
            raise missing_token(f"the run at {target}")
        where = Target(host, port, tokens.read(token_file), load(tls) if tls else None)
        with Screen(f"the run at {target}", as_json) as screen:
            asyncio.run(watch(where, screen, once))
    except BrokenPipeError:  # the program that read our output has ended, e.g. `plesio top | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def newest_run(runs: Path) -> Path:
    """Return the folder of the run that was started or resumed last. Raises UserError if there is none."""
    found = permissions.folders_with("run.json", runs)
    if not found:
        raise UserError(f"there is no run in {runs}; give the folder of a run, or its HOST:PORT with --token-file")
    return max(found, key=lambda folder: ((folder / "run.json").stat().st_mtime, folder.name))


def follow(run_dir: Path, screen: Screen, once: bool) -> None:
    """Show a run from its files until it has ended. Raises UserError if the run has written nothing after START_S."""
    folder, until_s, quiet = RunFolder(run_dir), time.monotonic() + START_S, False
    resume = run_lock.resume_command(run_dir)
    while True:
        abandoned = run_lock.is_abandoned(run_dir)  # first, because the run may finish while its files are read
        status = folder.status(time.time())
        if status is not None:
            last = once or bool(status.finished) or abandoned
            screen.show(status, last)
            if abandoned and not status.finished:
                screen.say(f"the run was stopped or has crashed; continue it with `{resume}`")
            if last:
                return
        elif time.monotonic() > until_s:
            raise UserError(f"the run in {run_dir} has written nothing yet; see its logs in {run_dir / 'logs'}")
        was_quiet, quiet = quiet, status is not None and time.time() - folder.written_unix_s > QUIET_S
        if quiet and not was_quiet:
            screen.say(f"nothing new for {QUIET_S:.0f} s; if the run was stopped, continue it with `{resume}`")
        time.sleep(POLL_S)


async def watch(target: Target, screen: Screen, once: bool) -> None:
    """Show a run over the network until it is finished or a signal arrives."""
    broken: list[BrokenPipeError] = []

    def on_status(status: Status) -> None:
        last = once or bool(status.finished)
        try:
            screen.show(status, last)
        except BrokenPipeError as error:
            broken.append(error)
        if last or broken:
            viewer.stop()

    viewer = Viewer(target, on_status, screen.say)
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, viewer.stop)
    await viewer.run()
    if broken:
        raise broken[0]
