"""Options that several commands share, the functions that read their values, and how a command finds its pool.

Imports nothing heavy, so that `plesio --help` stays fast.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import re
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from plesio import permissions
from plesio.errors import UserError, WireError
from plesio.pool.core.options import MAX_PRIORITY
from plesio.wire.addresses import is_loopback, split

if TYPE_CHECKING:
    from plesio.pool.client import Client

POOL = Path("runs/pool")
SHORT_HELP = {"help_option_names": ["--help", "-h"]}
TLS_HELP = "CERT,KEY,CA: encrypt and authenticate every connection. `plesio cert` makes the files."


def watch_tls(text: str | None) -> str | None:
    """The callback of --tls: warn, as long as the command runs, if the certificates expire soon."""
    if text:
        from plesio.wire.tls import watch

        watch(text)
    return text


TO_HELP = "HOST:PORT of a pool on another machine; with a standby, HOST:PORT,HOST:PORT. Needs --token-file."
To = Annotated[str | None, typer.Option("--to", help=TO_HELP)]
TokenFile = Annotated[Path | None, typer.Option(help="A copy of the pool's token file. Only with --to.")]
Tls = Annotated[str | None, typer.Option(help=TLS_HELP, callback=watch_tls)]
Folder = Annotated[Path, typer.Option("--dir", help="Folder of a pool on this machine.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object on stdout.")]
TAG_HELP = "What this machine has for all its tasks together, e.g. gpu=1. Repeat for more."
Tags = Annotated[list[str] | None, typer.Option("--tag", help=TAG_HELP)]
REQUIRE_HELP = "How much of a worker's tag each task uses, e.g. gpu=1. Repeat for more."
Requires = Annotated[list[str] | None, typer.Option("--require", help=REQUIRE_HELP)]
_OR = "Default: the value in @plesio.task, or"
TaskQueue = Annotated[str | None, typer.Option(help=f"The pool's queue in which a task waits. {_OR} `default`.")]
PRIORITY_HELP = f"Tasks with a higher priority start earlier. {_OR} 0."
TaskPriority = Annotated[int | None, typer.Option(help=PRIORITY_HELP, min=-MAX_PRIORITY, max=MAX_PRIORITY)]
TaskTimeout = Annotated[float | None, typer.Option(help=f"Seconds for one attempt; 0 is no limit. {_OR} 0.", min=0)]
RETRIES_HELP = f"Number of retries for a task that raises or times out. {_OR} 0."
TaskRetries = Annotated[int | None, typer.Option(help=RETRIES_HELP, min=0)]
MemoryMb = Annotated[int, typer.Option(help="Kill a slot's process that uses more MiB than this. 0: no limit.", min=0)]
STORE_HELP = (
    "postgresql://USER@HOST:PORT/DATABASE: keep the journal in this database, so that a standby on another machine can "
    "take over. See docs/guides/standby.md."
)
StoreUrl = Annotated[str | None, typer.Option("--store", envvar="PLESIO_STORE", help=STORE_HELP)]
Standby = Annotated[bool, typer.Option("--standby", help="With --store: take over when the leading machine fails.")]
RANKS_HELP = "How many processes each learner has; they divide the model. See docs/guides/large-models.md."
RANK_HELP = "With --ranks: start only this rank here, and the others with `plesio join`. Repeat for more."
OwnRanks = Annotated[list[int] | None, typer.Option("--rank", help=RANK_HELP)]
FRAGMENT_HELP = "A copy of RUN/synchronizer-token: also synchronize the fragments of this machine's ranks here."
SynchronizerToken = Annotated[Path | None, typer.Option(help=FRAGMENT_HELP)]


def pool_command(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command: add the options that name a pool, and pass a client of that pool as the first argument."""

    def run(
        *, to: To = None, token_file: TokenFile = None, tls: Tls = None, folder: Folder = POOL, **options: Any
    ) -> None:
        with open_client(to, token_file, tls, folder) as client:
            command(client, **options)

    del command.__annotations__["client"]  # typer evaluates annotations, but the class Client is not imported yet
    _, *own = inspect.signature(command, eval_str=True).parameters.values()
    *shared, _ = inspect.signature(run, eval_str=True).parameters.values()
    last = [own.pop()] if own and own[-1].name == "as_json" else []
    parameters = [p.replace(kind=inspect.Parameter.KEYWORD_ONLY) for p in (*own, *shared, *last)]
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # typer reads the options here
    run.__name__, run.__doc__ = command.__name__, command.__doc__
    return run


@contextlib.contextmanager
def open_client(to: str | None, token_file: Path | None, tls: str | None, folder: Path) -> Iterator[Client]:
    """Yield a client of the pool at address `to` or, if that is None, of the pool in `folder`."""
    from plesio.pool.client.embedded import attach

    check_local(folder)
    try:
        with client_maker(to, token_file, tls, "--to", lambda: attach(folder))() as client:
            yield client
    except TimeoutError as error:
        raise WireError(str(error)) from error


def client_maker(
    to: str | None, token_file: Path | None, tls: str | None, option: str, local: Callable[[], Client]
) -> Callable[[], Client]:
    """Return a function that connects to the pool at address `to`. If `to` is None, return the function `local`.

    `option`: the name of the command-line option that sets `to`, e.g. '--on'. `local`: connects to a pool on this machine.

    Raises UserError if `to` is given without `token_file`, or if `token_file` or `tls` is given without `to`.
    """
    if to is None:
        if token_file is not None or tls is not None:
            raise UserError(
                f"--token-file and --tls are for a pool on another machine; name it with {option} HOST:PORT"
            )
        return local
    if token_file is None:
        raise missing_token(f"the pool at {to}")
    from plesio.pool.client import connect

    return lambda: connect(to, token_file=str(token_file), tls=tls or "")


def missing_token(what: str) -> UserError:
    """Return the error for a missing --token-file. `what`: the pool or run on another machine that needs it."""
    return UserError(f"{what} requires a token; copy the token file from its machine and name it with --token-file")


def check_local(folder: Path) -> None:
    """Raise UserError if the user has given a URL in place of a local folder. `Path` has turned its '//' into '/'."""
    if re.match(r"[a-z][a-z0-9]+:/", str(folder)):
        raise UserError(
            "this option needs a folder on this machine, not a URL; a URL works with `plesio run --dir URL`, and then with "
            "`plesio resume`, `plesio log` and `plesio report`"
        )


def check_folder(folder: Path, kind: str, *files: str) -> None:
    """Raise UserError if the folder is planted, or has none of `files`. `kind`: what it should be, e.g. "a run's folder"."""
    permissions.check(folder)
    if not any((folder / name).exists() for name in files):
        raise UserError(f"{folder} is not {kind} (it has no {files[0]}); list the folders with `ls {folder.parent}`")


@contextlib.contextmanager
def writing_to(folder: Path, advice: str) -> Iterator[None]:
    """Refuse a URL or a planted path. Turn an OSError in the `with` block into a UserError that ends with `advice`."""
    check_local(folder)
    permissions.check(folder)
    try:
        yield
    except TimeoutError:  # a subclass of OSError, but it comes from the network, not from the folder
        raise
    except OSError as error:
        raise UserError(f"cannot write to {folder}: {error.strerror}; {advice}") from error


def read_address(text: str, what: str) -> tuple[str, int]:
    """Return (host, port) from HOST:PORT. Raises UserError for other text. `what`: the text's source, e.g. '--join'."""
    host, _, port = text.rpartition(":")
    if "://" in host or not host or not port.isdigit() or int(port) > 65534:
        raise UserError(f"{what} {text!r} is not HOST:PORT, e.g. trainer:7700")
    if "," in host:
        split(host, int(port))
    elif what == "--listen" and "localhost" not in host and not is_loopback(host):
        with contextlib.suppress(OSError, UnicodeError):
            if is_loopback(found := socket.gethostbyname(host)):  # Debian's /etc/hosts has such a line for the own name
                raise UserError(
                    f"--listen {text}: on this machine, {host!r} means {found}, so other machines could not connect; "
                    f"write --listen 0.0.0.0:{port} or the machine's IP address, or correct /etc/hosts"
                )
    return host.removeprefix("[").removesuffix("]"), int(port)


def read_every(text: str | None) -> int | Literal["auto"] | None:
    """Read the option --every. Raises UserError unless it is 'auto' or a number of steps."""
    if text is None or text == "auto":
        return None if text is None else "auto"
    if not (text.isascii() and text.isdigit() and int(text)):
        raise UserError(f"'--every {text}' needs a whole number of at least 1, or 'auto'")
    return int(text)


def check_region(name: str) -> str:
    """Return the value of --region. Raises UserError if it is no valid name."""
    if name and not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,59}", name):
        raise UserError(f"--region {name!r} is not valid; choose up to 60 letters, digits, '.', '_' or '-', e.g. eu")
    return name


def read_amounts(words: list[str] | None, what: str) -> dict[str, float]:
    """Read tags such as 'gpu=1' ('gpu' alone means 1). Raises UserError for other words. `what`: the option's name."""
    amounts = {}
    for word in words or []:
        name, given, amount = word.partition("=")
        try:
            amounts[name] = float(amount) if given else 1.0
        except ValueError:
            name = ""
        if not name or name.startswith("@") or not 0 <= amounts[name] < float("inf"):
            rules = "the name must not begin with @, and the number must be finite and at least 0"
            raise UserError(f"{what} {word!r} is not NAME=NUMBER, e.g. gpu=1; {rules}")
    return amounts


def read_value(word: str) -> Any:
    """Read a word as JSON; return the word itself if it is not JSON."""
    try:
        return json.loads(word)
    except ValueError:
        return word


def read_kwargs(text: str) -> dict[str, Any]:
    """Read the JSON object that --kwargs gives. Raises UserError for any other text."""
    value = read_value(text)
    if not isinstance(value, dict):
        raise UserError(f"--kwargs {text!r} is not a JSON object; write one such as '{{\"b\": 2}}'")
    return value
