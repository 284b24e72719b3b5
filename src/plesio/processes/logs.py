"""Keep the logs of processes small: a log that grows too large is moved to `<log>.1`, and a new log begins.

`rotate` renames a log before a process opens it. `cut` copies and empties a log while processes append to it, because
a running process keeps its file descriptor. Lines written after the copy and before the log is emptied are lost.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import io
import os
import sys
import threading
import traceback
from pathlib import Path
from typing import Any, BinaryIO

from plesio.errors import PlesioError

LIMIT_BYTES = 16 << 20
LOOK_S = 5.0  # time between two checks of the logs' sizes
LOG_VARIABLE = "PLESIO_LOG"  # environment variable: the log of a process that a launcher has started
RUN_WARNINGS = "logs/warnings.log"  # in a run's folder: the warnings that its events do not contain, a line for each
_COPY_BYTES = 1 << 20
# The calls of plesio that lose no data if they fail.
_RECEIVING = ("get", "get_many", "peek", "is_set", "wait", "update", "__iter__", "__aiter__")


def redirect_output(log: Path) -> None:
    """Append this process's stdout and stderr to a log, line by line; stdin becomes empty.

    `print` never fails because of a full disk: the text is lost instead.
    """
    log.parent.mkdir(parents=True, exist_ok=True)
    rotate(log)
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    with open_private(log) as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    renew_stream("stdout")
    renew_stream("stderr")


def open_private(log: Path | str) -> BinaryIO:
    """Open a log for appending. Only its owner can read a new one, because a script may print a token of its environment."""
    return open(log, "ab", opener=lambda path, flags: os.open(path, flags, 0o600))


def renew_stream(name: str) -> None:
    """Give `sys` a new "stdout" or "stderr". It writes each line at once, so that a killed process loses none."""
    descriptor, errors = (1, "surrogateescape") if name == "stdout" else (2, "backslashreplace")
    raw = _LossyFile(descriptor, "wb", closefd=False)
    stream = io.TextIOWrapper(_LastingBuffer(raw), encoding="utf-8", errors=errors, line_buffering=True)
    raw.name, vars(stream)["mode"] = f"<{name}>", "w"  # as Python's own streams have them
    vars(sys).update({name: stream, f"__{name}__": stream})


class _LastingBuffer(io.BufferedWriter):
    """A buffer that stays open for later tasks, even if a task closes `sys.stdout`, or drops a wrapper around it."""

    def close(self) -> None:
        self.flush()


class _LossyFile(io.FileIO):
    """A file that drops text when the disk is full, because a failed `print` must not end a training script."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return memoryview(data).nbytes


def rotate(log: Path, limit_bytes: int = LIMIT_BYTES) -> None:
    """Rename a log that is larger than `limit_bytes` to `<log>.1`. Call this before a process opens the log."""
    with contextlib.suppress(OSError):  # if the log cannot be renamed, the process appends to it
        if log.stat().st_size > limit_bytes:
            log.replace(f"{log}.1")


def cut(log: Path, limit_bytes: int = LIMIT_BYTES) -> bool:
    """If a log exceeds `limit_bytes`, copy it to `<log>.1`, empty it, return True. Processes may append meanwhile."""
    if log.stat().st_size <= limit_bytes:
        return False
    temporary = log.with_name(log.name + ".tmp")
    try:
        temporary.unlink(missing_ok=True)
        with log.open("r+b", buffering=0) as source, open_private(temporary) as target:
            with contextlib.suppress(OSError):  # some file systems have no permissions
                os.fchmod(target.fileno(), os.fstat(source.fileno()).st_mode & 0o777)
            source.seek(max(0, log.stat().st_size - 2 * limit_bytes))  # copy only the newest part of a huge log
            while chunk := source.read(_COPY_BYTES):
                target.write(chunk)
                target.flush()  # so that a full disk raises before the log is emptied
            os.ftruncate(source.fileno(), 0)
        temporary.replace(f"{log}.1")
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    return True


async def keep_small(folder: Path, limit_bytes: int = LIMIT_BYTES, look_s: float = LOOK_S) -> None:
    """Call `cut` for all large logs in a folder every `look_s` seconds, until cancelled. Ignores a full disk."""
    while True:
        await asyncio.sleep(look_s)
        for log in folder.glob("*.log"):
            with contextlib.suppress(OSError):
                if log.stat().st_size > limit_bytes:
                    await asyncio.to_thread(cut, log, limit_bytes)


def warn(text: str) -> None:
    """Print a warning. Also keep it for the parent process, because the user sees the logs of only some processes."""
    print(f"plesio: {text}", file=sys.stderr)
    keep_warning(text)


def keep_warning(text: str) -> None:
    """Keep a warning for the parent process, which calls `take_warnings`."""
    if log := os.environ.get(LOG_VARIABLE):
        with contextlib.suppress(OSError), open_private(f"{log}.warnings") as file:
            file.write(f"{text}\n".encode(errors="backslashreplace"))


def read_warnings(log: Path) -> list[str]:
    """Return what the process with this log has passed to `warn`."""
    with contextlib.suppress(OSError):
        lines = Path(f"{log}.warnings").read_text(errors="replace").split("\n")[:-1]  # the last one may be incomplete
        return list(dict.fromkeys(lines))  # forked processes can repeat a warning
    return []


def take_warnings(log: Path) -> list[str]:
    """Return and delete what the process with this log has passed to `warn`."""
    lines = read_warnings(log)
    with contextlib.suppress(OSError):
        Path(f"{log}.warnings").unlink()
    return lines


def last_line(log: Path) -> str:
    """Return the last line of a log; '' when the log is empty or cannot be read."""
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 8192))
        lines = file.read().decode(errors="replace").strip().splitlines()
        return lines[-1] if lines else ""
    return ""


def hide_closed_at_exit() -> None:
    """When the program ends, plesio closes its clients and followers. Print no traceback for threads that wait for them.

    Call this after you have registered the function that closes one, because `atexit` calls the newest function first.
    """
    atexit.unregister(_hide_closed)
    atexit.register(_hide_closed)


def _hide_closed() -> None:
    def hook(failure: threading.ExceptHookArgs) -> None:
        frames = (frame for frame, _ in traceback.walk_tb(failure.exc_traceback))
        call = next((x.f_code.co_name for x in frames if str(x.f_globals.get("__name__")).startswith("plesio.")), "")
        is_closed = isinstance(failure.exc_value, PlesioError) and " is closed; " in str(failure.exc_value)
        if not (is_closed and call.removesuffix("_async") in _RECEIVING):
            former(failure)

    former, threading.excepthook = threading.excepthook, hook
