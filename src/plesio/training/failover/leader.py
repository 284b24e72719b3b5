"""What a run's coordinator does in addition if its journal is in a database: it keeps everything ready for a successor."""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import socket
import time
from hashlib import sha256
from pathlib import Path

import msgspec

from plesio.core.shared_facts import Fact
from plesio.errors import Fenced, UserError
from plesio.journal import disk_probe
from plesio.journal.driver import run_until
from plesio.journal.journal import Journal
from plesio.journal.store import Store
from plesio.journal.urls import own_host, url_of
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.core.state import DurableRun
from plesio.training.failover import restores
from plesio.training.failover.lease_file import LeaseFile
from plesio.training.failover.stored_log import StoredLog
from plesio.training.followers.access import LOOPBACK
from plesio.training.remote.uploads import database_behind
from plesio.training.reports.events import last_seq
from plesio.wire.channel import Channel
from plesio.wire.handshake import Ticket
from plesio.wire.tls import Tls, why_invalid

NAME_VARIABLE = "PLESIO_CANDIDATE"  # the name under which a command's coordinators hold the lease
FREE_FILES = 32  # a leader must be able to create this many files
UNREACHABLE = "unreachable"  # a standby's working copy has this file while the shared folder is out of reach
ROOM_VARIABLE = "PLESIO_ROOM_BYTES"  # how much free disk space a standby needs to take over
NOTE = "leader"
TICKET_ROLES = ("learner", "joiner", "viewer")
HISTORY = ("events.jsonl", "metrics.jsonl", "followers.jsonl")
SAVE_S = 2.0  # a take-over loses the metrics of at most this time; it loses no event, because the journal has the facts
ANSWER_S = 5.0  # the store's time is read again if the answer takes longer than this
SHARE_S = 0.2  # how often the lease is copied to the lease file


class LeaderNote(msgspec.Struct, frozen=True):
    """What a standby reads from the store about the newest leader. `secret`: for the role 'standby', and for tickets."""

    name: str
    host: str
    port: int
    secret: str
    token_digest: str
    ahead_s: float | None = None  # by how much the leader's clock is ahead of the store's clock


def token_digest(token: str, secret: str) -> str:
    """Return a value by which a standby recognises the run's token."""
    return sha256(f"{secret} {token}".encode()).hexdigest()


async def read_note(store: Store) -> LeaderNote | None:
    blob = await store.get_note(NOTE)
    return None if blob is None else msgspec.json.decode(blob, type=LeaderNote)


def obstacle(run_dir: Path, room_bytes: int, tls: Tls | None) -> str:
    """Return a message that says why this standby cannot take over now, and what to do. Return '' if it can take over.

    `room_bytes`: the free disk space that the standby needs. If it is 0, only `tls` is checked.
    """
    if room_bytes and (problem := disk_probe.probe_of(run_dir).problem()):
        return f"this standby cannot take over: {problem}"
    if room_bytes and shutil.disk_usage(run_dir).free < room_bytes:
        needs = f"it needs {room_bytes / 2**20:.0f} MiB; free some space"
        return f"the disk of {run_dir} is too full for this standby to take over; {needs}"
    if room_bytes and (disk := os.statvfs(run_dir)).f_files and disk.f_favail < FREE_FILES:
        return f"this standby cannot take over: the disk of {run_dir} has too few free inodes; delete some files"
    if room_bytes and (run_dir / UNREACHABLE).exists():
        return (
            "this standby cannot take over: it sees no snapshot in the folder of --dir; "
            "check that its storage answers, and that the standby's machine can read that folder"
        )
    return f"this standby cannot take over: {why}" if (why := why_invalid(tls)) else ""


class RunLeader:
    """Keeps the lease, the lease file and the store's copy of the history. Owned by the coordinator's event loop."""

    def __init__(self, run_dir: Path, journal: Journal[Fact, DurableRun]) -> None:
        self.run_dir = run_dir
        self.journal = journal
        self.lease_file = LeaseFile(run_dir)
        self.logs = [StoredLog(journal.store, run_dir / name) for name in HISTORY if journal.store.shared]
        self.secret = secrets.token_hex(16)
        self.own_secret = ""  # the secret that only this command, its coordinator and its synchronizer have
        self.moved = False  # whether another command has led the run before this coordinator
        self._note: LeaderNote | None = None

    async def begin(self, name: str, listener: socket.socket, token: str, last_unix_s: float) -> float:
        """After the election, fetch the history and publish this leader's address. Raises Fenced.

        Returns by how many seconds this machine's clock is ahead of the former leader's clock. Both are compared with
        the database's clock, which may have been set. So the result is at most the time since `last_unix_s`, the last batch.
        """
        if not self.journal.store.shared:
            if name:  # only a command with --store names its coordinators
                raise UserError(f"{self.run_dir} no longer has the database's URL; continue in a new folder, with --store")
            self.secret = self.own_secret  # the command has issued its learners' tickets from it
            return 0.0
        if (former := await read_note(self.journal.store)) is not None:
            self.secret, self.moved = former.secret, former.name != name
            if self.moved and self.lease_file.epoch():  # this machine's synchronizer is outdated
                raise Fenced(f"another command ({former.name}) has led the run after this one, so this one is outdated")
        if last_seq(events := self.run_dir / HISTORY[0]) > self.journal.seq:  # the database has lost its newest batches
            events.unlink()
        for log in self.logs:
            await log.restore()
        host, port = listener.getsockname()[:2]
        if host in LOOPBACK:
            host = await asyncio.to_thread(own_host, url_of(self.run_dir))
        ahead_s = await self._ahead_s()
        await self._publish(LeaderNote(name, host, port, self.secret, token_digest(token, self.secret), ahead_s))
        if former is None or former.ahead_s is None:
            return 0.0
        return min(ahead_s - former.ahead_s, time.time() - last_unix_s)

    def with_ticket(self, message: msgspec.Struct, to: Channel, token: str) -> msgspec.Struct:
        """Add a new ticket to a message that names servers, if its receiver outlives them and has only the run's token."""
        if isinstance(message, m.Standbys | m.SynchronizerAt) and self.journal.store.shared and to.role in TICKET_ROLES:
            secret = self.secret if isinstance(message, m.Standbys) else self.own_secret
            return msgspec.structs.replace(message, ticket=Ticket.issue(secret, token))
        return message

    async def check_losses(self, batch: list[s.Stimulus]) -> None:
        """Raise JournalRewound if the run would skip the data of a deleted snapshot, although `--rewind` can repeat it."""
        skips = self.journal.store.shared and any(isinstance(x, s.SnapshotUnusable) and x.used for x in batch)
        if skips and (snapshot := await restores.lacking(self.journal.store, self.run_dir, print)):
            raise database_behind(snapshot)

    async def note_jump(self, by_s: float) -> None:
        """Record that this machine's clock was set, so that a successor does not count this jump again. Raises Fenced."""
        if self._note is not None and self._note.ahead_s is not None:
            await self._publish(msgspec.structs.replace(self._note, ahead_s=self._note.ahead_s + by_s))

    async def _ahead_s(self) -> float:
        while True:
            asked_s = time.monotonic()
            store_s = await self.journal.store.now_s()
            if time.monotonic() - asked_s < ANSWER_S:
                return time.time() - store_s

    async def _publish(self, note: LeaderNote) -> None:
        self._note = note
        await self.journal.store.put_note(self.journal.epoch, NOTE, msgspec.json.encode(note))

    async def keep(self) -> None:
        """Until cancelled, keep the lease file and the stored history current. Raises Fenced."""
        loops = (self._share_lease(), self._save_regularly()) if self.journal.store.shared else ()
        await run_until(asyncio.Event(), *loops)

    async def save(self) -> None:
        """Copy the history to the store. The journal may delete facts only after this."""
        for log in self.logs:
            await log.save(self.journal.epoch)

    async def close(self) -> None:
        """Release the lease, and close the journal."""
        if self.journal.lease is not None:
            self.lease_file.write(self.lease_file.epoch(), 0.0)
        await self.journal.close()

    async def _share_lease(self) -> None:
        while self.journal.lease is not None:
            self.lease_file.write(self.journal.epoch, self.journal.lease.until_s)
            await asyncio.sleep(SHARE_S)

    async def _save_regularly(self) -> None:
        while True:
            await self.save()
            await asyncio.sleep(SAVE_S)
