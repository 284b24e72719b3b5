"""Check the files of a finished training run: its journal, its report and its last snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

from chaos.injector import InjectionRecord
from plesio.core.shared_facts import Fact
from plesio.errors import PlesioError
from plesio.journal.journal import Journal
from plesio.journal.urls import store_of, url_of
from plesio.sim.training.reference import RunReference
from plesio.training.core import facts as f
from plesio.training.core.state import RUN, DurableRun
from plesio.training.reports.events import Event, fact_of, read_events
from plesio.training.reports.history import fold
from plesio.training.reports.summary import summarise
from plesio.training.synchronizer.snapshots import digest

Batches = list[list[Fact]]


def batches_of(events: Iterable[Event]) -> Batches:
    """Return the facts of events.jsonl, one list for each transaction of the journal."""
    facts = [(event["seq"], fact) for event in events if (fact := fact_of(event)) is not None]
    return [[fact for _, fact in batch] for _, batch in groupby(facts, key=lambda pair: pair[0])]


def ledger_problems(batches: Batches, folded: DurableRun | None = None) -> list[str]:
    """Check the facts of a finished run with the simulator's RunReference. Describe the first broken invariant.

    The invariants: each unit is applied exactly once, no version is committed twice, and version numbers only grow.
    `folded`: the state that results from the journal. The RunReference must reach the same state.
    """
    started = next((fact for batch in batches for fact in batch if isinstance(fact, f.RunStarted)), None)
    declared = next((fact for batch in batches for fact in batch if isinstance(fact, f.DatasetDeclared)), None)
    if started is None or declared is None:
        return ["the journal has no RunStarted or no DatasetDeclared"]
    reference = RunReference(started.spec.schedule, steps=1)
    try:
        for batch in batches:
            reference.committed(batch)
        reference.check_all_counted(declared.dataset)
        whole = all(phase.strategy.fragments == 1 for phase in started.spec.schedule.phases)
        assert not (whole and reference.partial), f"units of a single step were applied partly: {sorted(reference.partial)}"
        assert reference.finished, "the run did not finish"
        if folded is not None:
            reference.compare(folded)
    except (AssertionError, KeyError, PlesioError) as error:
        return [f"{type(error).__name__}: {str(error)[:500]}"]
    return []


def problems(run_dir: Path) -> list[str]:
    """Describe what is wrong in the folder of a finished run."""
    if not (run_dir / "journal.db").exists() and not url_of(run_dir):
        return ["the run left no journal"]
    events = read_events(run_dir)
    batches = batches_of(events)
    found = ledger_problems(batches, asyncio.run(_folded(run_dir)))
    units = summarise(fold(events), [])["units"]
    if units["lost"] or units["duplicated"]:
        found.append(f"the report counts {units['lost']} lost and {units['duplicated']} duplicated units")
    commits = [fact for batch in batches for fact in batch if isinstance(fact, f.VersionCommitted)]
    snapshot = run_dir / commits[-1].snapshot if commits else None
    if snapshot is None or not snapshot.is_file() or digest(snapshot.read_bytes()) != commits[-1].digest:
        found.append("the last committed snapshot is missing, or differs from its journaled digest")
    return found


async def _folded(run_dir: Path) -> DurableRun:
    store = store_of(run_dir)
    await store.open()
    try:
        return (await Journal(store, RUN).load())[0]
    finally:
        await store.close()


def unrecorded_deaths(events: list[Event], injected: Iterable[InjectionRecord]) -> list[str]:
    """Describe each killed process that left no trace in the events: neither its end nor its replacement."""
    return [f"{fault.what}: the journal has no trace of {name}" for fault in injected for name in fault.killed
            if _returned_unix_s(events, name, fault.unix_s) is None and not _ended(events, name, fault.unix_s)]  # fmt: skip


def _ended(events: list[Event], name: str, after_unix_s: float) -> bool:
    ends = [e for e in events if e["type"] == "MemberEnded" and e["name"] == name]
    return any(e["unix_s"] >= after_unix_s and e["reason"] in ("killed", "replaced") for e in ends)


def recovery_s(events: list[Event], fault: InjectionRecord) -> float | None:
    """Return how many seconds a run took to recover from a fault: to replace all killed processes, then to merge a version.

    Returns None when the run ended before that.
    """
    returned = [_returned_unix_s(events, name, fault.unix_s) for name in fault.killed]
    complete = [at for at in returned if at is not None]
    if len(complete) < len(returned):
        return None
    recovered_unix_s = max([fault.until_unix_s, *complete])
    merged = [e["unix_s"] for e in events if e["type"] == "VersionMerged" and e["unix_s"] >= recovered_unix_s]
    return round(merged[0] - fault.unix_s, 2) if merged else None


def _returned_unix_s(events: list[Event], name: str, after_unix_s: float) -> float | None:
    """Return when the process that replaces a killed one first appears in the events; None if it never does."""
    kind = {"coordinator": "LeaderElected", "synchronizer": "SynchronizerSeen"}.get(name, "MemberJoined")
    seen = [e for e in events if e["type"] == kind and e["unix_s"] >= after_unix_s]
    return next((e["unix_s"] for e in seen if kind != "MemberJoined" or e["name"] == name), None)
