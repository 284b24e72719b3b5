"""`plesio run --store`: the supervisor of a machine that leads the run, waits as its standby, or has been displaced.

A standby's learners train from the start. Its coordinator and its synchronizer are started, too, and wait for the lease.
See docs/decisions/0024-run-failover.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import socket
import time
from collections.abc import Callable
from threading import Event, Thread

import msgspec

from plesio.errors import Fenced, JournalRewound, PlesioError, UserError
from plesio.journal.leadership import LEASE_S
from plesio.journal.outages import report_lease, report_outages
from plesio.journal.urls import store_of
from plesio.processes import logs
from plesio.processes.launcher import Exit
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.core.names import TICKET_VARIABLE
from plesio.training.failover import timelines
from plesio.training.failover.checks import HEAD_S, IDLE_S, check_reach, room_to_lead, watch_folder
from plesio.training.failover.coordinators import as_list
from plesio.training.failover.leader import NAME_VARIABLE, ROOM_VARIABLE, LeaderNote, obstacle, read_note
from plesio.training.failover.lease_file import IF_DELETED, LeaseFile
from plesio.training.failover.restores import has_final_report
from plesio.training.launch.joiner import REACH_S
from plesio.training.launch.last_uploads import LastUploads
from plesio.training.launch.managed import ManagedProcess
from plesio.training.launch.process_group import HUNG_S
from plesio.training.launch.recorded_errors import deleted
from plesio.training.launch.supervisor import DRAIN_S, GRACE_S, Plan, Supervisor
from plesio.training.remote import owners
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.working_copy import origin_of
from plesio.wire import channel as wire
from plesio.wire.addresses import HostPort, split, stop_listening
from plesio.wire.handshake import Ticket

CHECK_S = 0.1
TAKEN_OVER = "another machine has taken over the run; to train here again, use `plesio run --standby`"


class FailoverSupervisor(Supervisor):
    """Owns this machine's processes of a run whose journal is in a database. `leader`: makes this machine a standby."""

    def __init__(
        self, plan: Plan, show: Callable[[m.Status], None], say: Callable[[str], None], leader: LeaderNote | None
    ) -> None:
        super().__init__(plan, show, say)
        self.leader = leader
        if leader is not None:  # the leader's coordinator does not know this command's own secret
            self.name_secret = leader.secret
            self.restarts.under_way = True
        self.name = f"{socket.gethostname()}, pid {os.getpid()}, id {secrets.token_hex(3)}"
        self.lease_file = LeaseFile(plan.run_dir)
        self.store = store_of(plan.run_dir)
        self.standbys: tuple[HostPort, ...] = ()
        self.blocked: tuple[HostPort, ...] = ()  # the standbys that cannot take over
        self.room_bytes = 0  # see ROOM_VARIABLE
        self._asked_store_s = float("inf")  # when a standby's open request to the database began
        self.displaced = False
        self.reports = False
        self.gathers = leader is None
        self._started_with: dict[str, list[HostPort]] = {}  # the coordinators' addresses that each learner got at its start
        self._stops_run = False  # whether the standbys must end with this command, and not take over

    def may_upload(self) -> bool:
        return self.reports or (self.lease_file.is_held() and not self.displaced)

    def leads(self) -> bool:
        return not self.displaced and self.lease_file.epoch() > 0

    def how_to_continue(self) -> str:
        goes_on = not self.leads() or (self.standbys and not self._stops_run)
        return "start this machine again with `plesio run --standby`" if goes_on else super().how_to_continue()

    async def run(self) -> None:
        self.lease_file.create()
        if self.leader is not None:
            self.room_bytes = await asyncio.to_thread(room_to_lead, self.plan.run_dir, self.say)
        await self.store.open()
        try:
            self.spawn(self._watch_store((await self.store.head()).epoch))
            self.spawn(report_outages(self.plan.run_dir, self.store, self.say))
            self.spawn(self._watch_timelines())
            self.spawn(report_lease(self.store, self.say))
            await super().run()
        except FileNotFoundError as error:
            if self.lease_file.path.exists():
                raise
            raise deleted(self.run_dir) from error
        finally:
            await self.store.close()

    def _deleted(self) -> UserError:
        return UserError(f"{self.run_dir} or a file in it was deleted or moved while the run used it; {IF_DELETED}")

    def on_signal(self, signum: int) -> None:
        self._stops_run |= signum == signal.SIGINT
        super().on_signal(signum)

    async def _start_all(self) -> None:
        for listener in self.sockets.values():
            stop_listening(listener)
        await super()._start_all()

    @property
    def secrets(self) -> dict[str, str]:
        ticket = Ticket.issue(self.leader.secret, self.token) if self.leader is not None else ()
        return super().secrets | {TICKET_VARIABLE: " ".join(ticket)}

    def environment(self, child: ManagedProcess, coordinator: HostPort) -> dict[str, str]:
        if not child.learner:  # a synchronizer obeys only the coordinator of its own machine
            return super().environment(child, coordinator) | {NAME_VARIABLE: self.name, ROOM_VARIABLE: str(self.room_bytes)}
        others = [(self.leader.host, self.leader.port)] if self.leader is not None and not self.leads() else []
        if others and self.coordinators is not None:
            others = [self.coordinators.address()]
        address = as_list([*others, coordinator])
        self._started_with[child.name] = split(*address)
        return super().environment(child, address)

    # -- the standby

    async def connect(self) -> None:
        if self.leader is not None:
            self.role = "standby"
            waiting = self.spawn(self.stay_connected(self.leader.host, self.leader.port, self.leader.secret))
            self.spawn(self._follow_leaders(self.leader))
            watching = self.spawn(watch_folder(self.plan.run_dir))
            await self._wait_to_lead()
            waiting.cancel()
            watching.cancel()
            self.role, self.channel, self.standbys = "launcher", None, ()
            self.say("this machine has taken over the run")
        await super().connect()

    async def _follow_leaders(self, leader: LeaderNote) -> None:
        """Read each new leader's address from the database, because a lost leader may not have announced its successor."""
        self._expect(leader)
        while not self.leads() and not self.ending:
            await asyncio.sleep(HEAD_S)
            self._asked_store_s = time.monotonic()
            note = await read_note(self.store)
            self._asked_store_s = float("inf")
            if note is not None and note.name != self.name:
                if note.name != leader.name:
                    self._expect(leader := note)
                self._learn((note.host, note.port))

    def _expect(self, leader: LeaderNote) -> None:
        """End this command if this leader is active, but cannot be reached."""

        def is_over() -> bool:
            return bool(self.status) or self.leads() or self.leader is not leader

        self.leader = leader
        self.spawn(check_reach(self.store, self.name, f"{leader.host}:{leader.port}", REACH_S, is_over, self.say))

    def _learn(self, address: HostPort) -> None:
        """Look for the leader at this address, too. Restart the learners that cannot know it."""
        assert self.coordinators is not None
        announced = address in self.coordinators.all()
        self.coordinators.learn(self.channel, m.Standbys((address,)))
        for child in self.learners:
            knows = not child.id or address in self._started_with[child.name] or (announced and child.prepared)
            if not knows and not self.ending and not self.finished.is_set():
                self.say(f"{child.name} does not know the new leader at {address[0]}:{address[1]}, so plesio kills it")
                self._started_with[child.name].append(address)
                self.launcher.signal(child.id, signal.SIGKILL)

    async def _wait_to_lead(self) -> None:
        why, blocks = "", False
        while not self.leads():
            await asyncio.sleep(CHECK_S)
            if why != (why := self._obstacle()):
                self.say(f"warning: {why}" if why else "this standby can take over again")
                self._offer()
            silent = self.status is not None and time.monotonic() - self.status_s > IDLE_S
            if blocks != (blocks := bool(why) and silent) and blocks:
                self.say(f"the leader does not answer, but {why}")
            if self.status is not None and self.status.stopping and not self.ending and not self.finished.is_set():
                self.say("the leader is stopping the run; after `plesio resume`, start this standby again")
                self.ending = True
                if self.status.failed:
                    self.give_up(PlesioError("the run has ended with an error; see the leader's output"))
                self.stop_requested.set()

    def _obstacle(self) -> str:
        if time.monotonic() - self._asked_store_s > IDLE_S:
            return "this standby cannot take over: the database does not answer it"
        return obstacle(self.plan.run_dir, self.room_bytes, self.tls)

    def _offer(self) -> None:
        """Tell the leader where this standby would listen, and whether it can take over."""
        host, port = self.sockets["coordinator"].getsockname()[:2]
        if not self.leads() and not self.ending:
            self.send(m.StandbyListening(host, port, bool(self._obstacle())))

    def _on_connected(self, channel: wire.Channel) -> None:
        super()._on_connected(channel)
        if channel.role == "standby" and not self.leads() and not self.ending:
            self._offer()
            self.say(f"this machine is a standby for the leader on {channel.peer}")
        elif self._stops_run and self.ending and not self.finished.is_set():
            # A restarted coordinator must know this, or a standby would continue the run.
            self.send(m.Stopping(failed=self.error is not None))

    def send(self, message: msgspec.Struct) -> None:
        if isinstance(message, m.MAY_SEND[self.role]):
            super().send(message)

    # -- the leader

    def on_standbys(self, channel: wire.Channel, message: m.Standbys) -> None:
        if channel.role == "standby":
            super().on_standbys(channel, message)
        elif m.Standbys(self.standbys, self.blocked) != message and not self.ending and not self.finished.is_set():
            self.standbys, self.blocked = message.addresses, message.blocked
            certificate = ", its certificate" if self.tls else ""
            note = f" (cannot take over; check its disk{certificate}, its shared folder and its link to the database)"
            names = ("{}:{}".format(*x) + note * (x in self.blocked) for x in self.standbys)
            self.say(f"standbys of this run: {', '.join(names) or 'none'}")

    async def _conclude(self) -> None:
        """All scripts on this machine have ended. Only the leader finishes the run, and it waits for standbys' scripts."""
        while self.role == "standby" or (self._standby_trains() and not self.finished.is_set()):
            await asyncio.sleep(CHECK_S)
        self._stops_run = True
        await super()._conclude()

    def _standby_trains(self) -> bool:
        rows = self.status.learners if self.status is not None else ()
        active = (x.name for x in rows if x.state not in ("gone", *HUNG_S))
        return any(name.startswith("learner-") and name not in self.children for name in active)

    async def _watch_store(self, first_epoch: int) -> None:
        """Notice a successor even while this machine's coordinator is stopped or restarting."""
        while not self.displaced:
            await asyncio.sleep(HEAD_S)
            epoch = self.lease_file.epoch()
            if epoch or self.leader is None:
                head = await self.store.head()
                if head.holder != self.name and head.epoch >= (epoch or first_epoch + 1):
                    self._step_down()

    async def _watch_timelines(self) -> None:
        """Step down if the database has two primaries, and this machine leads on the former one."""
        origin, read, own = origin_of(self.run_dir), getattr(self.store, "timeline", None), 0
        if origin is None or read is None:
            return
        files, ended, found = RemoteFiles(origin.url, lambda _: None, marker=owners.FOLDER), Event(), Event()

        def watch() -> None:  # in a daemon thread, because the storage can hang
            with contextlib.suppress(FileNotFoundError):  # `run` reports a deleted lease file
                if timelines.wait_for_other_leader(files, lambda: own if self.lease_file.is_held() else 0, ended):
                    found.set()

        Thread(target=watch, daemon=True).start()
        try:
            while not found.is_set():
                await asyncio.sleep(HEAD_S)
                own = await read() if self.lease_file.is_held() else 0
        finally:
            ended.set()
        self._step_down(Fenced(timelines.TWO_PRIMARIES))

    def _on_exit(self, child: ManagedProcess, ended: Exit) -> None:
        if child.name == "coordinator" and ended.code == Fenced.exit_code:
            self._step_down()
        elif not child.learner and ended.code == JournalRewound.exit_code:
            reason = logs.last_line(self.plan.run_dir / "logs" / f"{child.name}.log")
            self._step_down(JournalRewound(f"{reason}. Unless a standby takes over, continue with `plesio resume`"))
        super()._on_exit(child, ended)

    def _step_down(self, error: Fenced | None = None) -> None:
        self.displaced = True
        self._kill_servers()
        if not self.ending:
            self.ending = True
            self.give_up(error or Fenced(TAKEN_OVER))

    def _kill_servers(self) -> None:
        for name, listener in self.sockets.items():
            self.launcher.signal(self.children[name].id, signal.SIGKILL)
            stop_listening(listener)

    # -- the end

    async def shut_down(self) -> None:
        if not self.leads():
            await self._end_without_lead()
        elif self.standbys and not self._stops_run and not self.finished.is_set():
            await self._hand_over()
        elif await self._came_too_late():
            self.displaced = True
            self._kill_servers()
            self.say("the run has finished without this machine; the model and the report are in the run's folder")
            await self.stop(self.learners, 1.0)
        else:
            await super().shut_down()
            self.reports = not self.displaced and (self.finished.is_set() or await self._is_last_leader())

    async def _came_too_late(self) -> bool:
        """Return whether this standby has taken over a run that its leader had finished and reported."""
        if self.leader is None or self.status is None or not self.status.finished:
            return False
        return await asyncio.to_thread(has_final_report, self.plan.run_dir, self.status.tokens, self.say)

    async def _is_last_leader(self) -> bool:
        with contextlib.suppress(TimeoutError):
            return (await asyncio.wait_for(self.store.head(), 5 * LEASE_S)).holder == self.name
        self.say("the database does not answer, so this command writes no report; `plesio report` writes one")
        return False

    async def _end_without_lead(self) -> None:
        self.ending = True
        self._kill_servers()
        if self.finished.is_set():
            await self.wait_for_scripts()
            advice = "if that machine fails first, `plesio report` writes the report"
            self.say(f"the run is finished; its leader writes the model and the report to the run's folder; {advice}")
        await self.leave(GRACE_S)

    async def _hand_over(self) -> None:
        """Commit the work of this machine's learners. Then release the lease, so that a standby continues the run."""
        self.say("committing finished work, then handing the run over to a standby")
        if self.blocked == self.standbys:
            self.say("warning: no standby can take over yet; do what its output says, or continue with `plesio resume`")
        await self.leave(GRACE_S)
        if not await self._commit_newest():
            self.say("the newest work is not committed; the standby continues from the last snapshot")
        for name in ("synchronizer", "coordinator"):
            await self.stop([self.children[name]], GRACE_S / 2)
        self.reports = self.finished.is_set()  # the standbys of a finished run do not take over

    async def _commit_newest(self) -> bool:
        """Wait for the commit of the newest version, while the other machines train on. Return whether it is committed."""
        large_s = self._large_s() if self.error is None else 0.0  # after an error, such as a full disk, it may never come
        before, goal, until_s, uploads = self.status, None, time.monotonic() + DRAIN_S + large_s, LastUploads()
        while uploads.may_wait(self.status, time.monotonic(), until_s):
            if self.stop_requested.is_set() or self.finished.is_set():
                break
            if notice := uploads.notice(time.monotonic(), until_s):
                self.say(notice)
            self.send(s.Drain())
            await asyncio.sleep(CHECK_S)
            if (now := self.status) is not None and now is not before and now.committed is not None:
                goal = goal or now.version
                if goal is None or now.committed >= goal:
                    return True
        return self.finished.is_set()
