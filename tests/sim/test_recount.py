"""The units that summary.json counts from the facts are those that the ledger counts, after any faults."""

from __future__ import annotations

import asyncio
import copy
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from plesio.core.shared_facts import Fact
from plesio.errors import JournalRewound, UserError
from plesio.journal.journal import Journal
from plesio.journal.memory import MemoryStore
from plesio.sim.training.cluster import Cluster
from plesio.sim.training.hunt import RunHunt
from plesio.training.core.facts import VersionCommitted
from plesio.training.core.state import RUN, DurableRun
from plesio.training.failover import restores
from plesio.training.failover.stored_log import StoredLog
from plesio.training.remote import commands
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.uploads import folder_at
from plesio.training.remote.working_copy import WorkingCopy
from plesio.training.reports.eventlog import EventLog
from plesio.training.reports.events import Event, event_line, parse, read_events
from plesio.training.reports.follow import RunFolder
from plesio.training.reports.history import fold
from plesio.training.reports.summary import summarise
from plesio.training.strategies.presets import Decoupled, Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.synchronizer import snapshots

SEEDS = 24


def events_of(cluster: Cluster) -> list[Event]:
    """Run the cluster to its end and return the events that events.jsonl would have."""
    events: list[Event] = []
    commit = cluster.journal.on_commit

    def noted(facts: list[Fact]) -> None:
        commit(facts)
        for fact in facts:
            event = parse(event_line(len(events) + 1, 1.0 + cluster.world.now_s, fact).encode())
            assert event is not None
            events.append(event)

    cluster.journal.on_commit = noted
    cluster.run()
    return events


def cluster_of(seed: int) -> Cluster:
    schedule = Schedule.of(Sync()) if seed % 2 else Schedule.of(Decoupled(every=4), Sync(), 5)
    return Cluster(seed, schedule, learners=2 + seed % 3, units=60, steps=1 + 2 * (seed // 2 % 2), faults=40)


@pytest.mark.parametrize("part", range(2))
def test_the_recount_of_the_units_equals_the_ledger(part: int) -> None:
    for seed in range(part * SEEDS, (part + 1) * SEEDS):
        cluster = cluster_of(seed)
        history = fold(events_of(cluster))
        table = cluster.journal.fold().unit_table
        assert history.units.counts(history.finished) == {
            "issued": table.issued,
            "applied": table.done,
            "partial": table.partial,
            "reissued": table.reissued,
            "lost": 0,
            "duplicated": 0,
        }, f"seed {seed}"


def test_the_units_of_a_damaged_snapshot_are_lost() -> None:
    seen = 0
    for seed in (0, 4, 5, 13, 17, 21):
        hunt = RunHunt(seed)
        history = fold(events_of(hunt))
        units, table = history.units.counts(history.finished), hunt.journal.fold().unit_table
        absent = {unit for unit, _ in hunt.reference.excused}
        assert units["applied"] + units["lost"] == table.done
        if hunt.steps == 1 and not table.partial and not history.setbacks:
            assert units["lost"] == len(absent), f"seed {seed}"
            seen += len(absent)
    assert seen


@pytest.mark.parametrize("seed", range(8))
def test_a_thinned_log_has_the_same_totals(seed: int, tmp_path: Path) -> None:
    cluster = cluster_of(seed)
    log, follower, whole = EventLog(tmp_path, thin_bytes=16_000), RunFolder(tmp_path), list[Event]()
    commit = cluster.journal.on_commit

    def noted(facts: list[Fact]) -> None:
        commit(facts)
        seq, unix_s = log.written + 1, 1.0 + cluster.world.now_s
        whole.extend(parse(event_line(seq, unix_s, fact).encode()) or {} for fact in facts)
        log.add(seq, unix_s, facts)
        log.thin_if_large(cluster.reference.shadow)
        if seq % 7 == 0:
            follower.status(unix_s)

    cluster.journal.on_commit = noted
    cluster.run()
    thinned = summarise(fold(read_events(tmp_path)), [])
    assert thinned.pop("events_left_out") > 0
    plain = summarise(fold(whole), [])
    plain.pop("events_left_out")
    assert thinned == plain
    status = follower.status(1.0 + cluster.world.now_s)
    assert follower.state.durable == cluster.reference.shadow
    assert status is not None and status.faults == plain["faults"]


@pytest.mark.parametrize("thin_bytes", [1 << 30, 30_000])
def test_an_older_folder_is_refused_until_the_journal_is_rewound_to_it(tmp_path: Path, thin_bytes: int) -> None:
    cluster = Cluster(2, Schedule.of(Decoupled(every=2)), learners=2, units=200, faults=10)
    log, store = EventLog(tmp_path, thin_bytes), MemoryStore()
    commit, batches, states = cluster.journal.on_commit, list[list[Fact]](), dict[str, DurableRun]()

    def noted(facts: list[Fact]) -> None:
        commit(facts)
        batches.append(facts)
        log.add(len(batches), 1.0, facts)
        log.thin_if_large(shadow := cluster.reference.shadow)
        states[shadow.snapshot] = copy.deepcopy(shadow)

    cluster.journal.on_commit = noted
    cluster.run()
    is_thinned = read_events(tmp_path)[0]["type"] == "Thinned"
    assert is_thinned == (thin_bytes == 30_000)
    old, usable = list(states)[2], list(states)[-1]

    async def check() -> None:
        journal = Journal(store, RUN)
        await journal.open("a", 0.0)
        for facts in batches:
            await journal.commit(1.0, facts)
        await StoredLog(store, log.path).save(1)
        log.path.unlink()
        for name in (old,) if is_thinned else (old, "snapshot-1-0"):  # the journal still names the second one
            (tmp_path / name).touch()
        with pytest.raises(UserError, match="the folder is older than the database"):
            await restores.check_match(store, tmp_path, print)
        if is_thinned:
            with pytest.raises(UserError, match="finds no snapshot"):
                await restores.rewind(store, 1, tmp_path, print)
            (tmp_path / usable).touch()
        else:  # the folder's events do not fit together, because their first lines are missing
            log.path.write_bytes(b"".join((await StoredLog(store, log.path).read()).splitlines(keepends=True)[40:]))
        await restores.rewind(store, 1, tmp_path, print)
        said: list[str] = []
        await restores.check_match(store, tmp_path, said.append)
        assert not said
        run, expected = (await journal.load())[0], states[usable if is_thinned else old]
        assert (run.snapshot, run.tokens, run.unit_table) == (expected.snapshot, expected.tokens, expected.unit_table)
        assert run.lineage == cluster.reference.shadow.lineage
        assert fold(read_events(tmp_path)).units.applied == expected.unit_table.done
        with log.path.open("a") as file:
            file.write(event_line(journal.seq + 1, 1.0, batches[-1][0]) + "\n")
        await restores.check_match(store, tmp_path, said.append)
        assert "the journal is older than the run's folder" in said[0]

    asyncio.run(check())


@pytest.mark.parametrize("machine", ["former leader", "another", "of an earlier run"])
def test_after_lost_writes_rewind_uses_the_newest_snapshot_or_says_why_not(tmp_path: Path, machine: str) -> None:
    cluster = Cluster(2, Schedule.of(Decoupled(every=2)), learners=2, units=200, faults=0)
    commit, batches, ends = cluster.journal.on_commit, list[list[Fact]](), dict[str, tuple[int, int]]()

    def noted(facts: list[Fact]) -> None:
        commit(facts)
        batches.append([
            replace(x, snapshot=f"{x.snapshot}.safetensors", digest="a" * 32) if isinstance(x, VersionCommitted) else x
            for x in facts
        ])  # fmt: skip
        ends.setdefault(f"{cluster.reference.shadow.snapshot}.safetensors", (len(batches), cluster.reference.shadow.tokens))

    cluster.journal.on_commit = noted
    cluster.run()
    old, named, newest = list(ends)[2:5]
    said, store, run_dir = list[str](), MemoryStore(), tmp_path / "copy"
    files = RemoteFiles(f"file://{tmp_path}/shared", print)
    lines = ["".join(f"{event_line(seq, 1.0, x)}\n" for x in facts) for seq, facts in enumerate(batches, 1)]
    commands.create(WorkingCopy(files, run_dir, print), b"{}", in_store=True)
    files.write("events.jsonl", "".join(lines[: ends[named][0]]).encode())
    for name in (old, newest):
        files.write(f"snapshots/{Path(name).stem}.{'a' * 32}.safetensors", b"")
    run_dir.mkdir()
    if machine != "another":
        own = "".join(lines[: ends[newest][0]])
        other = re.sub(r'"started_unix_s":[\d.]+', '"started_unix_s":7.5', own)
        (run_dir / "events.jsonl").write_text(own if machine == "former leader" else other)
    start = newest if machine == "former leader" else old

    async def check() -> None:
        journal = Journal(store, RUN)
        await journal.open("a", 0.0)
        for facts in batches[: ends[named][0]]:
            await journal.commit(1.0, facts)
        with commands.using(WorkingCopy(files, run_dir, print), True, False, True):
            with pytest.raises(JournalRewound, match="probably lost acknowledged writes.*--rewind"):
                folder_at(run_dir, snapshots.DEFAULT).begin_lineage(named, {named: "a" * 32})
            with pytest.raises(UserError, match=f"database is older than the folder.*continues from {start}") as refusal:
                await restores.check_match(store, run_dir, print)
        with commands.using(WorkingCopy(files, run_dir, print), True, False, True):
            await restores.rewind(store, 1, run_dir, said.append)
        run, _ = await journal.load()
        assert (run.snapshot, run.tokens) == (start, ends[start][1])
        for text in (str(refusal.value), *said):
            assert (f"cannot use {newest}: neither the database nor the folder has the events" in text) == (start == old)

    asyncio.run(check())
