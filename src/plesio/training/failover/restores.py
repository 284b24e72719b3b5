"""What `plesio resume` does if a run's database and its folder come from different times, as after a restored backup.

The events up to a commit are the journal of a run that was killed right after this commit. So they can replace the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from plesio.core.shared_facts import LeaderElected
from plesio.errors import PlesioError, UserError
from plesio.journal.journal import Compaction, Journal
from plesio.journal.store import Store
from plesio.journal.urls import EMBEDDED
from plesio.training.core.state import RUN, DurableRun, apply
from plesio.training.failover.stored_log import StoredLog
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.uploads import FOLDER, newer_than, stored_names
from plesio.training.remote.working_copy import OWN_EVENTS, origin_of
from plesio.training.reports import eventlog
from plesio.training.reports.events import event_line, fact_of, last_seq, parse, unpack
from plesio.training.reports.files import replace

Say = Callable[[str], None]


def saved_files(run_dir: Path, say: Say) -> dict[str, int]:
    """Return the names and sizes of a run's snapshots. For a working copy, return those at its URL."""
    if (origin := origin_of(run_dir)) is not None:
        return RemoteFiles(origin.url, say).sizes(FOLDER)
    return {path.name: path.stat().st_size for path in run_dir.glob("snapshot-*")}


def has_final_report(run_dir: Path, tokens: int, say: Say) -> bool:
    """Return whether the URL of this working copy has the summary of a run that has finished with this many tokens."""
    with contextlib.suppress(PlesioError, ValueError):
        if (origin := origin_of(run_dir)) and (data := RemoteFiles(origin.url, say).read("summary.json")):
            summary = json.loads(data)
            return bool(summary.get("finished")) and summary.get("tokens") == tokens
    return False


def has(files: Collection[str], snapshot: str, digest: str) -> bool:
    """Return whether `files` contains the snapshot, under its local name or its uploaded name (with the digest)."""
    return snapshot in files or any(name.startswith(f"{Path(snapshot).stem}.{digest}") for name in files)


async def lacking(store: Store, run_dir: Path, say: Say) -> str:
    """Return the journal's snapshot if the folder lacks it; otherwise ''.

    If `rewind` cannot help, an earlier snapshot of the journal may stand in for it, although the run then loses data.
    """
    run, _ = await Journal(store, RUN).load()
    files = await asyncio.to_thread(saved_files, run_dir, say)
    found = [name for name, digest in run.digests.items() if has(files, name, digest)]
    if not run.snapshot or not files or run.snapshot in found:
        return ""
    return run.snapshot if not found or any(_until_commit(x, files) for x in await _histories(store, run_dir)) else ""


async def check_match(store: Store, run_dir: Path, say: Say) -> None:
    """Raise UserError if the folder lacks the journal's snapshot; see `lacking`. Otherwise say if the run goes back."""
    if snapshot := await lacking(store, run_dir, say):
        files = saved_files(run_dir, say)
        behind = newer_than(snapshot, stored_names(files)) or last_seq(run_dir / eventlog.FILE) > await store.last_seq()
        journal = EMBEDDED if (run_dir / EMBEDDED).exists() else "the database"
        older = f"{journal} is older than the folder" if behind else f"the folder is older than {journal}"
        start = _best_start(await _histories(store, run_dir), files)[0].snapshot
        result = f"the run then continues from {start}, and repeats later data"
        advice = f", or add --rewind: {result}" if start else "; --rewind finds no snapshot with all earlier events"
        raise UserError(
            f"the run's folder lacks {snapshot}, which {journal} names; probably {older}. Restore both from the "
            f"same time{advice}{_skipped(start, files)}"
        )
    if last_seq(run_dir / eventlog.FILE) > await store.last_seq() > 0:
        say("the journal is older than the run's folder, as after a restored backup; the run repeats its later training")


async def rewind(store: Store, epoch: int, run_dir: Path, say: Say) -> None:
    """As the leader, replace the journal by the state after the newest known commit whose snapshot the folder has."""
    journal, path, files = Journal(store, RUN, Compaction(batches=1)), run_dir / eventlog.FILE, saved_files(run_dir, say)
    old, _ = await journal.load()
    rows = await _histories(store, run_dir)
    state, kept = _best_start(rows, files)
    if not state.snapshot:
        raise UserError(
            "--rewind finds no snapshot for which the run's folder has all earlier events; restore the folder and the "
            f"database from the same time, or start a new run{_skipped('', files)}"
        )
    # The next lineage must be new, so that no version gets the name of an abandoned one.
    state.lineage = max(old.lineage, *(_fold(one).lineage for one in rows))
    journal.epoch, elected = epoch, LeaderElected(epoch)
    apply(state, elected)
    replace(path, b"".join([*kept, f"{event_line(journal.seq + 1, time.time(), elected)}\n".encode()]))
    if store.shared:
        await StoredLog(store, path).save(epoch)
    await journal.commit(time.time(), [elected])
    await journal.compact(state)
    (run_dir / OWN_EVENTS).unlink(missing_ok=True)
    tokens = f"{state.tokens} tokens; the database had {old.tokens} tokens"
    say(f"the run continues from {state.snapshot} with {tokens}{_skipped(state.snapshot, files)}")


def _best_start(histories: list[list[bytes]], files: Collection[str]) -> tuple[DurableRun, list[bytes]]:
    """Return the state with which `rewind` continues, and its events. The state has no snapshot if none is usable."""
    starts = [_until_commit(one, files) for one in histories]
    return max(((_fold(one), one) for one in starts), key=lambda pair: (pair[0].tokens, pair[0].fact_count))


def _skipped(start: str, files: Collection[str]) -> str:
    """Return the end of a message: why `rewind` cannot use the snapshots after `start`; '' if there are none."""
    if not (newer := newer_than(start, stored_names(files))):
        return ""
    return (
        f". --rewind cannot use {', '.join(newer)}: neither the database nor the folder has the events that say which "
        "data they contain. The machine that wrote them may have these events in its working copy of the run. If you have "
        "not tried that yet, give `plesio resume` that working copy instead of the shared folder"
    )


async def _histories(store: Store, run_dir: Path) -> list[list[bytes]]:
    """Return the run's event logs, each as a list of lines: the database's, the folder's, and this machine's own."""
    path, own = run_dir / eventlog.FILE, run_dir / OWN_EVENTS
    histories = await StoredLog(store, path).read(), *(x.read_bytes() if last_seq(x) else b"" for x in (path, own))
    *shared, local = (history.splitlines(keepends=True) for history in histories)
    if local and _started(_fold(local)) != _started((await Journal(store, RUN).load())[0]):
        return shared  # an earlier run at the same URL has left these events
    return [*shared, local]


def _started(run: DurableRun) -> float | None:
    return None if run.spec is None else run.spec.started_unix_s


def _until_commit(rows: list[bytes], files: Collection[str]) -> list[bytes]:
    """Return the lines up to the newest journal entry after which the committed version is in `files`; [] if none."""
    end = 0
    for count, run in _states(rows):
        is_own = run.committed is not None and Path(run.snapshot).stem.endswith(f"-{run.committed.number}")
        if is_own and has(files, run.snapshot, run.digests.get(run.snapshot, "")):
            end = count
    return rows[:end]


def _fold(rows: list[bytes]) -> DurableRun:
    return [DurableRun(), *(run for _, run in _states(rows))][-1]


def _states(rows: list[bytes]) -> Iterator[tuple[int, DurableRun]]:
    """After each journal entry, yield the number of lines so far and the state. The next entry changes this state."""
    events, run, thinned = [parse(row) or {"type": ""} for row in rows], DurableRun(), 0
    for count, (event, following) in enumerate(itertools.pairwise([*events, {}]), 1):
        if event["type"] == "Thinned":
            run, thinned = unpack(event["state"], DurableRun), count + event["lines"]
        elif count > thinned and (fact := fact_of(event)) is not None:
            try:
                apply(run, fact)
            except LookupError:  # lines are missing, or belong to batches that the journal has lost
                return
        if count >= thinned and event.get("seq") != following.get("seq"):
            yield count, run
