"""The live page's settings, and the status that `plesio serve` writes for the page. This module imports no web framework."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec

SERVED_FILE = "serving.json"  # in the folder of `plesio serve`


def shown_name(path: Path | str) -> str:
    """Return a file's name for the page and its addresses. A byte that is not UTF-8 becomes a text such as `\\xe9`."""
    return os.fsencode(path).decode(errors="backslashreplace")


class PageSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What the page shows. `runs`, `pools`, `models`: folders to look in; each also stands for its subfolders.

    `key` signs links and sessions. `listener`: a socket's file descriptor. `home`: the first view, e.g. 'view=run&name=a'.
    `link_command`: the command that prints a new link. `open_s`: how long a page counts as open after its last request.
    `salt`: see `access.process_key`. `own_run`: the folder of the run that the page's command executes, if any.
    """

    key: str
    listener: int
    link_command: str
    runs: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    models: tuple[str, ...] = ()
    home: str = "view=runs"
    salt: str = ""
    own_run: str = ""
    tls: str = ""
    open_s: float = 10.0


class ServedStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The content of SERVED_FILE. `latency_s`: percentile -> latency, of the newest `measured` answers."""

    name: str
    unix_s: float
    replicas: list[dict[str, Any]]  # see ModelService.health
    answered: int
    refused: int
    per_s: float
    measured: int
    latency_s: dict[int, float]
