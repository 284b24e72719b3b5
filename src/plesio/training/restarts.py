"""Tells a learner whether the run was under way before its process, and keeps the files that its script then deletes.

Many scripts clear their output folder first. A restarted script does that again, and so deletes the run's checkpoints.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from plesio.processes import logs

if TYPE_CHECKING:
    from plesio.training.protocol import Status

VARIABLE = "PLESIO_RESTARTED"  # when the run began, in Unix seconds; empty in a process that begins the run
SHARE_OF_DISK = 0.1  # the copies may take this share of the free space
DELETES = (
    "after a restart, the script deletes {}, which has files from this run. {}. "
    "To delete it only when the run begins, write `if run.first and not run.restarted:`. "
    "In a loop over the epochs, write `if run.first and not run.replaying:`"
)
has_stepped = False  # after its first step, a script deletes its old checkpoints on purpose


class Restarts:
    """Decides which learners count as restarted. `under_way`: whether the run had trained before this command began."""

    def __init__(self, run_dir: Path) -> None:
        self.under_way, self._began_unix_s = False, 0.0
        self._started: set[str] = set()  # names of learners; a status can be too old to show that one has trained
        with contextlib.suppress(OSError, KeyError, msgspec.MsgspecError):  # the folder of `plesio join` has neither file
            self._began_unix_s = msgspec.json.decode((run_dir / "run.json").read_bytes())["started_unix_s"]
            with (run_dir / "events.jsonl").open("rb") as events:
                self.under_way = any(b'"VersionMerged"' in line for line in events)

    def environment(self, status: Status | None, name: str) -> dict[str, str]:
        """Return the variables for a learner's new process. A learner's second process always counts as restarted."""
        restarted = self.under_way or name in self._started or (status is not None and status.merged_tokens > 0)
        self._started.add(name)
        return {VARIABLE: str(status.started_unix_s if status is not None else self._began_unix_s) if restarted else ""}


def watch() -> None:
    """Replace `shutil.rmtree` if this learner is restarted. A learner's process calls this before its script."""
    if not (began := os.environ.get(VARIABLE)):
        return
    rmtree, pid, now_unix_s = shutil.rmtree, os.getpid(), time.time()

    @functools.wraps(rmtree)
    def keep_and_delete(path: Any, *args: Any, **kwargs: Any) -> None:
        is_temporary = getattr(sys._getframe().f_back, "f_globals", None) is vars(tempfile)  # `atexit` has no frame
        if path and not (has_stepped or is_temporary) and os.getpid() == pid and kwargs.get("dir_fd") is None:
            _keep(Path(os.fsdecode(path)), float(began), now_unix_s)
        rmtree(path, *args, **kwargs)

    shutil.rmtree = keep_and_delete  # type: ignore[assignment]


def _keep(folder: Path, began_unix_s: float, restarted_unix_s: float) -> None:
    """If the folder has a file from between these two times, copy all of the run's files in it, and warn."""
    files = {}
    for path in () if os.path.islink(folder) else (parent / name for parent, _, names in folder.walk() for name in names):
        with contextlib.suppress(OSError):
            if path.is_file(follow_symlinks=False) and (status := path.stat()).st_mtime >= began_unix_s:
                files[path] = status
    if not any(status.st_mtime < restarted_unix_s for status in files.values()):
        return
    try:
        (root := Path(os.environ["PLESIO_RUN_DIR"], "replaced")).mkdir(0o700, exist_ok=True)
        if root.is_relative_to(folder.resolve()):
            outcome = "It contains the run's own folder, too"
        elif sum(status.st_size for status in files.values()) > SHARE_OF_DISK * shutil.disk_usage(root).free:
            outcome = "They are too large for a copy"
        else:
            copies = Path(tempfile.mkdtemp(prefix=f"{folder.resolve().name[:100]}-", dir=root))
            for path in files:
                _copy(path, copies / path.relative_to(folder))
            outcome = f"plesio has kept them in {copies}"
    except OSError as error:
        outcome = f"plesio cannot copy them: {error.strerror}"
    logs.warn(DELETES.format(folder, outcome))


def _copy(path: Path, to: Path) -> None:
    to.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError):  # another learner deletes the folder, too
        try:
            to.hardlink_to(path)
        except OSError:  # such as on another file system
            shutil.copy2(path, to)
