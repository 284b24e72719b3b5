"""The files below a URL that fsspec supports. Every call has a deadline, and every error says what to check."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any

from plesio import extras, permissions
from plesio.core.refusals import printable
from plesio.errors import StoreError, UserError
from plesio.training.synchronizer.snapshots import sync

NOTICE_S = 5.0  # a call that takes longer says what it waits for
ANSWER_S, SLOWEST_BYTES_PER_S = 30.0, 100_000  # an attempt may take ANSWER_S, plus the time for its bytes at this rate
RETRY_S = 2.0


def is_url(text: str) -> bool:
    return "://" in text


def check_url(url: str) -> None:
    """Raise UserError if a run's folder cannot lie at this URL."""
    if re.search(r"://[^/]*:.*@|\?", url):
        raise UserError(
            "the URL of a run's folder must contain no password and no query, because plesio prints it; "
            "put credentials into the environment or into fsspec's configuration"
        )
    scheme, _, rest = url.partition("://")
    if scheme in ("memory", "local", "http", "https") or "::" in scheme:
        raise UserError(f"a run cannot keep its files at a {scheme}:// URL; use e.g. s3://, gs://, hdfs:// or file://")
    if scheme == "file" and not rest.startswith("/"):
        raise UserError(f"{url} is not an absolute path; write three slashes, as in file:///mnt/shared/first")
    if not rest.partition("/")[2].strip("/."):
        raise UserError(f"{url} names no folder; give each run its own, e.g. {url.rstrip('/')}/runs/first")
    if scheme in ("s3", "s3a"):
        extras.require("a folder on S3", "s3", "s3fs")


class RemoteFiles:
    """Reads and writes whole files. Several threads may call it. Every method blocks, and may raise StoreError.

    `say`: gets messages about waits. `patience_s`: for how long a call that fails is repeated.
    `marker`: an entry of the folder. While it is missing, all calls fail, because the path then leads to another disk.
    """

    def __init__(self, url: str, say: Callable[[str], None], patience_s: float = 0.0, marker: str = "") -> None:
        self.url = url.rstrip("/")
        self.say = say
        self.patience_s = patience_s
        self.marker = marker
        self.before_change: Callable[[], object] = lambda: None  # may block or raise; precedes each attempt of a change
        self.failure: BaseException | None = None  # why the newest attempt has failed, if its call is repeated
        self._opened: tuple[Any, str] | None = None

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the names and sizes of a folder's entries; {} if the folder does not exist."""

        def entries(fs: Any, path: str) -> dict[str, int]:
            with contextlib.suppress(FileNotFoundError):
                found = (x for x in fs.ls(path, detail=True) if x["name"].rstrip("/") != path)
                return {x["name"].rstrip("/").rpartition("/")[2]: x["size"] or 0 for x in found}
            return {}

        return self._call("list", folder, 0, entries)

    def read(self, name: str, size_bytes: int = 0) -> bytes | None:
        """Return a file; None if it does not exist. `size_bytes`: its expected size, which extends the deadline."""

        def content(fs: Any, path: str) -> bytes | None:
            with contextlib.suppress(FileNotFoundError):
                return bytes(fs.cat_file(path))
            return None

        return self._call("read", name, size_bytes, content)

    def write(self, name: str, data: bytes) -> None:
        """Replace a file. Readers see the whole old or the whole new content."""
        self._call("write", name, len(data), lambda fs, path: _put(fs, path, data, exclusive=False))

    def create(self, name: str, data: bytes) -> bool:
        """Write a file unless it exists. Return whether the file now contains `data`."""

        def created(fs: Any, path: str) -> bool:
            try:
                _put(fs, path, data, exclusive=True)
            except OSError:  # file systems differ in the error that they raise for an existing file
                if not fs.exists(path):
                    raise
            return bool(fs.cat_file(path) == data)

        return self._call("write", name, len(data), created)

    def delete(self, name: str) -> None:
        """Delete a file. Idempotent."""

        def remove(fs: Any, path: str) -> None:
            with contextlib.suppress(FileNotFoundError):
                fs.rm_file(path)

        self._call("delete", name, 0, remove)

    def _call[T](self, verb: str, name: str, size_bytes: int, work: Callable[[Any, str], T]) -> T:
        what, until_s = f"{verb} {self.url}/{name}", None
        while True:
            if verb in ("write", "delete"):
                self.before_change()
            result: Future[T] = Future()
            # The thread is a daemon, so that a server or a mount that hangs cannot keep the process alive.
            threading.Thread(target=self._attempt, args=(result, name, work), daemon=True).start()
            if not wait([result], NOTICE_S).done and until_s is None:
                self.say(f"waiting for the storage to {what}")
            limit_s = ANSWER_S + size_bytes / SLOWEST_BYTES_PER_S
            answered = wait([result], limit_s - NOTICE_S).done
            error = result.exception() if answered else TimeoutError(f"no answer within {limit_s:.0f} s")
            self.failure = None
            if error is None:
                if until_s is not None:
                    self.say(f"{self.url} works again")
                return result.result()
            if isinstance(error, UserError):
                raise error
            trouble = f"cannot {what}: {_explain(error)}"
            if until_s is None and self.patience_s:
                until_s = time.monotonic() + self.patience_s
                self.say(f"{trouble}; the run waits, and retries for {self.patience_s:.0f} s")
            if until_s is None or time.monotonic() > until_s:
                self.patience_s = 0.0  # the run ends now, so the calls that are queued must not wait as long again
                raise StoreError(trouble) from error
            self.failure = error
            time.sleep(RETRY_S)

    def _attempt[T](self, result: Future[T], name: str, work: Callable[[Any, str], T]) -> None:
        try:
            fs, root = self._opened = self._opened or _open(self.url)
            fs.invalidate_cache()  # other processes change the folder
            self._check_marker(fs, root)
            value = work(fs, f"{root}/{name}".rstrip("/"))
            self._check_marker(fs, root)  # the mount may have ended meanwhile
            result.set_result(value)
        except Exception as error:  # each file system has its own exceptions; `_call` reports them
            result.set_exception(error)

    def _check_marker(self, fs: Any, root: str) -> None:
        if self.marker and not _has_objects(fs) and not fs.exists(f"{root}/{self.marker}"):
            raise StoreError("the run's folder was deleted or unmounted on this machine; mount it again, or restore it")


def _open(url: str) -> tuple[Any, str]:
    from fsspec.core import url_to_fs

    check_url(url)
    try:
        fs, root = url_to_fs(url, **({"use_listings_cache": False} if url.startswith("s3") else {}))
    except (ImportError, ValueError) as error:
        advice = "install the package for this kind of storage" if isinstance(error, ImportError) else "check the URL"
        raise UserError(f"{url} cannot be opened: {error}; {advice}") from error
    if url.startswith("s3") and not fs.async_impl:  # pip picks a release of 2020 if boto3 is too new for the others
        raise UserError("the installed s3fs is too old; run `pip install 'plesio[s3]'`")
    return fs, root


def _has_objects(fs: Any) -> bool:
    return bool({"s3", "gs", "abfs"} & {fs.protocol, *fs.protocol})


def _put(fs: Any, path: str, data: bytes, exclusive: bool) -> None:
    options = {"mode": "create"} if exclusive else {}
    if _has_objects(fs):  # an object appears whole; `makedirs` would create a bucket
        fs.pipe_file(path, data, **options)
        return
    fs.makedirs(path.rpartition("/")[0], exist_ok=True)
    temporary = f"{path}.{secrets.token_hex(4)}.tmp"
    if "file" in fs.protocol:
        _put_on_mount(Path(temporary), Path(path), data, exclusive)
    elif exclusive:
        fs.pipe_file(path, data, **options)
    else:
        fs.pipe_file(temporary, data)
        fs.mv(temporary, path)


def _put_on_mount(temporary: Path, path: Path, data: bytes, exclusive: bool) -> None:
    """Write durably, which fsspec does not do. A hard link is exclusive on NFS, too."""
    try:
        temporary.touch(permissions.mode_of(path))
        temporary.write_bytes(data)
        sync(temporary)
        (os.link if exclusive else os.replace)(temporary, path)
        sync(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def is_full(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def _explain(error: BaseException) -> str:
    """Return an error and the advice for it. Passwords and queries, which may contain signatures, are removed from URLs."""
    reason = re.sub(r"(?<=://)[^/\s]*@|\?[^\s\"']+", "", str(error)).rstrip(".") or type(error).__name__
    reason = printable(" ".join(reason.split()), len(reason))  # the server has written a part of it
    if isinstance(error, StoreError):
        return reason
    if is_full(error):
        return f"{reason}; the disk of this folder is full, so free some space there"
    if "request time" in reason:  # S3 refuses a request that is 15 minutes off
        return f"{reason}; correct this machine's clock"
    if isinstance(error, PermissionError) or "Credential" in type(error).__name__:
        return f"{reason}; check the credentials (for S3: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY) and their rights"
    if isinstance(error, NotADirectoryError | FileExistsError):
        return f"{reason}; a file is in the way, so name a folder instead"
    if isinstance(error, FileNotFoundError):
        return f"{reason}; create the bucket, or correct the URL"
    return f"{reason}; check that the server runs, has space, and can be reached (for S3: AWS_ENDPOINT_URL)"
