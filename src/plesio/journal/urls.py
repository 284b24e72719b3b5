"""Finds the store of a journal: by its URL, or by the folder of its run or pool. A URL may contain a password."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import sys
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Literal, cast
from urllib.parse import quote, unquote, urlsplit

from plesio import extras, permissions, registry
from plesio.errors import UserError
from plesio.journal.store import Store
from plesio.wire import token_file

EMBEDDED = "journal.db"  # the journal in a folder that names no other store
POINTER = "store"  # the file in a folder that contains the URL of its journal; only its owner can read it
SCHEMES = ("postgresql://", "postgres://")


def open_store(url: str | Path, name: str = "", sync: Literal["normal", "full"] = "normal") -> Store:
    """Return the store at `url`, which the caller then opens. A path names an SQLite file; `sync` applies only to it.

    A database holds many journals. `?journal=NAME` in the URL chooses one; the default is `name`.
    """
    if "://" not in str(url):
        return cast(Store, registry.STORES.load("sqlite")(url, sync))
    check_url(str(url))
    return cast(Store, registry.STORES.load("postgres")(*split_name(str(url), name)))


def check_url(url: str) -> None:
    """Raise UserError unless `url` names a database whose driver is installed. The message does not repeat the URL."""
    if not url.startswith(SCHEMES):
        raise UserError("--store is not the URL of a PostgreSQL database; write postgresql://USER@HOST:5432/DATABASE")
    if re.search(r"[@/].*@", url.partition("://")[2]):  # the driver would print a part of the password as the host
        raise UserError("the URL of --store is ambiguous; in names and passwords, write %40 for @ and %2F for /")
    shown = redact(url).partition("://")[2]
    has_bad_port = not all(re.fullmatch(r"(\[.*\]|[^:]*)(:\d*)?", server) for server in shown.split("/")[0].split(","))
    if has_bad_port or "password=" in shown.lower() or re.search(r"(?i)[?&]password=.*@", url):  # messages would show it
        raise UserError("the URL of --store is malformed; write postgresql://USER:PASSWORD@HOST:5432/DATABASE?OPTION=VALUE")
    extras.require("--store", "postgres", "psycopg")


def check_verified(url: str) -> None:
    """Raise UserError if a stranger could pose as the database, unless the user has chosen `sslmode=disable`."""
    options = _options(url)
    named = unquote(options.get("host", re.sub(r"^:\d*$", "", redact(url).split("/")[2])))
    hosts = named or os.environ.get("PGHOST", "")
    has_other_host = any(name in options or f"PG{name.upper()}" in os.environ for name in ("hostaddr", "service"))
    is_local = not has_other_host and all(not host or host.startswith("/") for host in hosts.split(","))
    if not is_local and (overriding := options.keys() & {"ssl", "requiressl"}):
        raise UserError(f"the option {min(overriding)} in the URL of --store overrides sslmode; remove it")
    has_service = "service" in options or "PGSERVICE" in os.environ  # a service's file overrides the variables
    mode = options.get("sslmode", None if has_service else os.environ.get("PGSSLMODE"))
    if not is_local and mode not in ("verify-full", "verify-ca", "disable"):
        raise UserError(
            f"--tls does not protect the connection to {redact(url)}, so a stranger could pose as this database; "
            "add the option sslmode=verify-full to the URL of --store, or sslmode=disable to accept that risk"
        )
    if mode != "disable" and not options.get("requirepeer", os.environ.get("PGREQUIREPEER")):
        if has_service and not (named or options.get("hostaddr")):
            raise UserError(
                "plesio does not read a service's file, which may name a socket that any user can create; write the host "
                "into the URL of --store, or add requirepeer=postgres, with the server's system user"
            )
        unbracketed = (re.sub(r"^\[(.*)\]$", r"\1", re.sub(r":\d*$", "", x)) for x in hosts.split(","))
        for host in (x for x in unbracketed if x.startswith(("/", "@"))):
            if host[0] == "@" or _could_be_planted(Path(host)):
                raise UserError(
                    f"any user of this machine could create a socket in {host} and pose as the database; sslmode does not "
                    "protect Unix sockets; add requirepeer=USER to the URL of --store, where USER is the system user "
                    "that runs the database server (usually postgres)"
                )


def _could_be_planted(folder: Path) -> bool:
    """Return whether any user can create a socket in this folder, or another user has created the folder in a public one."""
    try:
        permissions.check_way(folder)
    except UserError:
        return True
    return permissions.is_public(next(str(x) for x in (folder / "x").parents if os.path.exists(x)))


def warn_of_visible_password(url: str, say: Callable[[str], None]) -> None:
    """Warn if the URL has a password and is on this process's command line."""
    if any(url in word for word in sys.argv) and (url.rpartition("@")[0].count(":") > 1 or "password=" in url):
        say("warning: other users of this machine can see the password of --store; put the URL into PLESIO_STORE instead")


def split_name(url: str, default: str = "") -> tuple[str, str]:
    """Return (the URL of the database, the name of the journal)."""
    user, at, rest = url.rpartition("@")
    database, options = rest.partition("?")[0], _options(url)
    name = unquote(options.pop("journal", "")) or default
    query = "&".join(f"{quote(key, safe='')}={value}" for key, value in options.items())
    return f"{user}{at}{database}{'?' * bool(query)}{query}", name


def _options(url: str) -> dict[str, str]:
    query = url.rpartition("@")[2].partition("?")[2]
    pairs = (option.partition("=") for option in query.split("&"))
    return {unquote(key).strip(): value for key, _, value in pairs if key}  # libpq ignores spaces around a name


def redact(url: str) -> str:
    """Return the URL without its user, password and options, for messages."""
    scheme, separator, rest = url.partition("://")
    return scheme + separator + rest.rpartition("@")[2].partition("?")[0]


def own_host(url: str) -> str:
    """Return this machine's address on the network of the database. If that is unknown, return the machine's name."""
    for server in redact(url).split("/")[2].split(","):
        with contextlib.suppress(OSError, ValueError):
            family, kind, _, _, address = socket.getaddrinfo(urlsplit(f"//{server}").hostname, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as route:
                route.connect(address)  # this sends nothing
                if not ip_address(host := route.getsockname()[0]).is_loopback:
                    return str(host)
    return socket.gethostname()


def url_of(folder: Path) -> str:
    """Return the URL that `remember_store` wrote into the folder; '' if the folder has its own journal."""
    try:
        return permissions.read(folder / POINTER).decode().strip()
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except OSError as error:
        advice = "run the command as its owner" if isinstance(error, PermissionError) else "it must be a file with a URL"
        raise UserError(f"cannot read {folder / POINTER}: {error.strerror}; {advice}") from error


def remember_store(folder: Path, url: str, name: str) -> None:
    """Record that the folder's journal is at `url`. Raises UserError if the folder belongs to another journal.

    The hosts and the password may differ from those that were recorded before.
    """
    check_url(url)
    database, name = split_name(url, name)
    if permissions.exists(folder / EMBEDDED):
        raise UserError(f"{folder} has its own journal; omit --store and unset PLESIO_STORE, or use a new folder")
    if (before := split_name(url_of(folder), name)[1]) != name:
        raise UserError(f"{folder} belongs to the journal {before!r}, not to {name!r}; use a new folder")
    separator = "&" if "?" in database.rpartition("@")[2] else "?"
    token_file.write(folder / POINTER, f"{database}{separator}journal={quote(name, safe='')}")


def store_of(folder: Path, sync: Literal["normal", "full"] = "normal") -> Store:
    """Return the store of the run or pool in this folder, which the caller then opens."""
    return open_store(url_of(folder) or folder / EMBEDDED, sync=sync)


class JournalWatch:
    """Detects that the journal, or the file with its URL, was deleted. Otherwise `store_of` would begin an empty one."""

    def __init__(self, folder: Path) -> None:
        self._paths = [folder / POINTER, folder / EMBEDDED]  # after a call has found one of them, only that one
        self._lost = False

    def is_lost(self) -> bool:
        """Return whether the file is lost: one call found it, and a later call found it missing or empty."""
        for path in self._paths:
            try:
                if path.stat().st_size:
                    self._paths = [path]
                    return self._lost
            except OSError as error:
                if not isinstance(error, FileNotFoundError | NotADirectoryError):
                    return self._lost  # the disk has trouble, but the file may still exist
        self._lost = len(self._paths) == 1
        return self._lost
