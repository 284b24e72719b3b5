"""`plesio run`: start coordinator, synchronizer and learners, restart those that die, and stop all when the run is over.

The supervisor owns the listening sockets, so a restarted coordinator has the same address.
"""

from __future__ import annotations

import asyncio
import secrets
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from plesio.core.refusals import printable_lines
from plesio.errors import PlesioError, PortInUse, UserError
from plesio.processes.frozen import FreezeWatch
from plesio.processes.launcher import ProcessSpec
from plesio.processes.secret_texts import text_without_secrets
from plesio.training import protocol as m
from plesio.training.core import hangs, names
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.followers import access
from plesio.training.launch.faults import InjectedFault
from plesio.training.launch.last_uploads import LastUploads
from plesio.training.launch.local_ranks import LocalRanks
from plesio.training.launch.managed import REGIONAL, ManagedProcess
from plesio.training.launch.parts_wait import PartsWait, step_warnings
from plesio.training.launch.process_group import ProcessGroup
from plesio.training.launch.waits import STALE_S
from plesio.wire.addresses import listen
from plesio.wire.tls import Tls

GRACE_S = 10.0  # seconds between a learner's SIGTERM and SIGKILL; other processes get half of it
DRAIN_S = 5.0  # after GRACE_S: how long to wait until all learners have left and all versions are committed
DRAINED_PER_S, LONGEST_DRAIN_S = 1e6, 900.0  # DRAIN_S grows by a second for this many parameters, and GRACE_S by a tenth
CONCLUDE_S = 10.0  # after all scripts have ended: how long to wait until the run is finished
SILENT_S = 120.0  # likewise, if the coordinator is silent; this is enough to restart a frozen one
FROZEN_S = 10.0  # a coordinator or synchronizer that cannot run is named after this time, and killed after 3 times as long
UNDONE = (
    "the run is not finished: all scripts have ended, but a fault has undone their last work; `{}` trains on "
    "these batches again. If the script would load its own checkpoint and skip them, move that checkpoint away first. "
    "A script that ends with `os._exit` also causes this; let it end normally"
)
UNFINISHED = (
    "the run is not finished, and has written no model: this command's scripts have ended, but other learners have not "
    "left, or the coordinator does not answer; continue with `{}`"
)
NEVER_JOINED = (
    "the script ended without taking part in the run; add `run = plesio.join()` and `model, optimizer, loader = "
    "run.prepare(model, optimizer, loader)` before its training loop"
)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A run's specification, and the options with which this machine runs it."""

    spec: RunSpec
    run_dir: Path
    token: str
    listen: tuple[str, int] = ("127.0.0.1", 0)
    slowdowns: dict[str, float] = {}
    faults: tuple[InjectedFault, ...] = ()
    tls: Tls | None = None
    local: bool = True  # whether the learners run on this machine; if not, a pool runs them
    prefix: str = "learner"  # of the learners' names; each standby has its own
    ranks: LocalRanks = LocalRanks()


class Supervisor(ProcessGroup):
    """Owns all processes of a run on this machine, and the sockets on which they listen."""

    def __init__(self, plan: Plan, show: Callable[[m.Status], None], say: Callable[[str], None]) -> None:
        own = plan.ranks.names(f"{plan.prefix}-{i}" for i in range(plan.spec.started_learners * plan.local))
        super().__init__(plan.run_dir, ["coordinator", "synchronizer", *own], plan.token, say, plan.tls, show)
        self.plan, self.ranks = plan, plan.ranks
        self.secret = self.name_secret = secrets.token_hex(16)  # see `protocol.TRUSTED_ROLES`
        self.follow_token = access.follow_token(plan.token, plan.spec)
        self.sockets: dict[str, socket.socket] = {}
        self.gathers = True  # whether the first round waits for this machine's learners
        self.reports = True  # after `run`: whether this command writes the run's report
        self.parts_wait = PartsWait({child.member for child in self.learners})
        self._of_script: UserError | None = None  # the error with which a learner's script has ended the run

    def may_upload(self) -> bool:
        """Return whether this command may write to the run's shared folder now. Any thread may call it."""
        return True

    def lasting_warnings(self) -> list[str]:
        """Return the learners' warnings that the run's summary repeats, because results are missing or wrong."""
        marks = (
            "run.first", m.NOT_IN_MODEL, m.NOT_TRAINED, m.WRONG_EPSILON, m.OTHER_COPY, m.MODELS_DIFFER, m.TOO_EARLY,
            m.TRAINS_REST, m.TRAINED_TWICE, m.TOO_LONG, m.WRONG_SCORES, m.LOST_CHANGE, m.ENDED_IN_REPLAY, *m.WRONG_RATE,
            m.WRONG_SAMPLES, m.WRONG_MEAN,
        )  # fmt: skip
        senders = dict[str, list[str]]()
        for name, text in ((c.name, x) for c in self.learners for x in c.warnings if any(mark in x for mark in marks)):
            senders.setdefault(printable_lines(text_without_secrets(text, self.launcher.secrets)), []).append(name)
        return [f"{', '.join(names)}: {x}" if "this learner" in x.lower() else x for x, names in senders.items()]

    def stream_warnings(self) -> list[str]:
        """Return the summary's warnings about records of a stream that the model lacks."""
        return [*self.parts_wait.warnings, *(step_warnings(self.status) if self.status is not None else ())]

    async def connect(self) -> None:
        """Stay connected to the coordinator until cancelled."""
        await self.stay_connected(*self._coordinator(), self.secret)

    async def run(self) -> None:
        """Start all processes and return when the run is finished or stopped. Raises PlesioError if the run failed."""
        self.sockets["coordinator"], self.sockets["synchronizer"] = bind_pair(*self.plan.listen)
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, self.on_signal, signum)
        try:
            host, port = self.sockets["coordinator"].getsockname()[:2]
            access.announce(self.run_dir, host, port, self.follow_token, self.tls.text if self.tls is not None else "")
            self.spawn(self.report_waits())
            self.spawn(self._start_all())
            await self._until_over()
        finally:
            await self.close()
            for listener in self.sockets.values():
                listener.close()
        if self.error is not None and self.error is self._of_script and self.status is not None and self.status.tokens:
            self.say(f"the training is kept; unless told otherwise below, correct the error and {self.how_to_continue()}")
        if self.error is not None:
            raise self.error

    def _script_error(self, child: ManagedProcess, code: int) -> PlesioError:
        error = super()._script_error(child, code)
        if child.learner and isinstance(error, UserError) and self.run_dir.is_dir() and self.error is None:
            self._of_script = error
        return error

    async def _start_all(self) -> None:
        """Start all processes. This is a background task, so that Ctrl-C works during the slow import of torch."""
        for child in self.children.values():
            if not self.ending:
                await self.start(child)
        self.spawn(self.connect())
        self.spawn(self.watch_exits())
        self.spawn(self._finish_without_hung())
        for name in self.sockets:
            self.spawn(self.kill_if_frozen(self.children[name]))
        self.inject()

    async def kill_if_frozen(self, child: ManagedProcess) -> None:
        """Until cancelled, kill this process whenever it cannot run for a long time. `watch_exits` then restarts it."""
        watch = FreezeWatch()
        while True:
            await asyncio.sleep(FROZEN_S / 10)
            cause = watch.check(self.launcher.pid(child.id))
            if watch.checks == 10:
                self.say(f"the {child.name} {cause}; unless it continues, plesio restarts it in {2 * FROZEN_S:.0f} s")
            elif watch.checks == 30:
                self.launcher.signal(child.id, signal.SIGKILL)

    def _coordinator(self) -> tuple[str, int]:
        """Return the address at which processes on this machine reach the coordinator."""
        host, port = self.sockets["coordinator"].getsockname()[:2]
        return access.LOOPBACK.get(host, host), port

    def process(self, child: ManagedProcess) -> ProcessSpec:
        env, spec = self.environment(child, self._coordinator()), self.plan.spec
        sockets = {"listener": self.sockets[child.name].fileno()} if child.name in self.sockets else {}
        trusted = {**self.secrets, m.SECRET_VARIABLE: self.secret}
        if child.name == "coordinator":
            spec = msgspec.structs.replace(spec, own_learners=self.plan.local)
            env["PLESIO_SPEC"] = msgspec.json.encode(spec).decode()
            if self.gathers and child.restarts.failures == 0:  # the user has just started or resumed the run
                env["PLESIO_GATHER"] = "1"
            return ProcessSpec(
                name=child.name, target="plesio.training.coordinator:main", env=env, secrets=trusted,
                fresh=True, sockets=sockets,
            )  # fmt: skip
        if child.name == "synchronizer":
            trusted |= {access.TOKEN_VARIABLE: self.follow_token, names.PROOF_VARIABLE: self.proof(REGIONAL)}
            env |= {"OMP_NUM_THREADS": "1", "PLESIO_KEEP_SNAPSHOTS": str(max(1, spec.keep_snapshots))}
            target = "plesio.training.synchronizer.process:main"
            return self.ranks.adapt(ProcessSpec(name=child.name, target=target, env=env, secrets=trusted, sockets=sockets))
        if child.member == "synchronizer":
            return self.fragment_process(child, env)
        if child.name == REGIONAL:
            return self.regional_process(env)
        return self.learner_process(child, spec.script, spec.argv, env, self.plan.slowdowns.get(child.member, 1.0))

    def on_all_done(self) -> None:
        if self.finished.is_set() or self.ending or self.stop_requested.is_set():  # the scripts may have got SIGTERM, too
            return
        if self.ended_in_replay():
            self.spawn(self._stop_unfinished())
        else:
            self.spawn(self._conclude())

    async def _stop_unfinished(self) -> None:
        """Commit the run's work, and end with an error, because no script has reached the run's current epoch."""
        await self._drain()
        advice = f"change the script as the warning says, and continue with `{self.resume_command()}`"
        self.give_up(UserError(f"the run is not finished: in every learner, {m.ENDED_IN_REPLAY}; {advice}"))

    async def _finish_without_hung(self) -> None:
        """Ask the coordinator to finish the run whenever some scripts have ended, and all others pause for too long."""
        while not self.finished.is_set() and not self.ending:
            left, status = self.unfinished(), self.status
            if status is not None and 0 < len(left) < self.plan.spec.started_learners:
                stuck = {hangs.HANGS, hangs.STALLS} if status.undone else {hangs.HANGS}  # an undone run never finishes
                if set(left.values()) <= stuck and not status.live:
                    await self._conclude()
                elif left.keys() <= {x.name for x in status.learners if x.stack and self.may_leave_behind(x.state)}:
                    self.send(s.AllEnded())
            await asyncio.sleep(0.5)

    def may_leave_behind(self, state: str) -> bool:
        """Return whether the run may finish while a learner in this state pauses."""
        return self.plan.local or state in (hangs.HANGS, hangs.STALLS)  # a pool soon ends the tasks of a finished run

    async def _conclude(self) -> None:
        """All scripts have ended: finish the run. If other machines still train, ask their learners to leave."""
        await self._wait_for_parts()
        await self._ask_to_finish(CONCLUDE_S)
        if self._is_unsettled() and await self.wait_for_downloads(self.other_learners()):
            await self._ask_to_finish(CONCLUDE_S)
        if self._is_unsettled() and self.status is not None and self.status.live:
            await self._announce_stop()
            await self._ask_to_finish(GRACE_S + CONCLUDE_S)
        if not self._is_unsettled():
            return
        if not (undone := self.status is not None and self.status.undone):
            await self._drain()
        if not self.finished.is_set():
            self.give_up(PlesioError((UNDONE if undone else UNFINISHED).format(self.resume_command())))

    async def _wait_for_parts(self) -> None:
        """Wait while learners on other machines train their parts of a stream, because no other learner reads these."""
        if self.plan.spec.expected_guests:
            await self.wait_for_status()
        said = ""
        while self._is_unsettled() and self.status and (line := self.parts_wait.update(self.status, time.monotonic())):
            if line != said:
                self.say(said := line)
            await asyncio.sleep(0.2)

    async def wait_for_status(self) -> None:
        """Wait up to CONCLUDE_S for a new status. The last one may be older than the first push of a short script."""
        began_s = time.monotonic()
        while self.status_s < began_s and time.monotonic() < began_s + CONCLUDE_S:
            await asyncio.sleep(0.05)

    def _is_unsettled(self) -> bool:
        return not (self.finished.is_set() or self.ending or self.stop_requested.is_set())

    async def _ask_to_finish(self, wait_s: float) -> None:
        """Wait for the run's end for `wait_s`. Wait longer while it saves its model, or its coordinator cannot work."""
        before, began_s = self.status, time.monotonic()
        until_s = began_s + wait_s
        while time.monotonic() < until_s and self._is_unsettled():
            self.send(s.AllEnded())
            await asyncio.sleep(0.2)
            status, now_s = self.status, time.monotonic()
            if status is not None and status is not before and not status.learners:
                self.give_up(UserError(NEVER_JOINED))
            elif now_s - self.status_s > STALE_S:
                until_s = min(now_s + wait_s, max(began_s, self.status_s) + SILENT_S)
            elif status is not None and (status.saving or status.journal_wait_s > STALE_S):
                until_s = now_s + wait_s

    def resume_command(self) -> str:
        return f"plesio resume {self.run_dir}"

    async def _until_over(self) -> None:
        """Wait for the end of the run or for Ctrl-C, then stop all processes."""
        finished = asyncio.create_task(self.finished.wait())
        stopped = asyncio.create_task(self.stop_requested.wait())
        await asyncio.wait([finished, stopped], return_when=asyncio.FIRST_COMPLETED)
        finished.cancel()
        stopped.cancel()
        await self.shut_down()

    async def shut_down(self) -> None:
        """Stop the learners first and the coordinator last."""
        if not self.finished.is_set() and self.plan.local:  # a pool stops its learners itself
            await self._announce_stop()
        if not self.finished.is_set() and self.error is None:
            if self.status is not None and self.status.learners:
                await self._drain()
            else:
                self.say("stopping; no learner has joined the run yet")
        if self.finished.is_set() and self.plan.local:
            await self.wait_for_scripts()
        if self.finished.is_set() and self.status and (others := self.other_learners()):
            if not self.status.finished:
                await self.wait_for_status()
            await self.wait_for_downloads(others)
        grace_s = 0.0 if self.stop_requested.is_set() and self.error is None else GRACE_S  # Ctrl-C: do not wait
        await self.stop(self.learners, grace_s)
        if self._of_script is not None and self.status is not None and self.status.learners:
            self.stop_requested.clear()  # the script may have failed after its training, which must not be lost
            await self._commit_all(time.monotonic() + DRAIN_S + self._large_s())
        for name in ("synchronizer", "coordinator"):
            await self.stop([self.children[name]], grace_s / 2)

    async def _announce_stop(self) -> None:
        """Tell the coordinator that the run stops. If the last status shows no learner, wait for a newer status."""
        until_s = time.monotonic() + DRAIN_S
        self.send(stopping := m.Stopping(failed=self.error is not None))
        while self.children["coordinator"].id and any(c.started_s for c in self.learners) and time.monotonic() < until_s:
            if self.status is not None and (self.status.learners or self.status.stopping):
                return
            await asyncio.sleep(0.05)
            self.send(stopping)

    async def _drain(self) -> None:
        """Stop the learners, which first send their finished work. Then wait until all versions are committed.

        The learners of `plesio join` leave by themselves, in the same time.
        """
        began_s = time.monotonic()
        self.say(
            "committing finished work, then stopping; `plesio resume` continues the run; press Ctrl-C again to stop at once"
        )
        await self.leave(GRACE_S + self._large_s() / 10, uploads := LastUploads())
        await self._commit_all(max(began_s + GRACE_S, time.monotonic()) + DRAIN_S + self._large_s(), uploads)

    def _large_s(self) -> float:
        return min(LONGEST_DRAIN_S, self.status.parameters / DRAINED_PER_S) if self.status is not None else 0.0

    async def _commit_all(self, until_s: float, uploads: LastUploads | None = None) -> None:
        """Wait until all learners have left and all versions are committed. A Ctrl-C ends the wait; also see `may_wait`."""
        uploads = uploads or LastUploads()
        while uploads.may_wait(self.status, time.monotonic(), until_s):
            if self.stop_requested.is_set() or self.finished.is_set():
                break
            if notice := uploads.notice(time.monotonic(), until_s):
                self.say(notice)
            self.send(s.Drain())
            before = self.status
            await asyncio.sleep(0.5)
            now = self.status
            if now is None or now is before:
                continue
            if now.version == now.committed and all(x.state in ("gone", "silent") for x in now.learners):
                break
        if self.status is not None and (lost := max(uploads.merged_tokens, self.status.merged_tokens) - self.status.tokens):
            self.say(f"the last {lost} tokens are not committed; a resumed run trains on them again")

    def inject(self) -> None:
        """Start a background task for each planned fault."""
        began_s = time.monotonic()
        for fault in self.plan.faults:
            self.spawn(self._inject(fault, began_s))

    async def _inject(self, fault: InjectedFault, began_s: float) -> None:
        """Wait until the fault is due, then send its signal. `began_s`: when all processes were started (time.monotonic)."""
        while not self.finished.is_set():
            if fault.due(time.monotonic() - began_s, self.status.merged_tokens if self.status else 0):
                break
            await asyncio.sleep(0.05)
        else:
            self.say(f"--chaos: the run has finished before the {fault}; choose an earlier time or a longer run")
            return
        targets = [c for c in self.children.values() if c.id and fault.target in ("all", c.name)]
        for child in targets:
            self.say(f"injected fault: {signal.Signals(fault.signum).name} to {child.name}")
            self.launcher.signal(child.id, fault.signum)
            if fault.signum == signal.SIGSTOP:
                self.spawn(self._continue(child.id, fault.lasts_s))
        if not targets:
            self.say(f"injected fault: {fault} had no effect, because the process was not running")

    async def _continue(self, id: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self.launcher.signal(id, signal.SIGCONT)


def bind_pair(host: str, port: int, attempts: int = 100) -> tuple[socket.socket, socket.socket]:
    """Return sockets that listen on a port and on the next one. Port 0: any free pair. Raises PortInUse."""
    first = bind(host, port)
    try:
        return first, bind(host, min(65535, first.getsockname()[1] + 1))
    except PortInUse:
        first.close()
        if port or not attempts:
            raise
    return bind_pair(host, port, attempts - 1)


def bind(host: str, port: int) -> socket.socket:
    """Return a socket that listens on host:port. Raises PortInUse if that is not possible."""
    try:
        listener = listen(host, port, backlog=256)
    except OSError as error:
        # `os.strerror` does not know the errors of host name lookups.
        reason = str(error.strerror).partition(" (while")[0]
        raise PortInUse(f"cannot listen on {host}:{port}: {reason}; choose another address with --listen") from error
    listener.setblocking(False)
    return listener
