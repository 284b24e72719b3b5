"""Read and write the folders of a pool's runs. They are on the machine where the pool's coordinator runs.

A client may be on another machine. It submits the coroutines at the end of this file as tasks (see requests.py). With them,
it can read the folders and the code of the runs, but no other files.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
from pathlib import Path
from typing import Any

import msgspec

from plesio import permissions
from plesio.errors import UserError
from plesio.pool.worker import context
from plesio.processes.logs import RUN_WARNINGS
from plesio.runs import code
from plesio.training.launch.run_lock import POOLED_FILE

RECORD, PROGRESS = POOLED_FILE, "progress.json"
PRIVATE = RECORD, PROGRESS  # these files quote the errors of scripts, which can contain any secret
CHUNK_BYTES = 4 << 20
OWN_SLOT = {"@host": 1.0}  # only one slot has this tag; it is on the machine of the pool's coordinator
QUEUE, REQUESTS = "runs", "@questions"  # the queue for runs and learners, and the queue for the coroutines in this file
hosted: dict[str, asyncio.Lock] = {}  # run -> a lock, which is locked while a task of this process supervises the run
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}")


class Record(msgspec.Struct, kw_only=True):
    """What the pool knows about a run. `state`: submitted, running, finished, stopped or failed."""

    run: str
    learners: int
    priority: int = 0
    requires: dict[str, float] = {}
    digest: str = ""  # the digest of the run's code
    task: str = ""  # the id of the newest task that supervises the run
    state: str = "submitted"
    error: str = ""
    port: int = 0  # the port of the run's coordinator


def root() -> Path:
    """Return the folder of all runs."""
    return Path(context.slot().pool) / "runs"


def folder_of(run: str) -> Path:
    """Return the folder of a run. Raises UserError for an invalid name."""
    if NAME.fullmatch(run) is None:
        raise UserError(f"{run!r} is not a valid name for a run; use letters, digits, '.', '_' and '-'")
    return root() / run


def read(run: str) -> Record:
    """Return the record of a run. Raises UserError if the run does not exist."""
    if (record := _record_in(folder_of(run))) is None:
        raise UserError(f"this pool has no run {run!r}; it has: {', '.join(sorted(_names())) or 'none'}")
    return record


def _record_in(folder: Path) -> Record | None:
    """Return the folder's record; None if the pool has not created this folder, as with a fetched copy."""
    if not (folder / RECORD).is_file():
        return None
    record = msgspec.json.decode((folder / RECORD).read_bytes(), type=Record)
    return record if record.run == folder.name else None


def _names() -> list[str]:
    paths = sorted(root().glob(f"*/{RECORD}"), key=lambda path: path.stat().st_ctime)
    return [path.parent.name for path in paths if _record_in(path.parent)]


def write(record: Record) -> None:
    """Write the record into the run's folder."""
    write_whole(folder_of(record.run) / RECORD, msgspec.json.encode(record))


def write_whole(path: Path, data: bytes) -> None:
    """Replace a file atomically: even if this process is killed, readers see the whole old or the whole new content."""
    temporary = path.with_name(f"{path.name}.{os.getpid()}")
    temporary.touch(0o600 if path.name in PRIVATE else 0o666)
    temporary.write_bytes(data)
    temporary.replace(path)


def error_text(error: BaseException) -> str:
    """Return the last line of a failed task's error, without the exception's type. The lines before are its traceback."""
    line = str(error).strip().rpartition("\n")[2]
    return line.rpartition("plesio.errors.")[2].partition("Error: ")[2] or line


def _code_file(digest: str) -> Path:
    code.check_digest(digest)
    return root().parent / "code" / f"{digest}.tar"


# Clients submit the following coroutines as tasks. Only the slot with the tag in OWN_SLOT runs them.
# That slot refuses a coroutine that is not in RESERVED_FUNCTIONS of pool/worker/functions.py.


async def add(record: dict[str, Any], spec: bytes) -> None:
    """Create the folder of a new run. `spec`: the content of run.json. Raises UserError if the name is taken."""
    new = msgspec.json.decode(msgspec.json.encode(record), type=Record)  # refuses what `read` would refuse, such as NaN
    new.state = "submitted"
    folder = folder_of(new.run)
    if permissions.exists(folder / RECORD):
        raise UserError(f"this pool already has a run {new.run!r}; choose another --name")
    try:
        folder.mkdir(parents=True)
    except FileExistsError:  # with `plesio up --dir .`, the owner's own runs are in the same folder
        raise UserError(f"the pool's folder already has runs/{new.run}; choose another --name") from None
    # Write the record first. A member can interrupt this task, and `plesio resume` trusts a folder without a record.
    write(new)
    write_whole(folder / "run.json", spec)


async def set_task(run: str, task: str) -> None:
    """Store the id of the newest task that supervises a run."""
    record = read(run)
    record.task = str(task)  # a member could pass another type, and so make the record unreadable
    write(record)


async def has_code(digest: str) -> bool:
    """Return whether the pool has this code already."""
    return _code_file(digest).exists()


async def save_code(digest: str, data: bytes) -> None:
    """Store the packed code of a run, for its learners. Raises UserError if the data does not have this digest."""
    if hashlib.sha256(data).hexdigest() != digest:
        raise UserError("the run's code was damaged on its way to the pool; start the run again")
    path = _code_file(digest)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.parent.chmod(0o700)  # the code can contain files that only their owner could read
    write_whole(path, data)


async def load_code(digest: str) -> bytes:
    """Return the packed code of a run."""
    return _code_file(digest).read_bytes()


async def rows() -> list[dict[str, Any]]:
    """Return what `show` returns, for all runs. The run whose record was written most recently comes last."""
    return [await show(run) for run in _names()]


async def show(run: str) -> dict[str, Any]:
    """Return the record, the progress and the warnings of a run, and whether a task supervises the run now (`hosted`)."""
    record, path = read(run), folder_of(run) / PROGRESS
    progress = msgspec.json.decode(path.read_bytes()) if permissions.exists(path) else {}
    if (warnings := folder_of(run) / RUN_WARNINGS).exists():
        progress["warnings"] = list(dict.fromkeys(warnings.read_text(errors="replace").splitlines()))
    return {**msgspec.to_builtins(record), **progress, "hosted": run in hosted and hosted[run].locked()}


async def files(run: str) -> list[tuple[str, int]]:
    """Return the names and sizes of all files in a run's folder, except files with the run's token."""
    folder = folder_of(run)
    read(run)
    found = (p for p in sorted(folder.rglob("*")) if p.is_file() and not p.is_symlink() and p.name != "token")
    return [(p.relative_to(folder).as_posix(), p.stat().st_size) for p in found]


async def read_chunk(run: str, name: str, offset: int) -> bytes:
    """Return up to CHUNK_BYTES of a file from `offset` on. Raises UserError if the run has no such file."""
    read(run)
    folder = folder_of(run).resolve()
    path = (folder / name).resolve()
    if not path.is_relative_to(folder) or not path.is_file():
        raise UserError(f"run {run} has no file {name!r}")
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(CHUNK_BYTES)
