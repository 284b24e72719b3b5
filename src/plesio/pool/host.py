"""The main process of a pool. `plesio up` runs it. `plesio.connect` starts it if no pool runs; such a pool is embedded.

It is also the worker node of this machine. It starts the coordinator and the HTTP process, and restarts them if they end,
or if they stay stopped.
The host of an embedded pool reads its settings from stdin, so that other users cannot see the token.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from plesio import registry
from plesio.clock import SystemClock
from plesio.errors import Fenced, PlesioError, UserError
from plesio.journal.lease import Candidate
from plesio.journal.urls import JournalWatch, url_of
from plesio.pool import standby
from plesio.pool.address import HostSettings, disk_problem, leader_host, reachable_host, socket_path, withdraw
from plesio.pool.coordinator import PoolCoordinator
from plesio.pool.core.transaction import Policies
from plesio.pool.http_process import WebSettings, become_web_server
from plesio.pool.placers.process import PlacerProcess
from plesio.pool.worker.node import NodeSettings, WorkerNode
from plesio.processes import logs
from plesio.processes.child import ignore_sigterm
from plesio.processes.forked import ForkedProcess
from plesio.processes.frozen import STOPPED, FreezeWatch
from plesio.processes.launcher import STOP_SIGNAL
from plesio.processes.restarts import RestartPolicy, describe_exit
from plesio.processes.terminal import QueuedOutput
from plesio.wire.polling import polling_event_loop
from plesio.wire.tls import Tls, load

ELECTION_S = 5.0  # how long a host with a journal in a database may need to find the leader
STOP_S = 5.0  # how long a child process may take to end after its signal, before it is killed
FROZEN_S = 10.0  # a child process that cannot run is named after this time; a stopped one is killed after 3 times as long


class PoolHost:
    """The main process of a pool. It owns the coordinator's process, the HTTP process, and this machine's node.

    `say`: a function that prints a message for the user. `placer`: starts workers on other machines.
    """

    def __init__(
        self, settings: HostSettings, say: Callable[[str], None] | None = None, placer: PlacerProcess | None = None
    ) -> None:
        self.placer = placer
        self.settings = settings
        self.say = say or (lambda message: None)
        self._terminal = QueuedOutput(os.dup(2)) if say is not None else None  # the children's own stderr is a log
        self.listener = socket.socket(fileno=settings.listener)
        self.local = socket.socket(fileno=settings.local) if settings.local >= 0 else None
        self.tls: Tls | None = load(settings.tls, serves=True) if settings.tls else None
        logs_folder = Path(settings.folder) / "logs"
        self.coordinator = ForkedProcess(
            self._run_coordinator, logs_folder / "coordinator.log", RestartPolicy(longest_s=5.0, healthy_s=2.0)
        )
        self.web: ForkedProcess | None = None
        if settings.http >= 0:
            web = WebSettings(
                folder=settings.folder, listener=settings.http, token=settings.http_token, tls=settings.tls
            )
            restarts = RestartPolicy(first_s=0.1, longest_s=30.0, healthy_s=10.0)
            self.web = ForkedProcess(lambda: become_web_server(web), logs_folder / "http.log", restarts)
        self.failed: ForkedProcess | None = None
        host, port = self.listener.getsockname()[:2]
        node = NodeSettings(
            host=reachable_host(host) if self.local is None else socket_path(settings.folder), port=port,
            token=settings.token, name=settings.name, slots=settings.slots, folder=str(logs_folder), tags=settings.tags,
            memory_bytes=settings.memory_bytes, pool=settings.folder, own=settings.runs,
        )  # fmt: skip
        self.candidate: Candidate | None = None
        self.tracker: ForkedProcess | None = None  # see standby.py
        if url_of(Path(settings.folder)):
            self.candidate = standby.candidate_at(Path(settings.folder), host, port, settings.standby, self.tls)
            local = f"{reachable_host(host)}:{port}"
            self.tracker = ForkedProcess(lambda: self._track(local), logs_folder / "leader.log", RestartPolicy())
            name = f"host-{self.candidate.name.partition(' ')[0].replace(':', '-')}"
            node = msgspec.structs.replace(node, host=leader_host(settings.folder), name=name, pool="", own=False)
        self.node = WorkerNode(node, self.tls, self._ended, self._close_listeners, self.say, self._check)
        children = {"the coordinator": self.coordinator, "the HTTP process": self.web, "the database monitor": self.tracker}
        self._watches = [(name, child, FreezeWatch()) for name, child in children.items() if child is not None]
        self._checked_s = 0.0
        self._journal = JournalWatch(Path(settings.folder))
        self.node.is_deleted = self._journal.is_lost

    def _check(self, now_s: float) -> None:
        # A user may delete the folder of an embedded pool as soon as the program has ended, so that is no error yet.
        if self._journal.is_lost() and not self.settings.embedded:
            self.node.leaving = self.node.hurry = True
            self._require_journal()
        self._kill_stopped(now_s)
        for name in ("http.log", "page.log", "placer.log"):  # other machines can make these logs grow
            with contextlib.suppress(OSError):
                logs.cut(Path(self.settings.folder, "logs", name))

    def _require_journal(self) -> None:
        """Raise UserError if the folder has lost the journal. A child calls this before it opens the journal."""
        if self._journal.is_lost():
            advice = "restore the folder and start the pool again; without its journal, the pool starts empty"
            if self.candidate is not None:
                advice = "the database still has the pool; start this host again with --store"
            raise UserError(f"{self.settings.folder} or its journal was deleted or moved while the pool used it; {advice}")

    def _kill_stopped(self, now_s: float) -> None:
        """Kill a child that stays stopped, so that `_ended` restarts it. One that waits for a busy disk may be healthy."""
        if now_s - self._checked_s < FROZEN_S / 10:
            return
        self._checked_s = now_s
        for name, child, watch in self._watches:
            cause = watch.check(child.pid or None)
            if watch.checks == 10:
                plan = f"unless it continues, plesio restarts it in {2 * FROZEN_S:.0f} s"
                self.say(f"{name} {cause}; {plan if cause == STOPPED else 'check that disk'}")
            elif watch.checks >= 30 and cause == STOPPED:
                os.kill(child.pid, signal.SIGKILL)

    def _say_in_child(self, text: str) -> None:
        if self._terminal is not None:
            self._terminal.write(f"plesio: {text}\n".encode())

    def _track(self, local: str) -> None:
        assert self.candidate is not None
        self._close_listeners()
        self._require_journal()
        folder, token, with_tls = Path(self.settings.folder), self.settings.token, self.tls is not None
        asyncio.run(standby.track_leader(folder, token, self.candidate, local, self._say_in_child, with_tls))

    def _close_listeners(self) -> None:
        self.listener.close()
        if self.local is not None:
            self.local.close()
        if self.web is not None:
            with contextlib.suppress(OSError):
                os.close(self.settings.http)

    def run(self) -> None:
        """Run until the pool ends, or until SIGINT or SIGTERM. Raises UserError if the coordinator cannot run."""
        self._require_journal()
        self.node.handle_signals()  # Python would drop a KeyboardInterrupt that is raised during a fork
        self.coordinator.start()
        if self.web is not None:
            self.web.start()
        if self.tracker is not None:
            self.tracker.start()
            self.node.quiet_until_s = time.monotonic() + ELECTION_S
        if self.placer is not None:
            self.placer.start(self._close_listeners)
        try:
            self.node.run()
        finally:
            if self.placer is not None:
                self.placer.stop(lambda: self.node.hurry)
            if self.tracker is not None:
                self.tracker.stop(STOP_S)
            if self.web is not None:
                self.web.stop(STOP_S, signum=STOP_SIGNAL)
            self.coordinator.stop(STOP_S, signum=STOP_SIGNAL)
        if self.placer is not None and self.placer.refusal:
            raise UserError(self.placer.refusal)
        if self.failed:
            raise UserError(_last_log_line(self.failed))

    def _ended(self, pid: int, code: int) -> bool:
        """Restart the coordinator or the HTTP process, which has just ended. Return True if the pool must end instead."""
        if self.web is not None and pid == self.web.pid:
            self.web.ended()
            if not self.node.leaving:
                reason = f": {_last_log_line(self.web)}" if code > 0 else ""
                self.say(f"the HTTP process ended ({describe_exit(code)}) and restarts{reason}")
                self.web.start()
            return False
        if self.placer is not None and pid == self.placer.process.pid:
            return self.placer.ended(code, self.node.leaving)
        if self.tracker is not None and pid == self.tracker.pid:
            self.tracker.ended()
            if code == UserError.exit_code or (code > 0 and self.tracker.restarts.exhausted):
                self.failed = self.tracker
                return True
            self.tracker.start()
            return False
        if pid != self.coordinator.pid:
            return False
        self.coordinator.ended()
        restarts = self.coordinator.restarts
        if code == Fenced.exit_code and self.candidate is not None:
            restarts.failures = 0
            self.say(f"the coordinator was displaced, and restarts as a standby: {_last_log_line(self.coordinator)}")
            self.coordinator.start()
            return False
        if code < 0:
            restarts.failures = 0  # the process was killed by a signal, which does not count as a failure
        if code == 2 or restarts.exhausted or (code == 0 and (self.settings.embedded or self.node.leaving)):
            withdraw(Path(self.settings.folder))
            self._close_listeners()  # otherwise new clients could connect, and would wait for an answer in vain
            self.failed, self.node.hurry = self.coordinator if code > 0 else self.failed, code > 0
            self.node.pool_ended = self.settings.embedded  # a standby would record an interrupted task as cancelled
            return True
        reason = f": {_last_log_line(self.coordinator)}" if code > 0 else ""
        self.say(f"the coordinator ended ({describe_exit(code)}) and restarts{reason}")
        self.coordinator.start()
        return False

    def _run_coordinator(self) -> None:
        ignore_sigterm()
        with asyncio.Runner(loop_factory=polling_event_loop) as runner:
            runner.run(self._serve(Path(self.settings.folder)))

    async def _serve(self, folder: Path) -> None:
        settings = self.settings
        order = registry.ORDERS.load(settings.order)()
        placement = registry.PLACEMENTS.load(settings.placement)()
        policies = Policies(order=order, placement=placement)
        pool = PoolCoordinator(
            folder, settings.token, SystemClock(), self.tls, settings.sync, settings.embedded, policies
        )
        self._require_journal()
        pool.say = self._say_in_child
        asyncio.get_running_loop().add_signal_handler(STOP_SIGNAL, pool.stopping.set)
        await pool.run(self.listener, self.local, self.candidate)


def _last_log_line(process: ForkedProcess) -> str:
    return disk_problem(process.log.parents[1]) or logs.last_line(process.log) or f"see {process.log}"


def main() -> None:
    """Run the host of an embedded pool."""
    if not (line := sys.stdin.buffer.readline()):  # Ctrl-C has ended the program that was starting this pool
        return
    settings = msgspec.json.decode(line, type=HostSettings)
    logs.redirect_output(Path(settings.folder) / "logs" / "host.log")
    try:
        PoolHost(settings).run()
    except PlesioError as error:
        print(f"pool: {error}", file=sys.stderr, flush=True)
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
