"""The processes that one `plesio` command starts, restarts when they die, and stops together.

The command tells the coordinator which processes have ended. If a process cannot be restarted, the command ends with an
error that says why.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import signal
import socket
import time
from collections.abc import Callable, Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from plesio.core.refusals import printable_lines
from plesio.errors import PlesioError, WireError
from plesio.journal.urls import JournalWatch
from plesio.processes import logs
from plesio.processes.frozen import STOPPED, FreezeWatch
from plesio.processes.launcher import SEED_VARIABLE, TERMINATED, Exit, ProcessSpec
from plesio.processes.local import LocalLauncher
from plesio.processes.restarts import describe_exit
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import hangs, names
from plesio.training.core import stimuli as s
from plesio.training.failover.coordinators import CoordinatorList
from plesio.training.groups.messages import RESTART
from plesio.training.launch import gpus
from plesio.training.launch.last_uploads import LONGEST_S, STILL_RECEIVING, LastDownloads, LastUploads
from plesio.training.launch.local_ranks import LocalRanks, take_waits
from plesio.training.launch.managed import REGIONAL, ManagedProcess
from plesio.training.launch.recorded_errors import ShownWarnings, deleted, ended_late, error_of, has_recorded_error
from plesio.training.launch.waits import WaitReporter
from plesio.training.restarts import Restarts
from plesio.wire import channel as wire
from plesio.wire.handshake import Ticket
from plesio.wire.reconnect import keep_connected
from plesio.wire.tls import VARIABLE as TLS_VARIABLE
from plesio.wire.tls import Tls

# The launcher imports these modules before it forks the learners: torch's optimizers need torch._dynamo, which takes
# seconds to load. With a GPU, it imports none of them: an import may start CUDA, which then fails in forked processes.
SCRIPT_MODULES = ("torch._dynamo", "plesio.training.learner.loop", "plesio.training.prepared.objects")
WAITS_S = 1.0  # seconds between two checks for learners that keep the run waiting
AFTER_RUN_S = 300.0  # after the run is finished: how long to wait for the end of the scripts
COORDINATOR_GONE_S = 10.0  # after the run, a coordinator that sends no status for this long has ended
HUNG_S = {hangs.HANGS: 20.0, hangs.STALLS: AFTER_RUN_S, hangs.PAUSES: math.inf}  # replaces AFTER_RUN_S for a hung script
STOPPED_CHECKS = 50  # after the run, a script hangs if this many checks in a row, ten a second, find its process stopped


class ProcessGroup:
    """Owns processes, the launcher that starts them, and a link to the coordinator. Subclasses define which programs run."""

    role = "launcher"

    def __init__(
        self, run_dir: Path, children: Iterable[str], token: str, say: Callable[[str], None], tls: Tls | None = None,
        show: Callable[[m.Status], None] = lambda status: None,
    ) -> None:  # fmt: skip
        self.run_dir, self.token = run_dir, token
        self.tls, self.say, self.restarts = tls, say, Restarts(run_dir)
        self.show = show  # called with each new status of the run
        self.launcher = LocalLauncher(run_dir / "logs", () if gpus.may_exist() else SCRIPT_MODULES, same_hashes=True)
        self.children = {name: ManagedProcess(name) for name in children}
        self.channel: wire.Channel | None = None
        self.coordinators: CoordinatorList | None = None
        self.ended: list[s.ProcessEnded] = []  # reports about ended processes, sent again after each reconnection
        self.status: m.Status | None = None
        self.status_s = 0.0  # when `status` arrived
        self.finished = asyncio.Event()
        self.stop_requested = asyncio.Event()
        self._signal_s = -math.inf  # when the last signal arrived
        self.error: PlesioError | None = None
        self.ending = False  # true once this group stops its processes: then it restarts none
        self.tasks: set[asyncio.Task[None]] = set()
        self.region = ""  # the region of this group's learners
        self._regional: socket.socket | None = None
        self.name_secret = ""  # the learners' proofs are derived from it; without a shared store, so are their tickets
        self.ranks, self.watch = LocalRanks(), m.WatchStatus()
        self.journal_watch, self._warnings = JournalWatch(run_dir), ShownWarnings(lambda line: self.say(line))

    def add_regional(self, listener: socket.socket) -> None:
        """Also run a synchronizer for `region`, which listens on this socket."""
        self._regional, self.children = listener, {REGIONAL: ManagedProcess(REGIONAL), **self.children}

    def regional_process(self, env: dict[str, str]) -> ProcessSpec:
        assert self._regional is not None
        return ProcessSpec(
            name=REGIONAL, target="plesio.training.regions.process:main", env=env | {"OMP_NUM_THREADS": "1"},
            secrets=self.secrets | {names.PROOF_VARIABLE: self.proof(REGIONAL)},
            sockets={"listener": self._regional.fileno()},
        )  # fmt: skip

    def fragment_process(self, child: ManagedProcess, env: dict[str, str]) -> ProcessSpec:
        env, target = env | {"OMP_NUM_THREADS": "1"}, "plesio.training.groups.owner:main"
        return self.ranks.adapt(ProcessSpec(name=child.name, target=target, env=env, secrets=self.secrets))

    # -- for subclasses

    def process(self, child: ManagedProcess) -> ProcessSpec:
        """Return how to start this process: its program and its environment variables."""
        raise NotImplementedError(f"{type(self).__name__} does not define how to start {child.name}")

    def on_all_done(self) -> None:
        """Called when all learners of this group have ended and none will be restarted."""

    def how_to_continue(self) -> str:
        """Return what the user must do after this command has ended with an error."""
        return "continue with `plesio resume`"

    # -- processes

    @property
    def learners(self) -> list[ManagedProcess]:
        """The processes that run the user's script."""
        return [c for c in self.children.values() if c.learner]

    def unfinished(self) -> dict[str, str]:
        """Return the state of each learner whose script runs. A learner that has missed the run's end counts as hung."""
        states = {x.name: x.state for x in self.status.learners} if self.status is not None else {}
        missed = "silent" if self.finished.is_set() and time.monotonic() - self.status_s > COORDINATOR_GONE_S else None
        return {x: hangs.HANGS if states.get(x, "") == missed else states.get(x, "") for x in self.running_scripts()}

    def running_scripts(self) -> list[str]:
        return list(dict.fromkeys(c.member for c in self.learners if not c.done))

    def other_learners(self) -> list[str]:
        """Return the run's learners that other commands have started."""
        return [x.name for x in self.status.learners if x.name not in self.children] if self.status else []

    async def wait_for_scripts(self) -> None:
        """After the run is finished, wait until the scripts have ended. Kill hung or stopped scripts; see HUNG_S."""
        until_s, hung, watches = time.monotonic() + AFTER_RUN_S, "", [(c, FreezeWatch()) for c in self.learners]
        while (left := self.unfinished()) and not self.stop_requested.is_set():
            for child, watch in watches:
                if watch.check(self.launcher.pid(child.id)) == STOPPED and watch.checks >= STOPPED_CHECKS:
                    left[child.member] = hangs.HANGS
                    if watch.checks == STOPPED_CHECKS:
                        self.say(f"{child.name} is stopped; `kill -CONT {self.launcher.pid(child.id)}` continues its script")
            was_hung, hung = hung, ", ".join(left) if all(state in HUNG_S for state in left.values()) else ""
            if hung != was_hung:
                wait_s = max(HUNG_S.get(state, AFTER_RUN_S) for state in left.values())
                until_s = time.monotonic() + wait_s
                if hung:
                    plan = f"ends {hung} in {wait_s:.0f} s" if wait_s < math.inf else f"waits for {hung}"
                    self.say(f"the model is saved; plesio {plan}; press Ctrl-C to end the script now")
            if time.monotonic() > until_s:
                await self.stop(self.learners if hung else [], 0.0)
                return
            await asyncio.sleep(0.1)

    async def start(self, child: ManagedProcess) -> None:
        """Start the process `child`. Its incarnation, a new random id, distinguishes it from earlier processes."""
        child.incarnation = secrets.token_hex(6)
        child.started_s, child.prepared = time.monotonic(), False
        child.generation = sum(x.generation for x in self.status.learners if x.name == child.name) if self.status else 0
        child.id = await self.launcher.start(self.process(child))

    def learner_process(
        self, child: ManagedProcess, script: str, argv: tuple[str, ...], env: dict[str, str], slowdown: float = 1.0
    ) -> ProcessSpec:
        """Return how to start a learner, that is, a process that runs the user's script.

        If this machine has several GPUs, the learner sees only one of them. The script finds it as "cuda".
        All learners start with the same random numbers, so they split their data alike. torch's come from the zygote.
        `slowdown`: how many times longer each training step takes, for experiments.
        """
        env = env | self.restarts.environment(self.status, child.name)
        env |= gpus.share_of(self.learners.index(child), gpus.visible_gpus())
        env |= {"OMP_NUM_THREADS": "1", "PLESIO_SLOWDOWN": str(slowdown)}
        seed = int(sha256(f"seed {self.token}".encode()).hexdigest()[:8], 16)
        secrets = {**self.secrets, SEED_VARIABLE: str(seed), names.PROOF_VARIABLE: self.proof(child.member)}
        return self.ranks.adapt(ProcessSpec(name=child.name, script=script, argv=argv, env=env, secrets=secrets))

    def proof(self, learner: str) -> str:
        """Return the secret with which one of this command's processes proves that its name is its own."""
        return names.proof(self.name_secret, self.token, learner)

    @property
    def secrets(self) -> dict[str, str]:
        """Environment variables that every process gets, and that other users of the machine must not see."""
        return {"PLESIO_TOKEN": self.token, names.TICKET_VARIABLE: " ".join(Ticket.issue(self.name_secret, self.token))}

    def environment(self, child: ManagedProcess, coordinator: tuple[str, int]) -> dict[str, str]:
        """Return the environment variables for `child` that are not secret: other users of the machine may see them."""
        return {
            "PLESIO_RUN_DIR": str(self.run_dir.resolve()),
            "PLESIO_NAME": child.name,
            "PLESIO_INCARNATION": child.incarnation,
            "PLESIO_COORDINATOR": "{}:{}".format(*coordinator),
            "PLESIO_REGION": self.region,
            TLS_VARIABLE: self.tls.text if self.tls is not None else "",
        }

    async def stop(self, children: list[ManagedProcess], grace_s: float) -> None:
        """Send SIGTERM to `children`, and SIGKILL to those of them that still run after `grace_s`."""
        self.ending = True
        await asyncio.gather(*(self.launcher.stop(c.id, grace_s) for c in children if c.id))

    async def leave(self, grace_s: float, uploads: LastUploads | None = None) -> None:
        """Ask the learners to end, and kill them after `grace_s` seconds. `uploads` extends that time for transfers."""
        self.ending = True
        self.stop_requested.clear()
        uploads = uploads or LastUploads(self.running_scripts())
        if not await self.wait_for(self.stop(self.learners, grace_s + LONGEST_S), grace_s, uploads):
            await self.stop(self.learners, 0.0)

    async def wait_for(self, work: Any, grace_s: float, uploads: LastUploads) -> bool:
        """Run a coroutine until it ends, or until a Ctrl-C. Return False if `uploads` allows no further wait first."""
        task, until_s = self.spawn(work), time.monotonic() + grace_s
        try:
            while uploads.may_wait(self.status, time.monotonic(), until_s):
                await asyncio.wait([task], timeout=0.1)
                if task.done() or self.stop_requested.is_set():
                    return True
                if notice := uploads.notice(time.monotonic(), until_s):
                    self.say(notice)
            return False
        finally:
            task.cancel()

    async def wait_for_downloads(self, learners: list[str]) -> bool:
        """Wait while these learners download the last version. Return whether it has waited at all."""
        downloads, checks = LastDownloads(learners, time.monotonic()), 0
        while not self.stop_requested.is_set() and (receivers := downloads.receivers(self.status, time.monotonic())):
            if (checks := checks + 1) == 20:
                self.say(STILL_RECEIVING.format(", ".join(receivers)))
            await asyncio.sleep(0.1)
        return checks > 0

    async def close(self) -> None:
        """Kill all processes of this group, and cancel its background tasks."""
        for task in self.tasks:
            task.cancel()
        await self.launcher.close()
        if self._regional is not None:
            self._regional.close()

    def spawn(self, work: Any) -> asyncio.Task[None]:
        """Run a coroutine as a task. If the coroutine fails, the command ends with its error."""
        task = asyncio.create_task(work)
        self.tasks.add(task)

        def ended(done: asyncio.Task[None]) -> None:
            self.tasks.discard(done)
            if not done.cancelled() and (error := done.exception()) is not None:
                self.give_up(error if isinstance(error, PlesioError) else PlesioError(f"{error!r}"))

        task.add_done_callback(ended)
        return task

    def ended_in_replay(self) -> str:
        """If the scripts of all these learners have ended before the run's current epoch, return the warning of one."""
        found = [next((x for x in child.warnings if x.startswith(m.ENDED_IN_REPLAY)), "") for child in self.learners]
        return min(found, default="")

    def on_signal(self, signum: int) -> None:
        """Request a stop. Ignore a SIGTERM right after another signal: `timeout` sends one to the command and its group."""
        if signum != signal.SIGTERM or time.monotonic() - self._signal_s > 0.5:
            self.stop_requested.set()
        self._signal_s = time.monotonic()

    def give_up(self, error: PlesioError) -> None:
        """End the command with this error."""
        self.error = self.error or error
        self.stop_requested.set()

    async def report_waits(self) -> None:
        """Until this group stops its processes, print which learners delay the run for more than a few seconds."""
        reporter, said = WaitReporter(self.region), set[str]()
        while not self.ending:
            began = self.status is not None and any(c.id for c in self.children.values())
            if self.journal_watch.is_lost() or (began and not self.run_dir.is_dir()):
                raise deleted(self.run_dir)
            waiting = [c for c in self.learners if not c.done and c.name == c.member]
            starting, running = ([c.name for c in waiting if bool(c.id) is has_process] for has_process in (False, True))
            now_s, prepared = time.monotonic(), [c.name for c in waiting if c.prepared]
            for line in reporter.lines(now_s, starting, running, self.status, prepared, now_s - self.status_s):
                self.say(line)
            for line in set(take_waits(self.run_dir / "logs")) - said:
                said.add(line)
                self.say(printable_lines(line))
            self._warnings.show_early(self.run_dir / "logs", running, self.status.first if self.status else "")
            await asyncio.sleep(WAITS_S)

    async def watch_exits(self) -> None:
        """Until cancelled, restart processes that were killed. A process that ends with an error ends the command."""
        while True:
            ended = await self.launcher.wait_exit()
            child = next((c for c in self.children.values() if c.id == ended.id), None)
            if child is not None:
                child.id = ""
                self._on_exit(child, ended)

    def _on_exit(self, child: ManagedProcess, ended: Exit) -> None:
        regroups = ended.code == RESTART and self.ranks.size > 1  # this rank has lost another one
        if child.learner and child.name == child.member:
            reason = "left" if ended.code == 0 else "killed" if ended.code < 0 or regroups else "exited"
            self._report_end(s.ProcessEnded(child.name, child.incarnation, reason))
        at_end = (ended.code < 0 or regroups) and any(c.done and c.member == child.member for c in self.learners)
        log = self.run_dir / "logs" / f"{child.name}.log"
        may_restart = not (self.ending or self.stop_requested.is_set() or self.finished.is_set())
        if may_restart and Path(f"{log}{TERMINATED}").exists() and not has_recorded_error(log):
            ended = msgspec.structs.replace(ended, code=-signal.SIGTERM)  # the learner got SIGTERM, but this command did not
        earlier = [text for text in child.warnings if not text.startswith(m.ENDED_IN_REPLAY)]  # a restart may get further
        child.warnings = list(dict.fromkeys(earlier + logs.take_warnings(log)))
        if child.learner and (ended.code == 0 or at_end or self.finished.is_set()):
            child.done = True
            took_part = self.status is not None and any(x.name == child.name for x in self.status.learners)
            if ended.code and took_part and self.finished.is_set() and not self.ending:
                child.warnings.append(ended_late(child.name, ended.code, log))
            self._warnings.show(child.name, child.warnings)
            if all(c.done for c in self.learners):
                self.on_all_done()
            return
        if self.ending:
            return
        if ended.code > 0 and not regroups:
            self.give_up(self._script_error(child, ended.code))
            return
        pause_s = child.restarts.pause_s(time.monotonic() - child.started_s)
        if child.restarts.exhausted:
            self.give_up(PlesioError(f"{child.restarts.explain(child.name, ended.code)}; see {log}"))
            return
        why = "has lost another rank of its group" if regroups else f"ended ({describe_exit(ended.code)})"
        self.say(f"{child.name} {why}; restarting it")
        self.spawn(self._start_again(child, pause_s))

    async def _start_again(self, child: ManagedProcess, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        if not self.ending:
            if self.journal_watch.is_lost():
                raise deleted(self.run_dir)
            await self.start(child)

    def _script_error(self, child: ManagedProcess, code: int) -> PlesioError:
        """Return the error that ended a process. If the user's script raised it, the message names the script's line."""
        log = self.run_dir / "logs" / f"{child.name}.log"
        if self.journal_watch.is_lost() or not self.run_dir.is_dir():
            return deleted(self.run_dir)
        return error_of(child.name, child.learner, code, log, self.run_dir, self.how_to_continue())

    # -- the coordinator

    async def stay_connected(
        self, host: str, port: int, token: str, on_failed: Callable[[Exception], None] = lambda error: None
    ) -> None:
        """Until cancelled, tell the coordinator which processes ended, and receive the status of the run."""
        known = self.coordinators = CoordinatorList((host, port), token, self.tls)
        await keep_connected(
            host, port, token, self.role, self._on_connected, self._on_message, tls=self.tls, address=known.address,
            ticket=known.ticket, on_failed=on_failed,
        )  # fmt: skip

    def on_standbys(self, channel: wire.Channel, message: m.Standbys) -> None:
        assert self.coordinators is not None
        self.coordinators.learn(channel, message)

    def _on_connected(self, channel: wire.Channel) -> None:
        self.channel = channel
        channel.send(m.encode(self.watch))
        for ended in self.ended:
            channel.send(m.encode(ended))

    def send(self, message: msgspec.Struct) -> None:
        """Send a message to the coordinator. It is lost if there is no connection."""
        if self.channel is not None:
            with contextlib.suppress(WireError):
                self.channel.send(m.encode(message))

    def _report_end(self, ended: s.ProcessEnded) -> None:
        """Tell the coordinator that a process ended. `_on_connected` repeats the message, because it can be lost."""
        self.ended = [*self.ended[-63:], ended]
        self.send(ended)

    def _on_message(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        message = m.decode("from", body)
        if isinstance(message, m.Status):
            if message.trouble and (self.status is None or self.status.trouble != message.trouble):
                self.say(f"{message.trouble}; the run continues")
            self.status, self.status_s = message, time.monotonic()
            for x in message.learners:
                if (child := self.children.get(x.name)) is not None and x.generation > child.generation:
                    child.prepared |= x.steps > 0 or x.state not in ("joining", "silent", "gone")
            self.show(message)
            if message.finished:
                self.finished.set()
        elif isinstance(message, m.Standbys):
            self.on_standbys(channel, message)
        elif isinstance(message, e.EndRun):
            self.finished.set()
