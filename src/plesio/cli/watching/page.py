"""Starts the live page, alone or beside a command, and makes its links. Heavy imports stay inside functions."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlencode

import msgspec
import typer

from plesio import extras, permissions
from plesio.cli.listeners import open_listener, url_of_listener
from plesio.cli.options import read_address
from plesio.cli.output import say
from plesio.errors import PlesioError, PortInUse, UserError
from plesio.pool.address import start_ticks
from plesio.processes import logs
from plesio.training.reports.files import replace
from plesio.web.page import access
from plesio.web.page.settings import PageSettings, shown_name
from plesio.wire import token_file as tokens
from plesio.wire.addresses import is_loopback

DEFAULT_ADDRESS = ("127.0.0.1", 7770)
KEY_FILE, ADDRESS_FILE = "page-key", "page.{pid}.{host}.json"  # several pages can show one folder
QUIET_S = 1.5  # the command says nothing of a shorter wait for its page
WAIT_VARIABLE = "PLESIO_PAGE_WAIT_S"  # replaces PageSettings.open_s
LISTEN_HELP = "[HOST:]PORT of the live page. Default: 127.0.0.1:7770, or another port if that is in use."
WEB_HELP = "Show a live page in the browser; see docs/guides/live-page.md. Needs `pip install 'plesio\\[http]'`."
Web = Annotated[bool, typer.Option("--web", help=WEB_HELP)]
WebListen = Annotated[str | None, typer.Option(help=f"{LISTEN_HELP} Implies --web.")]


class RunningPage(msgspec.Struct, frozen=True):
    """The content of ADDRESS_FILE. `pid` and `started` (clock ticks since boot) identify the page's process."""

    url: str
    pid: int
    started: int
    salt: str  # see `access.process_key`


def listen(wanted: bool, address: str | None, option: str = "--web-listen") -> socket.socket | None:
    """Open the page's port; return None if no page is wanted. Raises UserError if the page could not work."""
    if not wanted and address is None:
        return None
    extras.require("the live page", "http", "fastapi", "uvicorn")
    if address is not None:
        return open_listener(read_address(address if ":" in address else f"127.0.0.1:{address}", option), option)
    try:
        return open_listener(DEFAULT_ADDRESS, option)
    except PortInUse:
        return open_listener((DEFAULT_ADDRESS[0], 0), option)


def settings_of(listener: socket.socket, folder: Path, tls: str, **shown: Any) -> PageSettings:
    """Return the settings of a page that keeps its key in `folder`. Raises UserError. `shown`: see PageSettings."""
    salt, command = secrets.token_hex(16), shlex.join(["plesio", "web", "--link", str(folder)])
    key = access.process_key(tokens.read_or_create(folder / KEY_FILE), salt)
    if wait := os.environ.get(WAIT_VARIABLE):
        if not re.fullmatch(r"\d+(\.\d+)?", wait):
            raise UserError(f"{WAIT_VARIABLE}={wait} is not valid; give a number of seconds")
        shown["open_s"] = float(wait)
    return PageSettings(key=key, salt=salt, listener=listener.fileno(), link_command=command, tls=tls, **shown)


def home_of(view: str, folder: Path) -> str:
    """Return the address of the view of the run or the pool in this folder."""
    return urlencode({"view": view, "name": shown_name(folder.resolve().name)})


def announce(listener: socket.socket, folder: Path, settings: PageSettings, pid: int, role: str) -> str:
    """Write the page's address to its folder, then print and return a link. Raises OSError."""
    url, host = url_of_listener(listener, bool(settings.tls)), listener.getsockname()[0]
    url = url.replace("//0.0.0.0:", f"//{socket.gethostname()}:").replace("//[::]:", f"//{socket.gethostname()}:")
    for path in _address_files(folder):
        if _running_page(path) is None:
            path.unlink(missing_ok=True)
    page = RunningPage(url, pid, start_ticks(pid), settings.salt)
    replace(folder / ADDRESS_FILE.format(pid=pid, host=socket.gethostname()), msgspec.json.encode(page))
    if not settings.tls and not is_loopback(host):
        say("warning: without --tls, the live page and its tokens cross the network unencrypted")
    link = _link(url, settings.key, role)
    say(f"live page: {link}\n        valid for {access.LINK_S // 60} minutes; for a new link: {settings.link_command}")
    return link


def new_links(folder: Path, role: str) -> list[str]:
    """Return a link for each page of this folder; if none runs, for those of its subfolders. Raises UserError."""
    for below in ("", "*/"):
        links = [
            _link(page.url, access.process_key(tokens.read(path.with_name(KEY_FILE)), page.salt), role)
            for path in _address_files(folder, below)
            if (page := _running_page(path)) is not None
        ]
        if links:
            return links
    raise UserError(f"no live page runs for {folder}; start one with `plesio web {folder}`")


def _address_files(folder: Path, below: str = "") -> list[Path]:
    """Return the files of this machine's pages. On a shared disk, the process ids of other machines say nothing."""
    return sorted(folder.glob(below + ADDRESS_FILE.format(pid="*", host=socket.gethostname())))


def _running_page(path: Path) -> RunningPage | None:
    try:
        page = msgspec.json.decode(permissions.read(path), type=RunningPage)
        return page if start_ticks(page.pid) == page.started else None
    except (OSError, msgspec.MsgspecError):
        return None


def _link(url: str, key: str, role: str) -> str:
    """The token is in the fragment, which a browser sends to no server."""
    return f"{url}/#token={access.issue(key, 'link', role, time.time())}"


@contextlib.contextmanager
def beside(listener: socket.socket | None, folder: Path, tls: str, **shown: Any) -> Iterator[str]:
    """Run the page in its own process during the `with` block. Yield its link, or '' if there is no page.

    If the page cannot start, tell the user, and run the block anyway.
    """
    log, process, link, failure = folder / "logs" / "page.log", None, "", ""
    if listener is not None:
        try:
            with socket.socket(fileno=listener.detach()) as shared:  # `listener` still reserves the other address family
                settings = settings_of(shared, folder, tls, **shown)
                process = _start(settings, log)
                link = announce(shared, folder, settings, process.pid, access.OPERATE)
        except (OSError, UnicodeError, UserError) as error:
            say(f"the live page cannot start ({error}); everything else goes on")
    try:
        yield link
    except (PlesioError, OSError) as error:
        failure = str(error)
        raise
    finally:
        if process is not None:
            _stop(process, log, failure, settings.open_s)
        if listener is not None:
            listener.close()


def beside_run(listener: socket.socket | None, run_dir: Path, tls: str) -> contextlib.AbstractContextManager[str]:
    """See `beside`. The page opens with this run, and also shows the runs beside it."""
    runs = str(run_dir), str(run_dir.parent)
    return beside(listener, run_dir, tls, runs=runs, own_run=runs[0], home=home_of("run", run_dir))


def _start(settings: PageSettings, log: Path) -> subprocess.Popen[bytes]:
    log.parent.mkdir(exist_ok=True)
    with logs.open_private(log) as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "plesio.web.page.main", str(os.getpid())], stdin=subprocess.PIPE, bufsize=0,
            stdout=output, stderr=output, pass_fds=[settings.listener], process_group=0,  # Ctrl-C is for the command
        )  # fmt: skip
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(settings) + b"\n")
    return process


def _stop(process: subprocess.Popen[bytes], log: Path, failure: str, open_s: float) -> None:
    if process.poll() is not None:
        say(f"the live page has ended too early; see {log}")
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(failure[:2000].encode(errors="replace"), QUIET_S)
        if process.poll() is None:
            say(f"waiting up to {open_s:g} s until the live page's tabs have the last state; Ctrl-C ends the wait")
            with contextlib.suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
                process.wait(open_s + 5.0 - QUIET_S)
    finally:
        process.kill()
        process.wait()
