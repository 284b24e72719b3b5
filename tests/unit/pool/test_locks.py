"""Rare situations of locks, counters, events and barriers, one test each, on both pure sides."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from plesio.pool.core import coordinator as core
from plesio.pool.core import counters, locks
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.client_locks import REPLIES_PER_ACK, ClientLocks
from plesio.pool.core.lock_table import ADD, BARRIER, COUNTER, EVENT, GET, LEASE_S, LOCK, PUT, RWLOCK, SEMAPHORE
from plesio.pool.core.messages import GRACE_S
from plesio.pool.core.retention import RETENTION_S
from plesio.pool.core.state import DurablePool, SavedPool, apply, freeze, thaw
from plesio.pool.core.transaction import PoolState

ANN, BEN, CYD = "a" * 16, "b" * 16, "c" * 16

encode = msgspec.msgpack.Encoder().encode
decode_facts = msgspec.msgpack.Decoder(list[f.AnyFact]).decode
decode_saved = msgspec.msgpack.Decoder(SavedPool).decode


class Bench:
    """A pool with three clients, and the fold of its journal."""

    def __init__(self) -> None:
        self.state, self.journal = PoolState(), DurablePool()
        self.now_s, self.numbers = 1.0, 0
        self.handle(s.TakeLead(1), *(s.ClientUp(session) for session in (ANN, BEN, CYD)))

    def handle(self, *stimuli: Any) -> list[Any]:
        facts, effects = core.handle(self.state, self.now_s, stimuli)
        for fact in decode_facts(encode(facts)):
            apply(self.journal, fact)
        return effects

    def wait(self, seconds: float) -> list[Any]:
        self.now_s += seconds
        return self.handle(s.Tick())

    def restart(self) -> None:
        self.state = PoolState(thaw(decode_saved(encode(freeze(self.journal)))))
        core.recover(self.state, self.now_s)
        self.handle(s.TakeLead(2))

    def lock(self, session: str, number: int, name: str = "x", owner: str = "main", wait: bool = True) -> list[Any]:
        return self.handle(s.Acquire(session, number, LOCK, name, owner, wait=wait))

    def add(self, session: str, number: int, amount: int = 1, fence: int = 0) -> list[Any]:
        return self.handle(s.AccessValue(session, number, COUNTER, "n", ADD, amount, fence=fence))


def test_a_silent_client_loses_its_lock_and_the_next_owner_gets_a_greater_token() -> None:
    bench = Bench()
    assert bench.lock(ANN, 1) == [e.GrantLock(ANN, 1, 1)] and bench.lock(BEN, 1) == []
    bench.wait(LEASE_S / 2)
    bench.handle(s.RenewLeases(ANN), s.RenewLeases(BEN))
    bench.wait(LEASE_S * 0.9)
    bench.handle(s.RenewLeases(BEN))
    assert bench.wait(LEASE_S * 0.2) == [e.ExpireLeases(ANN), e.GrantLock(BEN, 1, 2)]
    assert bench.handle(s.Release(ANN, 2, 1)) == [e.SendReply(ANN, 2, 0, False)]
    [refused] = bench.add(ANN, 3, fence=1)
    assert refused.code == e.LOST and bench.add(BEN, 2, fence=2) == [e.SendReply(BEN, 2, 1)]


def test_a_client_that_reconnects_in_time_keeps_its_lock() -> None:
    bench = Bench()
    bench.lock(ANN, 1)
    bench.handle(s.ClientLost(ANN))
    bench.wait(GRACE_S / 2)
    bench.handle(s.ClientUp(ANN))
    bench.wait(GRACE_S)
    assert bench.lock(ANN, 1) == [e.GrantLock(ANN, 1, 1)] and bench.lock(BEN, 1, wait=False)[0].code == e.BUSY
    bench.handle(s.ClientLost(ANN), s.Acquire(BEN, 2, LOCK, "x", "main"))
    bench.wait(GRACE_S / 2)
    assert bench.wait(GRACE_S) == [e.GrantLock(BEN, 2, 2)]


def test_no_lock_is_granted_to_a_disconnected_client() -> None:
    bench = Bench()
    for number, session in enumerate((ANN, BEN, CYD), 1):
        bench.lock(session, number)
    bench.handle(s.ClientLost(BEN))
    assert bench.handle(s.Release(ANN, 9, 1)) == [e.SendReply(ANN, 9, 1), e.GrantLock(CYD, 3, 2)]


def test_all_expired_leases_end_before_a_lock_is_granted() -> None:
    bench = Bench()
    for number, session in enumerate((ANN, BEN, CYD), 1):
        bench.lock(session, number)
    bench.wait(LEASE_S * 0.9)
    bench.handle(s.RenewLeases(CYD))
    assert bench.wait(LEASE_S * 0.2) == [e.ExpireLeases(ANN), e.ExpireLeases(BEN), e.GrantLock(CYD, 3, 2)]


def test_after_a_restart_clients_have_a_whole_lease_and_tokens_still_grow() -> None:
    bench = Bench()
    bench.lock(ANN, 1)
    bench.wait(LEASE_S * 0.9)
    bench.restart()
    bench.handle(s.ClientUp(BEN))
    bench.lock(BEN, 1)
    bench.wait(LEASE_S * 0.9)
    bench.handle(s.RenewLeases(BEN))
    assert list(bench.journal.locks.holds) == [1]
    assert bench.wait(LEASE_S * 0.2) == [e.GrantLock(BEN, 1, 2)]


def test_a_repeated_request_is_carried_out_once_even_after_a_restart() -> None:
    bench = Bench()
    assert bench.add(ANN, 1, 5) == bench.add(ANN, 1, 5) == [e.SendReply(ANN, 1, 5)]
    bench.lock(ANN, 2)
    bench.handle(s.Release(ANN, 3, 2))
    bench.restart()
    bench.handle(s.ClientUp(ANN))
    assert bench.add(ANN, 1, 5) == [e.SendReply(ANN, 1, 5)]
    assert bench.handle(s.Release(ANN, 3, 2)) == [e.SendReply(ANN, 3, 1)]
    bench.handle(s.AckReplies(ANN, 3, (1,)))
    assert bench.add(ANN, 1, 5) == [e.SendReply(ANN, 1, 5)] and bench.handle(s.Release(ANN, 3, 2)) == []


def test_a_repeated_request_that_changed_nothing_still_changes_nothing() -> None:
    bench = Bench()
    swap = s.AccessValue(ANN, 1, COUNTER, "n", PUT, 7, 1)
    clear = s.AccessValue(ANN, 2, EVENT, "x", PUT, 0)
    assert bench.handle(swap, clear) == [e.SendReply(ANN, 1, 0, False), e.SendReply(ANN, 2, 0)]
    bench.add(BEN, 1)
    bench.handle(s.AccessValue(BEN, 2, EVENT, "x", PUT, 1))
    assert bench.handle(swap, clear) == []
    assert bench.handle(s.AccessValue(BEN, 3, COUNTER, "n", GET), s.AccessValue(BEN, 4, EVENT, "x", GET))[0].value == 1


def test_a_rejected_request_is_ignored_when_repeated_and_answered_after_a_reconnection() -> None:
    bench = Bench()
    bench.add(BEN, 1, counters.LARGEST)
    [refused] = bench.add(ANN, 1)
    assert refused.code == e.WRONG
    bench.add(BEN, 2, -5)
    assert bench.add(ANN, 1) == []
    bench.handle(s.AckReplies(ANN, 1, ()))
    assert bench.add(ANN, 1) == []
    swap = s.AccessValue(ANN, 3, COUNTER, "n", PUT, 7, 1)
    assert bench.handle(swap)[0].ok is False and bench.handle(swap) == []
    bench.handle(s.ClientUp(ANN))
    assert bench.handle(swap)[0].ok is False
    assert bench.add(ANN, 2) == [e.SendReply(ANN, 2, counters.LARGEST - 4)]


def test_a_party_that_missed_the_reply_of_a_barrier_gets_it_again() -> None:
    bench = Bench()
    party = [s.Acquire(session, 1, BARRIER, "b", "main", True, 2) for session in (ANN, BEN)]
    bench.handle(party[0])
    assert bench.handle(party[1]) == [e.SendReply(ANN, 1, 0), e.SendReply(BEN, 1, 0)]
    bench.handle(s.Acquire(BEN, 2, BARRIER, "b", "main", True, 2), s.Acquire(CYD, 1, BARRIER, "b", "main", True, 2))
    bench.restart()
    bench.handle(s.ClientUp(ANN))
    assert bench.handle(party[0]) == [e.SendReply(ANN, 1, 0)]


@pytest.mark.parametrize("waits", [True, False])
def test_a_repeated_wait_that_was_rejected_or_withdrawn_is_no_party_of_a_barrier(waits: bool) -> None:
    bench = Bench()
    wait = s.Acquire(ANN, 1, BARRIER, "b", "main", True, 2, waits)
    effects = bench.handle(wait, s.Release(ANN, 2, 1)) if waits else bench.handle(wait)
    assert len(effects) == 1
    assert bench.handle(wait) == [] == bench.handle(s.Acquire(BEN, 1, BARRIER, "b", "main", True, 2))
    bench.handle(s.AckReplies(ANN, 2, ()))
    assert bench.handle(wait) == [] and not bench.state.durable.locks.barriers


def test_a_rejected_wait_is_a_new_wait_after_a_reconnection() -> None:
    bench = Bench()
    wait = s.Acquire(ANN, 1, BARRIER, "b", "main", True, 2, False)
    assert bench.handle(wait, s.Acquire(BEN, 1, BARRIER, "b", "main", True, 2))[0].code == e.BUSY
    bench.handle(s.ClientUp(ANN))
    assert bench.handle(wait) == [e.SendReply(BEN, 1, 0), e.SendReply(ANN, 1, 0)]


def test_an_unused_barrier_is_forgotten_after_a_day() -> None:
    bench = Bench()
    bench.handle(s.Acquire(ANN, 1, BARRIER, "b", "main", True, 1))
    bench.wait(RETENTION_S / 2)
    assert bench.state.durable.locks.barriers
    bench.wait(RETENTION_S)
    assert not bench.state.durable.locks.barriers


def test_released_locks_and_counters_at_zero_take_no_space() -> None:
    bench = Bench()
    empty = len(encode(freeze(bench.journal).locks))
    for number in range(1, 2 * REPLIES_PER_ACK, 2):
        bench.lock(ANN, number, f"lock {number}")
        bench.handle(s.Release(ANN, number + 1, number))
        bench.handle(
            s.AccessValue(BEN, number, COUNTER, f"{number}", ADD, 1),
            s.AccessValue(BEN, number + 1, COUNTER, f"{number}", ADD, -1),
        )
    bench.handle(*(s.AckReplies(session, 2 * REPLIES_PER_ACK, ()) for session in (ANN, BEN)))
    assert len(encode(freeze(bench.journal).locks)) < empty + 20
    bench.wait(LEASE_S * 2)
    assert core.wake_s(bench.state, bench.now_s) is None


def test_a_newer_wait_of_an_owner_ends_its_older_wait() -> None:
    bench = Bench()
    bench.lock(ANN, 1)
    bench.lock(BEN, 1)
    assert bench.lock(BEN, 2, "y") == [e.GrantLock(BEN, 2, 2)] and bench.handle(s.Release(ANN, 9, 1)) == [
        e.SendReply(ANN, 9, 1)
    ]
    bench.lock(CYD, 2)
    bench.lock(BEN, 5)
    assert bench.lock(BEN, 4, "y") == []


@pytest.mark.parametrize(
    "stimulus",
    [
        s.Acquire(ANN, 1, LOCK, "", "main"),
        s.Acquire(ANN, 1, LOCK, "x" * 500, "main"),
        s.Acquire(ANN, 1, LOCK, "x", ""),
        s.Acquire(ANN, 1, LOCK, "x", "main", True),
        s.Acquire(ANN, 1, RWLOCK, "x", "main", True, 1),
        s.Acquire(ANN, 1, SEMAPHORE, "x", "main", True, 0),
        s.Acquire(ANN, 1, SEMAPHORE, "x", "main", False, 2),
        s.Acquire(ANN, 1, BARRIER, "x", "main", True, 0),
        s.Acquire(ANN, 1, COUNTER, "x", "main"),
        s.AccessValue(ANN, 1, "nonsense", "x", ADD, 1),
        s.AccessValue(ANN, 1, COUNTER, "x", "nonsense", 1),
        s.AccessValue(ANN, 1, COUNTER, "", ADD, 1),
        s.AccessValue(ANN, 1, COUNTER, "x", ADD, 1 << 63),
        s.AccessValue(ANN, 1, EVENT, "x", PUT, 2),
    ],
)  # fmt: skip
def test_an_invalid_request_is_rejected(stimulus: Any) -> None:
    bench = Bench()
    [refused] = bench.handle(stimulus)
    assert refused.code == e.WRONG and refused.reason
    assert bench.journal.locks.freeze() == DurablePool().locks.freeze()


def test_the_number_of_names_is_limited_and_the_error_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_LOCKS", 2)
    bench = Bench()
    for number in (1, 2):
        bench.handle(s.AccessValue(ANN, number, COUNTER, f"{number}", ADD, 1))
    [refused] = bench.handle(s.AccessValue(ANN, 3, COUNTER, "3", ADD, 1))
    assert refused.code == e.WRONG and "counters, events and barriers, which is its limit" in refused.reason
    assert bench.handle(s.Acquire(ANN, 4, BARRIER, "b", "main", True, 1))[0].code == e.WRONG
    bench.handle(s.AccessValue(ANN, 5, COUNTER, "1", PUT, 0))
    assert bench.handle(s.AccessValue(ANN, 6, COUNTER, "3", ADD, 1)) == [e.SendReply(ANN, 6, 1)]
    for number in (7, 8):
        bench.lock(ANN, number, f"{number}")
    assert bench.lock(ANN, 9, "9")[0].code == e.WRONG


def test_the_number_of_unacknowledged_replies_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counters, "MAX_REPLIES", 2)
    bench = Bench()
    replies = [bench.add(ANN, number)[0] for number in (1, 2, 3)]
    assert isinstance(replies[1], e.SendReply) and replies[2].code == e.WRONG
    bench.handle(s.AckReplies(ANN, 3, ()))
    assert bench.add(ANN, 4) == [e.SendReply(ANN, 4, 3)]


def test_a_forgotten_client_loses_its_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.pool.core.clients.CLIENTS_KEPT", 3)
    bench = Bench()
    bench.lock(ANN, 1)
    bench.handle(s.ClientLost(ANN), s.ClientUp("d" * 16))
    assert not bench.journal.locks.holds and bench.lock(BEN, 1) == [e.GrantLock(BEN, 1, 2)]


# -- the client's side


def test_a_lock_that_no_caller_awaits_is_released() -> None:
    client = ClientLocks(ANN)
    request = client.acquire(LOCK, "x", "main", False, 1, True)
    release = client.give_up(request.number)
    assert release == s.Release(ANN, 2, 1) and client.resend()[1:] == [release]
    assert client.receive(e.GrantLock(ANN, 1, 7)) == s.Release(
        ANN, 3, 1
    )  # the grant and the release crossed on the way
    client.receive(e.SendReply(ANN, 2, 7))
    assert client.is_releasing()
    client.receive(e.SendReply(ANN, 3, 0, False))
    assert not client.is_releasing()


def test_a_client_renews_its_lease_only_while_it_has_locks_or_waits() -> None:
    client = ClientLocks(ANN)
    assert client.due(100.0) == []
    request = client.acquire(LOCK, "x", "main", False, 1, True)
    assert (
        client.due(100.0) == [s.RenewLeases(ANN)]
        and client.due(100.1) == []
        and client.due(100.0 + LEASE_S / 4) == [s.RenewLeases(ANN)]
    )
    client.receive(e.GrantLock(ANN, 1, 7))
    client.take(request.number)
    assert client.due(200.0) == [s.RenewLeases(ANN)]
    release = client.release(request.number)
    client.receive(e.SendReply(ANN, release.number, 7))
    assert client.due(300.0) == []


def test_a_client_whose_lease_expired_sends_its_waits_again() -> None:
    client = ClientLocks(ANN)
    first, second = (client.acquire(LOCK, name, "main", False, 1, True) for name in "xy")
    client.access(COUNTER, "n", ADD, 1)
    client.receive(e.GrantLock(ANN, first.number, 7))
    assert client.expire() == [second]


def test_a_wait_can_still_succeed_while_it_is_being_withdrawn() -> None:
    client = ClientLocks(ANN)
    for ends_well in (True, False):
        wait = client.acquire(BARRIER, "b", "main", True, 2, True)
        release = client.release(wait.number)
        assert client.resend()[1:] == [wait, release]
        if ends_well:
            client.receive(e.SendReply(ANN, wait.number, 7))
        client.receive(e.SendReply(ANN, release.number, 0, False))
        assert client.arrived(release.number) and client.arrived(wait.number) == ends_well
        assert client.resend()[1:] == [] and not client.is_releasing()


def test_replies_are_acknowledged_in_groups() -> None:
    client = ClientLocks(ANN)
    for _ in range(REPLIES_PER_ACK):
        client.receive(e.SendReply(ANN, client.access(COUNTER, "n", GET).number, 0))
    waits = client.acquire(EVENT, "x", "main", True, 1, True)
    assert client.due(0.0) == [s.AckReplies(ANN, REPLIES_PER_ACK + 1, (waits.number,))]


def test_open_requests_are_rejected_when_the_pool_has_forgotten_the_client() -> None:
    client = ClientLocks(ANN)
    request = client.acquire(LOCK, "x", "main", False, 1, True)
    client.forget("why")
    assert (
        client.take(request.number) == e.RejectRequest(ANN, request.number, e.LOST, "why") and not client.is_releasing()
    )


def test_a_task_that_runs_in_two_slots_is_one_party_but_each_of_its_threads_is_one() -> None:
    bench = Bench()
    for session, slot in ((ANN, "silent"), (BEN, "new")):
        assert not bench.handle(s.Acquire(session, 1, BARRIER, "b", "main", True, 2, task=7, execution=slot))
    assert len(bench.handle(s.Acquire(BEN, 2, BARRIER, "b", "second thread", True, 2, task=7, execution="new"))) == 3
