"""The command's side of a run at a URL: it owns the URL, fills the local working copy, and uploads logs and reports."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from plesio import permissions
from plesio.errors import Fenced, StoreError, UserError
from plesio.processes.secret_texts import without_secrets
from plesio.training.remote import journal_copies, owners
from plesio.training.remote.files import RemoteFiles
from plesio.training.reports.files import replace
from plesio.training.reports.follow import Tail

ORIGIN = "remote.json"
IN_STORE = f"{journal_copies.FOLDER}/in-store"  # this file exists if a database keeps the journal
NOTICES = "remote-waits.jsonl"  # the synchronizer's messages about the storage; the command prints them
OWN_EVENTS = "events-own.jsonl"  # events of this working copy that the URL lacked at a resume; `--rewind` can use them
UPLOAD_S = 10.0  # the shortest pause between two uploads of the logs
# Only these files are copied, so that tokens, keys and the user's own files stay on their machine.
COPIED = re.compile(
    r"(run|summary|trace)\.json|(events|metrics|followers|spans|spans\.1)\.jsonl|report\.html|logs/[\w.-]+\.log(\.1)?"
)


class Origin(msgspec.Struct, frozen=True):
    """The content of ORIGIN, which makes a folder a working copy. `owner` None: a database keeps the journal."""

    url: str
    owner: owners.FolderOwner | None = None


def origin_of(run_dir: Path) -> Origin | None:
    """Return where the run of a working copy lies; None for any other folder."""
    try:
        return msgspec.json.decode((run_dir / ORIGIN).read_bytes(), type=Origin)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except msgspec.MsgspecError:
        raise UserError(f"{run_dir / ORIGIN} is damaged; delete {run_dir}, and resume the run by its URL") from None


def mark_in_store(files: RemoteFiles) -> None:
    files.write(IN_STORE, b"The journal of this run is in the database that --store has named.\n")


class WorkingCopy:
    """Connects a local folder to a URL. Owned by the command that holds the folder's lock.

    `leads`: nothing is uploaded while it returns False. `secrets`: texts that are removed from uploaded logs.
    """

    def __init__(self, files: RemoteFiles, run_dir: Path, say: Callable[[str], None]) -> None:
        self.files = files
        self.run_dir = run_dir
        self.say = say
        self.leads: Callable[[], bool] = lambda: True
        self.secrets: set[str] = set()
        self.owner: owners.FolderOwner | None = None
        self._quiet = RemoteFiles(files.url, lambda words: None, marker=owners.FOLDER)  # for the background threads
        self._uploaded: dict[str, tuple[int, int]] = {}  # file -> its time of change and its size
        self._closed = threading.Event()
        self._threads: list[threading.Thread] = []
        self._fenced: Fenced | None = None
        self._used = False  # whether the run was started in this copy

    def attach(self) -> None:
        """Make the folder a working copy. The synchronizer then uses the URL."""
        replace(self.run_dir / ORIGIN, msgspec.json.encode(Origin(self.files.url, self.owner)))

    def own(self, owner: owners.FolderOwner) -> None:
        """Send the heartbeats of this owner until `close`."""
        self.owner = owner
        self._start(lambda: self._beat(owner))

    def download(self, wanted: re.Pattern[str] = COPIED) -> None:
        """Copy the files whose names match `wanted` from the URL. Keep each local log that is at least as long."""
        logs = {f"logs/{name}": size_bytes for name, size_bytes in self.files.sizes("logs").items()}
        for name, size_bytes in (self.files.sizes() | logs).items():
            path = self.run_dir / name
            if name in logs and permissions.exists(path) and path.stat().st_size >= size_bytes:
                continue  # the local log may tell why the run has crashed
            if wanted.fullmatch(name) and (data := self.files.read(name, size_bytes)) is not None:
                path.parent.mkdir(parents=True, exist_ok=True)
                has_own = name == journal_copies.EVENTS and self.owner is None and permissions.exists(path)
                if has_own and not data.startswith(own := path.read_bytes()):
                    replace(self.run_dir / OWN_EVENTS, own)
                replace(path, data)

    async def keep_current(self) -> None:
        """Until cancelled, upload changed files, and print the synchronizer's waits. Raises Fenced after a takeover."""
        (self.run_dir / NOTICES).unlink(missing_ok=True)
        notices = Tail(self.run_dir / NOTICES)
        if not self._used:
            self._used = True
            self._start(self._upload_regularly)
        while self._fenced is None:
            for notice in notices.read():
                self.say(notice["text"])
            await asyncio.sleep(0.5)
        raise self._fenced

    def close(self) -> None:
        """Upload the journal, the logs and the report, then release the URL. Idempotent. Raises StoreError."""
        if self._closed.is_set():
            return
        self._closed.set()
        for thread in self._threads:
            thread.join(owners.BEAT_S)
            if thread.is_alive():
                self.say(f"waiting for an upload to {self.files.url}")
                thread.join()
        self.files.marker = owners.FOLDER
        if self._used:
            events, pending = self.run_dir / journal_copies.EVENTS, self.run_dir / journal_copies.PENDING
            led = permissions.exists(events) and not permissions.exists(pending)
            if self.owner is not None and led:
                owners.check(self.files, self.owner)
                journal_copies.upload(self.files, self.run_dir, self.owner, None)
            self._uploaded.clear()  # a late upload of a former owner may have replaced a file
            self._upload(self.files)
        if self.owner is not None:
            owners.beat(self.files, self.owner, 0, released=True)

    def _start(self, work: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=work, daemon=True))
        self._threads[-1].start()

    def _beat(self, owner: owners.FolderOwner) -> None:
        beats = itertools.count(1)
        while self._fenced is None and not self._closed.wait(owners.BEAT_S):
            with contextlib.suppress(StoreError):  # the uploads report an outage
                try:
                    owners.check(self._quiet, owner)
                    owners.beat(self._quiet, owner, next(beats))
                except Fenced as error:
                    self._fenced = error

    def _upload_regularly(self) -> None:
        pause_s, failing = UPLOAD_S, False
        while not self._closed.wait(pause_s):
            began_s = time.monotonic()
            try:
                self._upload(self._quiet)
                pause_s, failing = min(30 * UPLOAD_S, max(UPLOAD_S, 10 * (time.monotonic() - began_s))), False
            except Fenced:
                return
            except (StoreError, OSError) as error:
                if not failing:
                    self.say(f"{error}; the logs are uploaded later")
                failing = True

    def _upload(self, files: RemoteFiles) -> None:
        if self.owner is None and self.leads() and files.read(IN_STORE) is None:  # a bucket's lifecycle rule can do this
            mark_in_store(files)
            self._uploaded.clear()
            self.say(
                f"warning: files of this run were deleted at {files.url}. The run writes its settings and logs again. Until "
                "its next snapshot, a resume or a standby may fail; find out what deletes these files"
            )
        for path in (*self.run_dir.glob("*"), *self.run_dir.glob("logs/*")):
            name = path.relative_to(self.run_dir).as_posix()
            if not COPIED.fullmatch(name) or path.is_symlink():
                continue
            with contextlib.suppress(FileNotFoundError):  # a log was rotated
                state = path.stat().st_mtime_ns, path.stat().st_size
                if self._uploaded.get(name) != state and self.leads():
                    data = path.read_bytes()
                    owners.check(files, self.owner)
                    files.write(name, without_secrets(data, self.secrets) if name.startswith("logs/") else data)
                    self._uploaded[name] = state
