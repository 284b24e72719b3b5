"""Tests that every registered store must pass. `plesio.journal.store` describes what they test."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from plesio.errors import Fenced, InternalError
from plesio.journal.leadership import Head
from plesio.journal.lease import Candidate, wait_to_lead
from plesio.journal.store import Store
from plesio.journal.urls import remember_store, split_name, url_of
from plesio.registry import STORES

Scenario = Callable[[Store], Awaitable[None]]
Run = Callable[[Scenario], None]


def create(name: str, folder: Path) -> Store:
    """Create a registered store. A new store needs its constructor's arguments here."""
    arguments: dict[str, dict[str, Any]] = {"memory": {}, "sqlite": {"path": folder / "journal.sqlite"}}
    arguments["postgres"] = {"url": split_name(url_of(folder))[0], "name": str(folder)}
    store: Store = STORES.load(name)(**arguments[name])
    return store


async def reopened(store: Any, name: str, folder: Path) -> Store:
    """Return the store as a restarted process opens it."""
    await store.close()
    successor = copy.deepcopy(store) if name == "memory" else create(name, folder)
    await successor.open()
    return successor  # type: ignore[no-any-return]


@pytest.fixture(params=[pytest.param(name, marks=[pytest.mark.engines] * (name == "postgres")) for name in sorted(STORES)])
def name(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgres":
        remember_store(tmp_path, request.getfixturevalue("postgres").url, "")
    return str(request.param)


@pytest.fixture
def run(name: str, tmp_path: Path) -> Run:
    def run(scenario: Scenario) -> None:
        async def session() -> None:
            store = create(name, tmp_path)
            await store.open()
            try:
                await scenario(store)
            finally:
                await store.close()

        asyncio.run(session())

    return run


async def filled(store: Store, count: int) -> int:
    """Elect a leader, append the blobs b"1", b"2" and so on, and return the epoch."""
    epoch = await store.elect("a", 0, 0)
    for seq in range(count):
        await store.append(epoch, seq, b"%d" % (seq + 1))
    return epoch


def test_a_new_store_is_empty(run: Run) -> None:
    async def scenario(store: Store) -> None:
        assert await store.last_seq() == 0
        assert await store.read(0) == []
        assert await store.get_snapshot() is None

    run(scenario)


def test_blobs_come_back_numbered_and_in_order(run: Run) -> None:
    async def scenario(store: Store) -> None:
        blobs = [b"", b"\x00\xff", b"x" * 100_000]
        epoch = await store.elect("a", 0, 0)
        assert [await store.append(epoch, seq, blob) for seq, blob in enumerate(blobs)] == [1, 2, 3]
        assert await store.read(0) == list(enumerate(blobs, start=1))
        assert await store.read(2) == [(3, blobs[2])]
        assert await store.read(0, most=2) == [(1, blobs[0]), (2, blobs[1])] and await store.read(0, most=0) == []
        assert await store.read(3) == await store.read(99) == []
        assert await store.last_seq() == 3

    run(scenario)


def test_an_append_with_a_wrong_number_is_fenced_and_writes_nothing(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await filled(store, 2)
        for expected_seq in (-1, 0, 1, 3):
            with pytest.raises(Fenced, match="last blob of the journal is number 2"):
                await store.append(epoch, expected_seq, b"no")
        assert await store.read(0) == [(1, b"1"), (2, b"2")]
        assert await store.append(epoch, 2, b"3") == 3

    run(scenario)


def test_only_the_leading_epoch_writes(run: Run) -> None:
    async def scenario(store: Store) -> None:
        old = await filled(store, 1)
        new = await store.elect("b", 0, 0)
        for epoch in (0, old, new + 1):
            with pytest.raises(Fenced, match="'b' leads with epoch"):
                await store.append(epoch, 1, b"no")
            with pytest.raises(Fenced, match="'b' leads with epoch"):
                await store.put_snapshot(epoch, 1, b"no")
        assert (await store.read(0), await store.get_snapshot()) == ([(1, b"1")], None)
        assert await store.append(new, 1, b"2") == 2

    run(scenario)


def test_writing_needs_an_election(run: Run) -> None:
    async def scenario(store: Store) -> None:
        with pytest.raises(Fenced, match="there is no leader yet"):
            await store.append(0, 0, b"no")

    run(scenario)


def test_every_election_gives_a_higher_epoch(run: Run) -> None:
    async def scenario(store: Store) -> None:
        assert [await store.elect(holder, 0, 0) for holder in "aabb"] == [1, 2, 3, 4]

    run(scenario)


def test_a_lease_holds_until_it_expires(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await store.elect("a", 10, 100)
        with pytest.raises(Fenced, match=r"'a' is still the leader for 0\.5 s"):
            await store.elect("b", 10, 109.5)
        assert await store.append(epoch, 0, b"still leads") == 1
        renewed = await store.elect("a", 10, 109.5)
        with pytest.raises(Fenced):
            await store.elect("b", 10, 119)
        assert await store.elect("b", 10, 119.5) > renewed > epoch

    run(scenario)


def test_an_expired_leader_leads_until_another_one_is_elected(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await store.elect("a", 1, 0)
        with pytest.raises(Fenced):
            await store.elect("b", 1, 0.5)
        assert await store.append(epoch, 0, b"long after 1 s") == 1

    run(scenario)


def test_a_leader_with_a_ttl_of_zero_replaces_others_and_can_be_replaced_at_once(run: Run) -> None:
    async def scenario(store: Store) -> None:
        leased = await store.elect("a", 1000, 0)
        embedded = await store.elect("b", 0, 1)
        assert await store.elect("c", 10, 1) > embedded > leased

    run(scenario)


def test_a_snapshot_replaces_the_blobs_up_to_it(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await filled(store, 5)
        await store.put_snapshot(epoch, 3, b"as of 3")
        assert await store.get_snapshot() == (3, b"as of 3")
        assert await store.read(0) == await store.read(3) == [(4, b"4"), (5, b"5")]
        await store.put_snapshot(epoch, 5, b"as of 5")
        await store.put_snapshot(epoch, 5, b"as of 5")
        assert (await store.get_snapshot(), await store.read(0)) == ((5, b"as of 5"), [])
        assert await store.last_seq() == 5
        assert await store.append(epoch, 5, b"6") == 6
        assert await store.read(5) == [(6, b"6")]

    run(scenario)


def test_a_snapshot_can_keep_earlier_blobs(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await filled(store, 5)
        await store.put_snapshot(epoch, 4, b"as of 4", history_from=3)
        assert await store.get_snapshot() == (4, b"as of 4")
        assert [seq for seq, _ in await store.read(0)] == [3, 4, 5] and await store.last_seq() == 5
        assert await store.append(epoch, 5, b"6") == 6
        await store.put_snapshot(epoch, 6, b"as of 6", history_from=99)
        assert await store.read(0) == [] and await store.last_seq() == 6

    run(scenario)


def test_a_snapshot_with_an_impossible_number_is_refused(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await filled(store, 3)
        await store.put_snapshot(epoch, 2, b"as of 2")
        for seq in (1, 4):
            with pytest.raises(InternalError, match="ends at 2, and the last blob is 3"):
                await store.put_snapshot(epoch, seq, b"no")
        assert (await store.get_snapshot(), await store.read(0)) == ((2, b"as of 2"), [(3, b"3")])

    run(scenario)


def test_a_restart_finds_the_journal_and_the_lease(run: Run, name: str, tmp_path: Path) -> None:
    async def scenario(store: Store) -> None:
        epoch = await filled(store, 3)
        await store.put_snapshot(epoch, 2, b"as of 2")
        leased = await store.elect("a", 10, 0)
        successor = await reopened(store, name, tmp_path)
        assert (await successor.get_snapshot(), await successor.read(2)) == ((2, b"as of 2"), [(3, b"3")])
        with pytest.raises(Fenced):
            await successor.elect("b", 10, 5)
        newest = await successor.elect("b", 10, 10)
        assert newest > leased
        assert await successor.append(newest, await successor.last_seq(), b"4") == 4
        await successor.close()
        await successor.close()

    run(scenario)


def test_changing_a_buffer_after_its_append_does_not_change_the_blob(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await store.elect("a", 0, 0)
        buffer = bytearray(b"then")
        await store.append(epoch, 0, buffer)  # type: ignore[arg-type]
        buffer[:] = b"now!"
        assert await store.read(0) == [(1, b"then")]

    run(scenario)


def test_a_renewal_keeps_the_epoch_and_never_shortens_the_lease(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await store.elect("a", 1, 0)  # this lease expired in 1970
        await store.renew(epoch, 1000)
        await store.renew(epoch, 1e-9)
        with pytest.raises(Fenced, match="'a' is still the leader"):
            await store.elect("b", 10)
        assert await store.append(epoch, 0, b"1") == 1
        await store.renew(epoch, 0)
        assert await store.elect("b", 10) == epoch + 1
        head = await store.head()
        for ttl_s in (0, 1000):
            with pytest.raises(Fenced, match="'b' leads"):
                await store.renew(epoch, ttl_s)
        assert await store.head() == head == Head(epoch + 1, "b", head.expires_s, 1, 0)

    run(scenario)


def test_a_standby_leads_only_after_another_leader_has_lost_its_lease(run: Run) -> None:
    async def scenario(store: Store) -> None:
        said: list[str] = []
        epochs: list[int] = []

        async def follow(head: Head) -> None:
            epochs.append(head.epoch)
            if len(epochs) == 1:
                await store.elect("a", 1000)
            elif len(epochs) == 3:
                await store.renew(1, 0)
                await store.renew(1, 0.01)

        assert await wait_to_lead(store, Candidate("b", True, said.append), follow) == 2
        assert epochs[:3] == [0, 1, 1] and "journal is empty" in said[0] and said[1:] == ["waiting as a standby: a leads"]

    run(scenario)


def test_only_the_leader_changes_notes_and_snapshots_keep_them(run: Run) -> None:
    async def scenario(store: Store) -> None:
        epoch = await filled(store, 1)
        for key, blob in (("a/2", b"old"), ("a/2", b"new"), ("a/1", b""), ("a/3", b"x"), ("b", b"x"), *[("a/3", None)] * 2):
            await store.put_note(epoch, key, blob)
        await store.put_snapshot(await store.elect("b", 0), 1, b"as of 1")
        for blob in (b"no", None):
            with pytest.raises(Fenced):
                await store.put_note(epoch, "a/2", blob)
        assert await store.note_keys("a/") == ["a/1", "a/2"]
        assert [await store.get_note(f"a/{n}") for n in (1, 2, 3)] == [b"", b"new", None]

    run(scenario)
