"""Keeps a command working if its terminal stops reading, as after Ctrl-S, and ends it in order if the terminal closes."""

from __future__ import annotations

import contextlib
import io
import os
import select
import signal
import stat
import sys
import threading
from collections.abc import Iterator
from typing import Any

WAIT_S = 0.2  # how long a write waits for a reader that has kept up until now
LIMIT_BYTES = 16 << 20  # if this much output waits for the reader, further output is dropped


class QueuedOutput(io.RawIOBase):
    """Writes to a file descriptor in a thread, which runs only while output waits. If the reader has ended, drops output."""

    def __init__(self, descriptor: int, limit_bytes: int = LIMIT_BYTES) -> None:
        self.name = descriptor
        self._limit_bytes = limit_bytes
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._changed = threading.Condition()  # guards the next three
        self._queued = bytearray()
        self._dropped_bytes = 0
        self._busy = False

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self.name

    def isatty(self) -> bool:
        return os.isatty(self.name)

    def write(self, data: Any) -> int:
        if self._pid != os.getpid():  # a forked process has neither the thread nor a duty to write its parent's output
            self._reset()
        with contextlib.suppress(OSError):
            if stat.S_ISREG(os.fstat(self.name).st_mode):  # a log file has no reader to wait for
                return os.write(self.name, data)
        with self._changed:
            if len(self._queued) >= self._limit_bytes:
                self._dropped_bytes += len(data)
            else:
                self._queued += data
            if not self._busy:
                try:
                    threading.Thread(target=self._write_queued, name="plesio-output", daemon=True).start()
                    self._busy = True
                except RuntimeError:  # the system allows no further thread
                    self._write_queued()
                self.wait(WAIT_S)  # this keeps the order with stdout, and a process that is killed next loses no line
        return len(data)

    def wait(self, timeout_s: float | None) -> bool:
        """Wait until all output is written, and return whether it is."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._busy, timeout_s)

    def _write_queued(self) -> None:
        while data := self._take():
            with contextlib.suppress(OSError):
                while data:
                    select.select([], [self.name], [])  # another program may have made the descriptor non-blocking
                    data = data[os.write(self.name, data) :]

    def _take(self) -> memoryview:
        with self._changed:
            data, self._queued = self._queued, bytearray()
            if self._dropped_bytes:
                data += f"\nplesio: {self._dropped_bytes} bytes of output were dropped, because nobody read it\n".encode()
            self._dropped_bytes, self._busy = 0, bool(data)
            self._changed.notify_all()
            return memoryview(data)


@contextlib.contextmanager
def queued_stderr() -> Iterator[None]:
    """Send `sys.stderr` through a QueuedOutput inside the `with` block. Only the main thread may call this function.

    When the block ends, the function waits until all queued output is written.
    """
    before = sys.stderr
    if before is not sys.__stderr__ or before is None:
        yield
        return
    output = QueuedOutput(before.fileno())
    stream = sys.stderr = io.TextIOWrapper(output, before.encoding, before.errors, line_buffering=True)
    try:
        yield
    finally:
        stream.flush()
        sys.stderr = before
        if not output.wait(WAIT_S):
            for number in (signal.SIGINT, signal.SIGTERM):  # the command's own handlers would not end this wait
                signal.signal(number, signal.SIG_DFL)
            output.wait(None)


def stop_on_hangup() -> None:
    """Treat the first SIGHUP as SIGTERM, so that a command whose terminal closes keeps its work. Respects `nohup`."""
    command = os.getpid()

    def on_hangup(*_: object) -> None:
        signal.signal(signal.SIGHUP, lambda *_: None)  # both the shell and the kernel send the signal
        if os.getpid() == command:  # the command itself stops its forked processes
            os.kill(command, signal.SIGTERM)

    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        signal.signal(signal.SIGHUP, on_hangup)
