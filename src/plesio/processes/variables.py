"""Finds the environment variables that a user's code reads, so that plesio can warn if they do not reach its workers."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

READS = re.compile(
    rb"""(?:environ\.get\(|getenv\()\s*["'](\w+)["']|environ\[["'](\w+)["']\](?!\s*=[^=])"""
    rb"""|["'](\w+)["'] (?:not )?in (?:os\.)?environ|\$\{oc\.env:(\w+)"""  # the last form is Hydra's
)
OF_MACHINE = re.compile(r"HOME|PATH|PWD|USER|LOGNAME|HOSTNAME|SHELL|TERM|LANG|TMPDIR|(PLESIO|PYTEST|PYTHON|XDG|LC_).*")
UNSEEN = (
    "{} reads the environment variable {}, but the workers of the running pool do not have this program's value; "
    "if a task needs that value, pass it as an argument, or set it for `plesio up`"
)
unseen: set[str] = set()  # variables with which this program was started, but not the `plesio up` that it uses


def read_by(sources: Iterable[bytes]) -> set[str]:
    """Return the variables that these source texts read by name, without those that describe the machine."""
    names = {b"".join(groups).decode() for source in sources for groups in READS.findall(source)}
    return {name for name in names if not OF_MACHINE.fullmatch(name)}


def unseen_warning(function: str, code: bytes) -> str:
    """Return a warning if a task's code reads a variable in `unseen`; otherwise ''. Each variable gets one warning."""
    names = unseen & read_by([code])
    unseen.difference_update(names)
    return UNSEEN.format(function, ", ".join(sorted(names))) if names else ""


def differing(pid: int) -> set[str]:
    """Return the variables that differ between this process and the start of another one. Empty if the system hides them."""
    try:
        entries = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return set()
    theirs = {name: value for name, _, value in (os.fsdecode(entry).partition("=") for entry in entries) if name}
    return {name for name, _ in theirs.items() ^ os.environ.items()} if theirs else set()
