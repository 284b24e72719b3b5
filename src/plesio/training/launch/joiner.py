"""`plesio join`: add learners on this machine to a run that another machine started."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
from collections.abc import Callable
from pathlib import Path

import msgspec

from plesio import permissions
from plesio.errors import AccessRefused, PlesioError, UserError
from plesio.processes import logs
from plesio.processes.launcher import ProcessSpec
from plesio.training import protocol as m
from plesio.training.core.names import TICKET_VARIABLE, owner_of
from plesio.training.launch.last_uploads import LONGEST_S, LastUploads
from plesio.training.launch.local_ranks import LocalRanks
from plesio.training.launch.managed import REGIONAL, ManagedProcess
from plesio.training.launch.process_group import ProcessGroup
from plesio.wire import token_file
from plesio.wire.tls import Tls

END_S = 5.0  # seconds to wait for the end of the run after the scripts on this machine have ended
SILENT_S = 10.0  # after this many seconds without an answer from the run, tell the user
LOST_S = 300.0  # if the run does not answer for this many seconds, end the learners; resuming a run takes less time
CHECK_S = 0.1  # seconds between two checks whether the learners must end
REACH_S = 30.0  # seconds to wait at least for the first status from the run
GRACE_S = 25.0  # leaving learners are killed after this many seconds, unless they are still sending
SECRET_FILE = "name-token"  # in the command's folder; only a command with this secret can use its names again


class Joining(msgspec.Struct, frozen=True, kw_only=True):
    """The address of the run to join, and the learners that join it."""

    coordinator: tuple[str, int]
    token: str
    folder: Path
    names: tuple[str, ...]
    script: str
    argv: tuple[str, ...] = ()
    tls: Tls | None = None
    lost_s: float = LOST_S
    ranks: LocalRanks = LocalRanks()  # the run's status tells their number


class Joiner(ProcessGroup):
    """Runs learners on this machine until their scripts have ended, or until the run is over, stopped or lost.

    After Ctrl-C or SIGTERM, the learners leave the run early.
    """

    role = "joiner"

    def __init__(self, joining: Joining, show: Callable[[m.Status], None], say: Callable[[str], None]) -> None:
        super().__init__(joining.folder, joining.names, joining.token, say, joining.tls, self._on_status)
        self.joining = joining
        self.watch = m.WatchStatus(joining.names)
        self.over = asyncio.Event()
        self._show = show
        self._silent_s = 0.0  # how long the run has not answered, without times when this process was stopped
        self._owners: dict[str, str] = {}  # see Status.owners
        self._told = False  # whether the user knows that the run does not answer
        self._refusal = ""  # the last refusal that the user was told

    async def run(self) -> None:
        """Start the learners and wait for their end. Raises UserError if the run cannot be reached or refuses them."""
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, self.on_signal, signum)
        permissions.check(self.run_dir)  # before the command waits for the run
        try:
            self.spawn(self.stay_connected(*self.joining.coordinator, self.token, self._on_failed))
            await self._reach()
            if not self.stop_requested.is_set() and self.status is not None:
                self.name_secret = self._read_secret()
                self._use_ranks(self.status.ranks)
                self.spawn(self.report_waits())
                for child in self.children.values():
                    await self.start(child)
                self.spawn(self.watch_exits())
                await self._until_over()
            if self.error is None:
                await self._end()
        finally:
            await self.close()
        for text in (text for child in self.learners for text in child.warnings):
            logs.keep_warning(text)  # on a pool, the learner's task returns these
        if self.error is not None:
            raise self.error

    def _use_ranks(self, size: int) -> None:
        self.ranks = msgspec.structs.replace(self.joining.ranks, size=size)
        if size > 1 and self.region:
            raise UserError("a run with --ranks has no regions; join it without --region")
        others = {name: child for name, child in self.children.items() if not child.learner}
        names = self.ranks.names(map(self._own_name, self.joining.names))
        self.children = others | {name: ManagedProcess(name) for name in names}

    async def _until_over(self) -> None:
        """Return when the scripts have ended, or must end now. Raises PlesioError if the run does not answer any more."""
        while not (self.over.is_set() or self.stop_requested.is_set() or self._run_stops()):
            if self.finished.is_set():
                await self.wait_for_scripts()
                if await self.wait_for_downloads(self.running_scripts()):
                    await self.wait_for_scripts()
                return
            self._check_contact()
            await asyncio.sleep(CHECK_S)
            self._silent_s += CHECK_S

    def _run_stops(self) -> bool:
        return self.status is not None and self.status.stopping and not self.finished.is_set()

    def _check_contact(self) -> None:
        """Tell the user if the run does not answer. Raises PlesioError if it has been silent for too long."""
        where = "{}:{}".format(*self.joining.coordinator)
        if self._silent_s > self.joining.lost_s:
            raise PlesioError(
                f"the run at {where} has not answered for {self._silent_s:.0f} s, so its learners on this machine were "
                "ended. Check the network; if the run has ended, continue it there with `plesio resume`. Then join again"
            )
        if self._told is not (self._silent_s > SILENT_S):
            self._told = not self._told
            self.say(f"the run at {where} " + ("does not answer; trying again" if self._told else "answers again"))

    async def _end(self) -> None:
        """Let the learners send their last work, and say why this command ends. Raises PlesioError if the run failed."""
        several = self.coordinators is not None and len(self.coordinators.all()) > 1
        host = self.channel.peer if several and self.channel is not None else self.joining.coordinator[0]
        end = f"the run is finished; its model is in the run's folder on {host}, or in its --dir"
        if self.stop_requested.is_set():
            self.say("leaving the run after sending finished work; press Ctrl-C again to leave at once")
            await self.leave(GRACE_S)
        elif self._run_stops():
            self.say(f"the run is being stopped on {host}; leaving it after sending finished work")
            await self._leave_stopping_run()
            if self.channel is not None:  # the run may finish now; with ranks, its snapshot needs this machine's fragments
                wait_s, senders = (GRACE_S, None) if self.ranks.token else (END_S, ())
                await self.wait_for(self.channel.wait_closed(), wait_s, LastUploads(senders))
            if self.status is not None and self.status.failed:
                raise PlesioError(f"the run has ended with an error; see its output on {host}, resume it, then join again")
            stopped = f"the run is stopped; continue it on {host} with `plesio resume`, then join again"
            self.say(end if self.finished.is_set() else stopped)
        else:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.finished.wait(), END_S)
            self.say(end if self.finished.is_set() else "the scripts on this machine have ended; the run goes on")

    async def _leave_stopping_run(self) -> None:
        """Like `leave`, but if the run finishes meanwhile, the scripts may complete their work after the training."""
        senders = LastUploads(self.running_scripts())
        if await self.wait_for(self.stop(self.learners, GRACE_S + LONGEST_S), GRACE_S, senders):
            return
        if self.finished.is_set():
            self.say("the run is finished; waiting for the end of this machine's scripts; press Ctrl-C to end them now")
            await self.wait_for_scripts()
        if names := self.running_scripts():
            self.say(f"warning: the script of {', '.join(names)} is killed, so it does not complete its work after the loop")
        await self.stop(self.learners, 0.0)

    def _on_failed(self, error: Exception) -> None:
        if isinstance(error, AccessRefused) and str(error) != self._refusal:
            self._refusal = str(error)
            self.say(f"{error}; trying again")

    def _on_status(self, status: m.Status) -> None:
        self._refusal = ""
        self._silent_s = 0.0
        self._owners |= status.owners
        self._show(status)

    def _read_secret(self) -> str:
        """Return the secret that proves that this command owns its learners' names.

        The first join from this folder creates it. If the command runs only chosen ranks, the secret is the run's token.
        """
        try:
            permissions.make_folder(self.run_dir)
        except OSError as error:
            raise UserError(f"cannot create {self.run_dir}: {error.strerror}; choose another folder with --runs") from error
        if self.joining.ranks.chosen:  # the learner's ranks in other commands share no other secret with this one
            return self.token
        return token_file.read_or_create(self.run_dir / SECRET_FILE)

    def _own_name(self, name: str) -> str:
        """Return this name, or a new one if it belongs to another command, for example on a lost machine."""
        owner = owner_of(self.proof(name))
        if self._owners.get(name, owner) == owner or self.joining.ranks.chosen:
            return name
        self.say(f"the name {name!r} belongs to an earlier `plesio join`, so this learner is called {name}-{owner[:6]}")
        return f"{name}-{owner[:6]}"

    async def _reach(self) -> None:
        """Wait for the first status of the run, whose machine may still boot. Raises UserError if it takes too long."""
        host, port = self.joining.coordinator
        limit_s = REACH_S if self.joining.lost_s == math.inf else max(REACH_S, self.joining.lost_s)  # a pool tries again
        advice = (
            "check the address, that the run was started with --listen, and that its firewall opens ports "
            f"{port} and {port + 1}; `plesio doctor {host}:{port}` can help"
        )
        for check in range(int(limit_s / 0.05)):
            if self.status is not None or self.stop_requested.is_set():
                return
            if check == int(SILENT_S / 0.05):
                self.say(f"waiting up to {limit_s:.0f} s for a run at {host}:{port}; if it is running, {advice}")
            await asyncio.sleep(0.05)
        raise UserError(f"no run answered at {host}:{port} within {limit_s:.0f} s; {advice}")

    @property
    def secrets(self) -> dict[str, str]:
        ticket = self.coordinators.ticket() if self.coordinators else None
        return super().secrets | {TICKET_VARIABLE: " ".join(ticket or ())}

    def process(self, child: ManagedProcess) -> ProcessSpec:
        env = self.environment(child, self.coordinators.address() if self.coordinators else self.joining.coordinator)
        if child.name == REGIONAL:
            return self.regional_process(env)
        if child.member == "synchronizer":
            return self.fragment_process(child, env)
        return self.learner_process(child, self.joining.script, self.joining.argv, env)

    def on_all_done(self) -> None:
        if warning := self.ended_in_replay():  # a pool fails a run if all of its learners' commands fail
            self.give_up(UserError(warning))
        if not self.ranks.token or self.ranks.size == 1:
            self.over.set()
        elif not self.finished.is_set() and not self.ending:
            self.say("the scripts have ended; this command stays, because it synchronizes a fragment of the model")
