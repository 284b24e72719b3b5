"""What the commands `run`, `resume`, `log` and `report` do with a URL before they use a local folder."""

from __future__ import annotations

import contextlib
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from plesio import permissions
from plesio.errors import Fenced, StoreError, UserError
from plesio.training.remote import journal_copies, owners
from plesio.training.remote.files import RemoteFiles, check_url, is_url
from plesio.training.remote.working_copy import IN_STORE, WorkingCopy, mark_in_store, origin_of
from plesio.training.reports.events import is_finished
from plesio.training.reports.log import lines

SPEC = "run.json"
Say = Callable[[str], None]


def locate(folder: str, runs: Path, name: str | None = None, new: bool = False) -> tuple[Path, str]:
    """Return (the local folder, the URL or '') for a folder or a URL that the user has named. Raises UserError.

    `new`: whether --dir has named it. Then a path counts as a URL: it may be a network mount, where SQLite cannot work.
    """
    if not is_url(folder) or folder.startswith("file://"):
        permissions.check(Path(folder.removeprefix("file://")))
    if not is_url(folder):
        path = permissions.resolve(Path(folder))
        if not (path.parent != runs.resolve() if new else owners.is_shared(folder)):
            origin = origin_of(path)
            return Path(folder), origin.url if origin is not None else ""
        folder = f"file://{path}"
    check_url(folder)
    url = folder.rstrip("/")
    run_dir = runs / (name or url.rpartition("/")[2])
    permissions.check(run_dir)
    origin = origin_of(run_dir)
    other = origin.url != url if origin is not None else any(x.name != "run.lock" for x in run_dir.glob("*"))
    if other or (url.startswith("file://") and Path(url.removeprefix("file://")).resolve() == run_dir.resolve()):
        raise UserError(
            f"cannot keep a working copy of {url} in {run_dir}, because that folder "
            f"{'belongs to another run or holds other files' if other else 'is the one that the URL names'}; "
            "choose another folder with --runs"
        )
    return run_dir, url


def _checked_folder_exists(url: str) -> bool:
    """Return False if the path of a file:// URL is missing. Raises UserError if another user has planted the path.

    The caller must not use a missing folder, because another user could create it right after this check.
    """
    if url.startswith("file://"):
        try:
            permissions.check_way(path := Path(url.removeprefix("file://")), must_exist=True)
        except FileNotFoundError:
            return False
        permissions.check(path)
    return True


@contextlib.contextmanager
def viewing(url: str, say: Say, wanted: str) -> Iterator[Path]:
    """Yield a temporary folder with run.json and the `wanted` files of a run. Changes nothing at the URL."""
    check_url(url)
    with tempfile.TemporaryDirectory(prefix="plesio-") as name:
        if _checked_folder_exists(url):
            WorkingCopy(RemoteFiles(url, say), Path(name), say).download(re.compile(f"{re.escape(SPEC)}|{wanted}"))
        if not (Path(name) / SPEC).exists():
            raise UserError(f"{url} is not a run's folder (it has no {SPEC}); check the bucket and the path")
        if wanted and not (Path(name) / journal_copies.EVENTS).exists():
            raise UserError(f"the run at {url} has uploaded no events yet; try again in a few seconds")
        yield Path(name)


def log_lines(url: str, say: Say) -> list[str]:
    """Return the lines of `plesio log` for a run at a URL."""
    with viewing(url, say, r"(events|followers)\.jsonl") as folder:
        return list(lines(folder))


def fetch_history(url: str, say: Say) -> Path:
    """Return a new temporary folder with the files from which a report is made."""
    with viewing(url, say, r"[\w.]+\.jsonl|logs/warnings\.log") as folder:
        return Path(shutil.copytree(folder, tempfile.mkdtemp(prefix="plesio-report-"), dirs_exist_ok=True))


def create(copy: WorkingCopy, spec: bytes, in_store: bool = False) -> None:
    """Create a new run at the URL. Raises UserError if the URL has files. Does not touch the local folder."""
    files = copy.files
    while not _checked_folder_exists(files.url):
        try:
            permissions.make_folder(Path(files.url.removeprefix("file://")))
        except OSError as error:
            raise StoreError(f"cannot create {files.url}: {error.strerror}; choose another --dir") from error
    if found := files.sizes():
        advice = f", or continue it: `plesio resume {files.url}`" if SPEC in found else ""
        advice += ". If the run is live, add --standby to be its standby" * (SPEC in found and in_store)
        raise UserError(f"{files.url} exists already; choose another --dir{advice}")
    owner = owners.claim(files, 1)
    if in_store:
        mark_in_store(files)
    else:
        copy.own(owner)
    files.write(SPEC, spec)


def _restore(copy: WorkingCopy, take_over: bool, in_store: bool) -> None:
    """Own the URL, and bring the working copy to its state. The caller holds the lock of the working copy."""
    url, former = copy.files.url, origin_of(copy.run_dir)
    if in_store != (copy.files.read(IN_STORE) is not None):
        advice = "omit that option and unset PLESIO_STORE" if in_store else "name the same database again"
        raise UserError(f"{url} was started {'without' if in_store else 'with'} --store; {advice}")
    if not in_store:
        copy.own(owners.acquire(copy.files, take_over, former.owner.id if former and former.owner else ""))
    copy.attach()
    copy.download()
    if not in_store:
        journal_copies.restore(copy.files, copy.run_dir)
    if is_finished(copy.run_dir):
        raise UserError(f"{url} is finished; its model is {url}/model.safetensors; start a new run instead")


@contextlib.contextmanager
def using(copy: WorkingCopy, resume: bool, take_over: bool, in_store: bool = False) -> Iterator[None]:
    """Prepare a working copy, and close it at the end. A failed last upload does not hide an error of the run.

    `in_store`: whether a database keeps the journal and decides who leads.
    """
    try:
        if resume:
            _restore(copy, take_over, in_store)
        copy.attach()
        copy.say(
            f"snapshots, logs and the script's arguments go to {copy.files.url}; the working copy is {copy.run_dir}"
        )
        yield
    except Exception:
        with contextlib.suppress(StoreError):
            copy.close()
        raise
    finish(copy)


def finish(copy: WorkingCopy) -> None:
    """Close the working copy. If that fails, raise an error that says what the URL lacks."""
    try:
        copy.close()
    except Fenced:
        raise
    except StoreError as error:
        raise StoreError(
            f"{error}; the last upload has failed, so the newest logs and the report are only in {copy.run_dir}. "
            "If the training has finished, `plesio report` with the run's --dir writes the report there"
        ) from error
