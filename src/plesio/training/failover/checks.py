"""What a command with --store checks before it starts a process. A standby that could not take over is refused now."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shlex
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from plesio.errors import Fenced, PlesioError, UserError
from plesio.journal.journal import Journal
from plesio.journal.leadership import LEASE_S, UNTOUCHED_S
from plesio.journal.lease import wait_for_store
from plesio.journal.store import Store
from plesio.journal.urls import open_store, redact, store_of
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import RUN, DurableRun
from plesio.training.failover import restores
from plesio.training.failover.leader import UNREACHABLE, LeaderNote, read_note, token_digest
from plesio.training.remote import journal_copies
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.uploads import FOLDER
from plesio.training.reports.eventlog import FILE as EVENTS
from plesio.training.reports.eventlog import THIN_BYTES
from plesio.training.reports.events import last_seq

FOLDER_S = 3.0  # how often a standby looks into the shared folder
HEAD_S = 0.5  # how often a command asks the store which machine leads
IDLE_S = 2.5 * LEASE_S  # a leader that has changed nothing in the store for this long is gone
Say = Callable[[str], None]


def journal_name(spec: RunSpec) -> str:
    """Return the name of a run's journal in the database. Two runs with the same name get different journals."""
    return f"run-{spec.run}-{spec.started_unix_s:.3f}"


async def check_new(url: str, spec: RunSpec, say: Say) -> None:
    """Raise PlesioError unless the database can hold this new run."""
    async with _opened(url, spec, say) as store:
        if (await store.head()).epoch:
            advice = "choose another name after `journal=`, or remove `journal=` from the URL"
            raise UserError(f"the journal given by --store has been used before; {advice}")


async def check_resume(url: str, spec: RunSpec, run_dir: Path, rewind: bool, say: Say) -> None:
    """Raise PlesioError unless the database has this run, the run is stopped, and its folder has a snapshot to load.

    `rewind`: first set the journal back, or forward, to the newest snapshot whose events are known.
    """
    async with _opened(url, spec, say, waits=True) as store:
        await _load(store, url, spec, bool(restores.saved_files(run_dir, say)))
        epoch = await _elect(store, say)
        if rewind:
            await restores.rewind(store, epoch, run_dir, say)
        else:
            await restores.check_match(store, run_dir, say)
    journal_copies.mark_restored(run_dir)  # any resume may follow a restore of the database


async def check_own_journal(run_dir: Path, rewind: bool, say: Say) -> None:
    """Raise UserError if journal.db is older than the folder and names a missing snapshot. `rewind`: see check_resume."""
    store = store_of(run_dir, "full")
    try:
        await store.open()
        if rewind:
            await restores.rewind(store, await store.elect("plesio resume", 0.001), run_dir, say)
        elif last_seq(run_dir / EVENTS) > await store.last_seq():
            await restores.check_match(store, run_dir, say)
    finally:
        await store.close()


async def _elect(store: Store, say: Say) -> int:
    head = await store.head()
    for attempt, pause_s in enumerate((0.0, 1.5 * LEASE_S, UNTOUCHED_S)):  # a killed leader has not released its lease
        if attempt == 2:
            if head != await store.head():
                break
            say(f"waiting {pause_s:.0f} s for the lease of {head.holder}; the database's clock may have been set back")
        await asyncio.sleep(pause_s)
        with contextlib.suppress(Fenced):  # only an election compares the lease with the store's clock
            return await store.elect("plesio resume", 0.001)
    holder = (await store.head()).holder
    raise UserError(f"the run is still running ({holder}); stop it there, or use `plesio run --standby`")


def room_to_lead(run_dir: Path, say: Say) -> int:
    """Return how many free bytes a standby needs at least: for the newest snapshot, the next one, and some events."""
    sizes = restores.saved_files(run_dir, say)
    frozen = sum(size for name, size in sizes.items() if name.startswith("frozen"))
    return frozen + 2 * max((size for name, size in sizes.items() if name.startswith("snapshot")), default=0) + THIN_BYTES


async def watch_folder(run_dir: Path) -> None:
    """Until cancelled, keep the file UNREACHABLE in a standby's working copy while it sees no snapshot of its run."""
    flag, failures = run_dir / UNREACHABLE, 0
    try:
        while True:
            with contextlib.suppress(OSError):
                # One listing can fail by chance. A thread changes the file, because the local disk may hang.
                await asyncio.to_thread(flag.touch if failures > 1 else flag.unlink)
            await asyncio.sleep(FOLDER_S)
            failures += 1
            with contextlib.suppress(PlesioError):
                if await asyncio.to_thread(restores.saved_files, run_dir, lambda _: None):
                    failures = 0
    finally:
        with contextlib.suppress(OSError):
            flag.unlink()


def report_differences(standby: RunSpec, run: RunSpec, say: Say) -> None:
    """Tell the user how a standby's command differs from the run's. Arguments may differ on purpose, as a path does."""
    if any(getattr(standby, name) != getattr(run, name) for name in ("schedule", "uplink", "until_tokens", "epochs")):
        say("the run keeps the strategy, the codec and the limits that it was started with")
    if standby.argv != run.argv:
        own, leaders = (f"`{shlex.join(spec.argv)}`" if spec.argv else "no arguments" for spec in (standby, run))
        say(
            f"warning: the script gets {own} here, but the run began with {leaders}. After a take-over, this machine's "
            "script can end the run; make sure that both scripts train equally long"
        )


async def check_standby(url: str, spec: RunSpec, files: RemoteFiles, token: str, say: Say) -> LeaderNote:
    """Wait for the run's first snapshot, and return its leader. Raises PlesioError if this machine could not take over."""
    async with _opened(url, spec, say, waits=True) as store:
        missing, said = 0, False
        while True:
            run = await _load(store, url, spec, bool(files.sizes(FOLDER)))
            if run.snapshot and restores.has(files.sizes(FOLDER), run.snapshot, run.digests.get(run.snapshot, "")):
                break
            missing += bool(run.snapshot)
            if missing > 3:  # the leader may just have deleted a snapshot
                raise UserError(
                    f"this machine cannot see the leader's {run.snapshot} in {files.url}/{FOLDER}; "
                    "--dir must name the same shared folder on both machines, and not a copy. If the database or the "
                    "folder was restored from a backup, first continue the run with `plesio resume --rewind`"
                )
            if not run.snapshot and not said:
                said = True
                say("waiting for the leader's first snapshot")
            await asyncio.sleep(0.5)
        note = await read_note(store)
    assert note is not None, "a leader writes its note before its first fact"
    if token_digest(token, note.secret) != note.token_digest:
        raise UserError("--token-file does not contain the run's token; copy the token file from the leader's machine")
    probe = f"{FOLDER}/standby-{secrets.token_hex(4)}.tmp"
    files.write(probe, b"A standby checks whether it may write here.\n")
    files.delete(probe)
    return note


async def check_reach(store: Store, name: str, where: str, reach_s: float, is_over: Callable[[], bool], say: Say) -> None:
    """Wait until `is_over`. Raises UserError if a leader has been active for `reach_s` before that.

    `name`: this standby's name in the store. `where`: the address at which it looks for the leader.
    """
    head, active_s, idle_s = await store.head(), 0.0, 0.0
    while not is_over():
        if active_s > reach_s:
            raise UserError(
                f"this machine cannot reach the leader at {where}; check the firewall, or resume the leader with an "
                "address in --listen that this machine can reach"
            )
        await asyncio.sleep(HEAD_S)
        if head != (head := await store.head()) and head.holder != name:
            active_s, idle_s = active_s + HEAD_S, 0.0
        elif idle_s <= IDLE_S < (idle_s := idle_s + HEAD_S) and head.holder != name:
            say(f"no coordinator leads the run; this standby waits for the end of the last leader's lease ({head.holder})")


@contextlib.asynccontextmanager
async def _opened(url: str, spec: RunSpec, say: Say, waits: bool = False) -> AsyncIterator[Store]:
    store = open_store(url, journal_name(spec))
    try:
        await (wait_for_store(store, say) if waits else store.open())
        yield store
        if risk := await store.risk():
            say(f"warning: {risk}")
    finally:
        await store.close()


async def _load(store: Store, url: str, spec: RunSpec, has_snapshots: bool) -> DurableRun:
    """Return the state of an unfinished run. Raises UserError if the journal does not belong to the run's folder."""
    run, _ = await Journal(store, RUN).load()
    if has_snapshots if run.spec is None else run.spec.started_unix_s != spec.started_unix_s:
        raise UserError(
            f"{redact(url)} has no journal of the run {spec.run!r}; give --store the URL that started the run. If you have "
            "restored the database, use a backup that was made after the run's start"
        )
    if run.finished:
        raise UserError(
            f"the run {spec.run!r} is finished, and has written its model to its folder; start a new run instead. If you "
            "have restored an older folder, also restore the database from the same time"
        )
    return run
