"""Decides which command owns a run whose folder is a URL, if the run has no database.

Each command creates the next file in `owners/`. The file's number is the command's term, and the highest term owns the run.
The owner rewrites its file as a heartbeat. Heartbeats only prevent a takeover by mistake: safety does not depend on time.
"""

from __future__ import annotations

import os
import secrets
import socket
import time
from pathlib import Path

import msgspec

from plesio.errors import Fenced, StoreError, UserError
from plesio.training.remote.files import RemoteFiles, is_url

FOLDER = "owners"
BEAT_S, SILENT_S = 3.0, 15.0


class FolderOwner(msgspec.Struct, frozen=True):
    """The content of an owner's file. `id` is random, so that two commands never write the same content."""

    term: int
    id: str
    machine: str
    pid: int
    beats: int = 0
    released: bool = False


def is_shared(folder: str) -> bool:
    """Return whether a user has named a URL, or a path that was given to `plesio run --dir`."""
    return is_url(folder) or Path(folder, FOLDER).is_dir()


def acquire(files: RemoteFiles, take_over: bool, dead_id: str = "") -> FolderOwner:
    """Become the next owner. Raises UserError if the owner is alive. `dead_id`: an owner that is known to have ended."""
    term = _newest_term(files)
    if term and not take_over:
        _wait_for_silence(files, term, dead_id)
    return claim(files, term + 1)


def claim(files: RemoteFiles, term: int) -> FolderOwner:
    """Create the file of this term. Raises UserError if another command was faster."""
    owner = FolderOwner(term, secrets.token_hex(8), socket.gethostname(), os.getpid())
    if not files.create(f"{FOLDER}/{term}", msgspec.json.encode(owner)):
        raise UserError(f"another command has just started a run in {files.url}; see `plesio log {files.url}`")
    return owner


def beat(files: RemoteFiles, owner: FolderOwner, beats: int, released: bool = False) -> None:
    """Rewrite the owner's file. `released`: the next command need not wait."""
    changed = msgspec.structs.replace(owner, beats=beats, released=released)
    files.write(f"{FOLDER}/{owner.term}", msgspec.json.encode(changed))


def check(files: RemoteFiles, owner: FolderOwner | None) -> None:
    """Raise Fenced if a later command owns the run. `owner` None: a database decides who leads."""
    if owner is None:
        return
    newest = _newest_term(files)
    if newest < owner.term:
        raise StoreError(f"{files.url} was deleted or unmounted while the run used it; restore it, then resume the run")
    if newest > owner.term:
        raise Fenced(f"another command has taken over {files.url}, so this one ends; see `plesio log {files.url}`")


def _newest_term(files: RemoteFiles) -> int:
    return max((int(name) for name in files.sizes(FOLDER) if name.isdecimal()), default=0)


def _read(files: RemoteFiles, term: int) -> FolderOwner:
    try:
        return msgspec.json.decode(files.read(f"{FOLDER}/{term}") or b"", type=FolderOwner)
    except msgspec.MsgspecError:
        raise UserError(f"{files.url}/{FOLDER}/{term} is damaged; resume with --take-over") from None


def _wait_for_silence(files: RemoteFiles, term: int, dead_id: str) -> None:
    first = _read(files, term)
    if first.released or first.id == dead_id:
        return
    where, until_s = f"process {first.pid} on {first.machine}", time.monotonic() + SILENT_S
    files.say(f"waiting up to {SILENT_S:.0f} s to see whether {where} still runs {files.url}")
    while time.monotonic() < until_s:
        time.sleep(BEAT_S / 3)
        if (now := _read(files, term)).released:
            return
        if now != first:
            raise UserError(f"{files.url} is still running ({where}); stop it there, or replace it with --take-over")
