"""The child process of a pool's host in which a placer runs."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections import defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from plesio.core.refusals import printable_lines
from plesio.errors import UserError, WireError
from plesio.journal.urls import url_of
from plesio.pool.address import LEADER, reachable_host
from plesio.pool.placers.placed_worker import WorkerOrder
from plesio.pool.worker.node import DRAIN_S
from plesio.processes import logs
from plesio.processes.forked import ForkedProcess
from plesio.processes.restarts import RestartPolicy, describe_exit
from plesio.processes.terminal import QueuedOutput
from plesio.wire.addresses import LeaderFile

POLL_S = 0.5
LEAVE_S = DRAIN_S + 5.0  # how long the placer waits for its workers to finish their tasks
CLOSE_S = 15.0  # how long the placer may then take to end
REMEMBERED = 40  # how many messages of each worker are compared with a new one
Messages = list[tuple[str, str]]  # (the worker that a message is about, the message)


class Placer(Protocol):
    """Keeps workers running on other machines. The workers must end when the placer's process dies."""

    def open(self, order: WorkerOrder, say: Callable[[str], None]) -> None:
        """Prepare to start workers like `order`. May wait. Raises UserError if no worker could ever start."""

    def poll(self, leave: bool) -> tuple[Messages, bool]:
        """Start missing workers, or with `leave`, let all finish their tasks and end. Return (new messages, all ended)."""

    def close(self) -> None:
        """Release what `open` has acquired, also if `open` failed."""


class PlacerProcess:
    """Runs a placer in a child process, and prints its messages. The pool's host owns this object.

    Placed workers know only this host's address. So in a pool with a standby, they run only while this host leads.
    """

    def __init__(self, placer: Placer, order: WorkerOrder, folder: Path) -> None:
        self.placer = placer
        self.order = order
        self.folder = folder  # the pool's folder
        self.process = ForkedProcess(
            self._run, folder / "logs" / "placer.log", RestartPolicy(first_s=1.0, longest_s=30.0)
        )
        self.refusal = ""  # why the placer could not start
        self._in_child: Callable[[], None] = lambda: None
        self._terminal: QueuedOutput | None = None  # the host's stderr, because the child's own stderr is its log
        self._leave_s = 0.0  # in the child: when the host asked it to end
        self._printed: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=REMEMBERED))

    def start(self, in_child: Callable[[], None]) -> None:
        """Start the process. It first calls `in_child`."""
        self._in_child, self._terminal = in_child, QueuedOutput(os.dup(2))
        self.process.start()

    def ended(self, code: int, leaving: bool) -> bool:
        """Restart the ended process, unless the pool is `leaving`. If its first start was refused, return True instead."""
        first = self.process.restarts.failures == 0 and not url_of(self.folder)  # a new leader must not end the pool
        self.process.ended()
        reason = logs.last_line(self.process.log).removeprefix(f"{self.process.log.stem}: ")
        if first and code == UserError.exit_code:
            self.refusal = reason or f"the workers could not start; see {self.process.log}"
        elif not leaving:
            if code:
                why = reason if code == UserError.exit_code else f"see {self.process.log}"
                self._say(f"the process that places workers ended ({describe_exit(code)}) and restarts; {why}")
            self.process.start()
        return bool(self.refusal)

    def stop(self, hurry: Callable[[], bool]) -> None:
        """Let the workers finish their tasks, and end the process. Kill it as soon as `hurry` returns True."""
        if self.process.pid and not hurry():
            self._say("waiting for the placed workers to leave; press Ctrl-C again to end them now")
        self.process.stop(LEAVE_S + CLOSE_S, hurry)

    def _run(self) -> None:
        self._in_child()
        os.setsid()  # Ctrl-C must not reach ssh or Ray: the workers first finish their tasks
        if not self._leads():
            self._say("this host places its workers only while it leads the pool")
        while not self._leads():
            time.sleep(POLL_S)
        try:
            self.placer.open(self.order, self._say)
            signal.signal(signal.SIGTERM, self._on_term)
            left = False
            while not left and self._leads() and not (self._leave_s and time.monotonic() > self._leave_s + LEAVE_S):
                messages, left = self.placer.poll(leave=bool(self._leave_s))
                self._report(messages)
                time.sleep(POLL_S)
        finally:
            self.placer.close()

    def _leads(self) -> bool:
        if not url_of(self.folder):
            return True
        with contextlib.suppress(WireError):  # no host leads yet
            return LeaderFile(self.folder / LEADER).find() == (reachable_host(self.order.host), self.order.port)
        return False

    def _on_term(self, *_: object) -> None:
        self._leave_s = time.monotonic()

    def _report(self, messages: Messages) -> None:
        """Log the messages. Print each only once until its worker joins, so that retries do not fill the terminal."""
        for source, text in messages:
            print(f"{time.strftime('%F %T')} {source}: {text}")
            if text.startswith("joined the pool"):
                self._printed[source].clear()
            if text not in self._printed[source]:
                self._printed[source].append(text)
                self._say(f"{source}: {text}")

    def _say(self, text: str) -> None:
        if self._terminal is not None:
            # A task can write to its session. Its lines are indented, so that they cannot pose as plesio's own.
            self._terminal.write("plesio: {}\n".format(printable_lines(text).replace("\n", "\n  ")).encode())
