"""Forks child processes without starting a new interpreter. For parent processes that run no event loop.

The parent reaps its children itself, with `os.waitpid(-1, os.WNOHANG)`, and then calls `ended` for each of them.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from plesio.errors import PlesioError
from plesio.processes import forked_seeds, logs
from plesio.processes.child import die_with_parent
from plesio.processes.restarts import RestartPolicy

POLL_S = 0.01


class ForkedProcess:
    """A child process that runs `main`. Its parent owns this object and can start the child again.

    `pid`: the pid of the child; 0 before `start` and after `ended`.
    """

    def __init__(self, main: Callable[[], None], log: Path, restarts: RestartPolicy) -> None:
        self.main = main
        self.log = log
        self.restarts = restarts
        self.pid = 0
        self._pause_s = 0.0  # how long the next child waits before it runs `main`
        self._started_s = 0.0

    def start(self) -> None:
        """Fork a child. After a failure, the new child waits before it runs `main`, so the parent need not wait."""
        parent, self._started_s = os.getpid(), time.monotonic() + self._pause_s
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # the parent's handler must not run in the child
        try:
            self.pid = os.fork()
            if self.pid == 0:
                self._run(parent, mask)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def ended(self) -> None:
        """Record that the child was reaped. This counts as a failure, so the next child may have to wait."""
        self.pid = 0
        self._pause_s = self.restarts.pause_s(time.monotonic() - self._started_s)

    def stop(self, grace_s: float, hurry: Callable[[], bool] = lambda: False, signum: int = signal.SIGTERM) -> None:
        """Send `signum`, and SIGKILL after `grace_s` seconds or when `hurry()` is true. Returns when the child is reaped."""
        if not self.pid:
            return
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(self.pid, signum)
            until_s = time.monotonic() + grace_s
            while time.monotonic() < until_s and not hurry():
                if os.waitpid(self.pid, os.WNOHANG)[0]:
                    return
                time.sleep(POLL_S)
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)

    def _run(self, parent: int, mask: Iterable[int]) -> None:
        """Run `main` in the child, then exit. `parent`: the parent's pid. `mask`: the signal mask to restore."""
        code = 1
        try:
            signal.set_wakeup_fd(-1)
            for number in (signal.SIGCHLD, signal.SIGTERM):
                signal.signal(number, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C, and then stops this process
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            die_with_parent(parent)
            logs.redirect_output(self.log)
            forked_seeds.after_fork()
            forked_seeds.reseed_torch()
            time.sleep(self._pause_s)
            self.main()
            code = 0
        except SystemExit as end:
            code = end.code if isinstance(end.code, int) else 1
        except PlesioError as error:
            print(f"{self.log.stem}: {error}", file=sys.stderr)
            code = error.exit_code
        except BaseException as error:  # `main` may raise anything
            sys.excepthook(type(error), error, error.__traceback__)
        finally:
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()
                sys.stderr.flush()
            os._exit(code)


def resident_bytes(pid: int) -> int:
    """Return how many bytes of physical memory a process uses; 0 when the process has ended."""
    try:
        with open(f"/proc/{pid}/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0
