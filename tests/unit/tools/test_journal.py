"""The journal stays small, keeps what is needed, and commits facts before their effects are carried out."""

from __future__ import annotations

import asyncio
import sqlite3
from pathlib import Path

import pytest

from plesio import sealed
from plesio.clock import SystemClock
from plesio.core.shared_facts import LeaderElected
from plesio.core.shared_messages import TakeLead
from plesio.errors import Fenced, UserError
from plesio.journal.driver import CoreDriver
from plesio.journal.journal import Compaction, Journal
from plesio.journal.lease import Candidate
from plesio.journal.memory import MemoryStore
from plesio.journal.urls import store_of
from plesio.pool.core import coordinator as pool_core
from plesio.pool.core import stimuli as pool_stimuli
from plesio.pool.core.state import POOL
from plesio.pool.core.transaction import PoolState
from plesio.training.coordinator import RunCoordinator
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import RUN, DurableRun, apply
from plesio.training.reports.events import read_events
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule

TWO = Compaction(batches=2)


@pytest.mark.parametrize("what", ["batch 1", "the snapshot"])
def test_a_changed_bit_anywhere_in_the_journal_is_refused(what: str) -> None:
    async def load(blob: bytes) -> DurableRun:
        store = MemoryStore()
        await store.append(epoch := await store.elect("x", 0.0, 0.0), 0, blob)
        if what == "the snapshot":
            await store.put_snapshot(epoch, 1, blob)
        return (await Journal(store, RUN).load())[0]

    async def scenario() -> None:
        journal, state = Journal(store := MemoryStore(), RUN, Compaction(batches=1)), DurableRun()
        await journal.open("x", 0.0)
        apply(state, LeaderElected(7))
        await journal.commit(0.0, [LeaderElected(7)])
        [(_, blob)] = await store.read(0)
        if what == "the snapshot":
            await journal.compact(state)
            _, blob = await store.get_snapshot() or (0, b"")
        assert (await load(blob)).epoch == (await load(blob[sealed.START :])).epoch == 7, "older journals have no checksums"
        for at in range(len(blob)):
            with pytest.raises(UserError, match=f"{what} .* checksum" if at >= len(sealed.MARK) else "another version"):
                await load(blob[:at] + bytes([blob[at] ^ 1]) + blob[at + 1 :])

    asyncio.run(scenario())


def test_a_snapshot_replaces_the_batches_once_there_are_enough() -> None:
    async def scenario() -> None:
        store, state = MemoryStore(), DurableRun()
        journal = Journal(store, RUN, Compaction(batches=5))
        await journal.open("x", 0.0)
        for epoch in range(1, 8):
            apply(state, LeaderElected(epoch))
            await journal.commit(1.0, [LeaderElected(epoch)])
            if epoch < 5:
                await journal.compact(state)
        assert len(await store.read(0)) == 7
        await journal.compact(state)
        assert await store.read(0) == []
        assert await Journal(store, RUN).load() == (state, [])

    asyncio.run(scenario())


def test_the_history_of_the_last_snapshots_stays_readable() -> None:
    async def scenario() -> None:
        store, state = MemoryStore(), DurableRun()
        journal = Journal(store, RUN, Compaction(batches=2, history=2))
        await journal.open("x", 0.0)
        for epoch in range(1, 12):
            apply(state, LeaderElected(epoch))
            await journal.commit(1.0, [LeaderElected(epoch)])
            await journal.compact(state)
        assert [seq for seq, _, _ in await journal.since(0)] == [7, 8, 9, 10, 11]
        assert (await Journal(store, RUN).load())[0] == state

    asyncio.run(scenario())


def test_the_journal_keeps_all_facts_that_events_jsonl_lacks(tmp_path: Path) -> None:
    async def scenario() -> None:
        spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
        coordinator, journal = RunCoordinator(tmp_path, spec, "", SystemClock()), Journal(MemoryStore(), RUN, TWO)
        coordinator.journal = coordinator.driver.journal = journal
        coordinator.events.open(await coordinator.driver.open(0.0), 0)
        coordinator.events.path.unlink()
        coordinator.events.path.mkdir()  # so that the file cannot be written
        for epoch in range(1, 6):
            await coordinator._handle([TakeLead(epoch)])
        assert len(await journal.store.read(0)) == 5
        coordinator.events.path.rmdir()
        await coordinator._retry_events()
        await coordinator._handle([TakeLead(6)])
        assert await journal.store.read(0) == [] and read_events(tmp_path)[-1]["epoch"] == 6

    asyncio.run(scenario())


def test_no_effect_leaves_the_driver_when_its_facts_cannot_be_committed() -> None:
    async def scenario() -> None:
        store, state, clock = MemoryStore(), PoolState(), SystemClock()
        driver = CoreDriver(pool_core.handle, pool_core.wake_s, state, Journal(store, POOL), clock.now_s)
        await driver.open(0.0)
        up = pool_stimuli.ClientUp("a session of a client")
        facts, effects = await driver.handle([up], 0.0)
        assert facts and effects and len(await store.read(0)) == 1
        await store.elect("another coordinator", 0.0, 0.0)
        with pytest.raises(Fenced):
            await driver.handle([pool_stimuli.ClientUp("another session of a client")], 0.0)

    asyncio.run(scenario())


def test_a_standby_folds_while_it_waits_also_past_a_snapshot_and_then_displaces_the_leader() -> None:
    async def scenario() -> None:
        store = MemoryStore()
        leader, standby = Journal(store, POOL, Compaction(batches=5)), Journal(store, POOL)
        state = await leader.take_over(Candidate("a"))
        await store.renew(leader.epoch, 1000)
        waiting = asyncio.create_task(standby.take_over(Candidate("b", True)))
        for count in (2, 4, 1):  # a snapshot deletes batches 3 to 5 before the standby has read them
            while standby.seq < leader.seq:
                await asyncio.sleep(0.01)
            for _ in range(count):
                POOL.apply(state, fact := LeaderElected(leader.seq + 1))
                await leader.commit(1.0, [fact])
                await leader.compact(state)
        assert not waiting.done()
        await leader.close()
        assert POOL.freeze(await waiting) == POOL.freeze(state) and state.facts == standby.seq == 7
        with pytest.raises(Fenced):  # even without facts to write
            await CoreDriver(pool_core.handle, pool_core.wake_s, PoolState(), leader, lambda: 0.0).handle([], 1.0)

    asyncio.run(asyncio.wait_for(scenario(), 120))


def test_a_state_that_is_too_large_for_sqlite_keeps_its_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.journal.journal.MAX_SNAPSHOT_BYTES", 200)

    async def scenario() -> None:
        journal = Journal(store_of(tmp_path, "normal"), RUN, Compaction(size_bytes=1))
        state, _ = await journal.open("x", 0.0)
        journal.store._db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 300)
        apply(state, LeaderElected(1))
        await journal.commit(1.0, [LeaderElected(1)])
        await journal.compact(state)
        assert (await journal.load())[0] == state
        await journal.close()

    asyncio.run(scenario())
