"""Rare situations in the pure core of a pool, one test each."""

from __future__ import annotations

import pytest

from plesio.core.task_states import TaskState
from plesio.pool.core import clients as clients_of
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import failures, retention
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import MESSAGE, QueueChange, Recipe, task_id
from plesio.pool.core.resources import explain_unmet
from plesio.pool.core.state import freeze
from plesio.pool.host_warnings import LOST, HostWarnings
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from plesio.pool.task_waits import explain_lock_waits
from tests.pool_by_hand import ANN, FN, Bench, encode, results, runs

BEN = "b" * 16


# -- clients


def test_a_client_that_missed_an_outcome_gets_it_when_it_submits_the_task_again() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.handle(s.ClientLost(ANN))
    pool.finish("x", 1)
    pool.handle(s.ClientUp(ANN))
    effects = pool.submit(1)
    assert any(isinstance(x, e.AcceptTasks) for x in effects) and results(effects) == [1]


def test_a_group_that_overlaps_submitted_tasks_is_declined_and_changes_nothing() -> None:
    pool = Bench()
    pool.submit(5, count=3)
    (answer,) = pool.submit(3, count=5)
    assert isinstance(answer, e.DeclineTasks) and not answer.retry_s
    assert len(pool.state.durable.tasks.records) == 3 and pool.state.durable.tasks.queues["default"].waiting == 3


def test_a_task_that_needs_a_postponed_task_is_postponed_too() -> None:
    pool = Bench()
    pool.handle(s.SetQueue("small", QueueChange(capacity=1)))
    pool.submit(1, queue="small")
    (answer,) = pool.submit(2, queue="small")
    assert answer.retry_s > 0
    (answer,) = pool.submit(3, needs=(task_id(1, 2),))
    assert isinstance(answer, e.DeclineTasks) and answer.retry_s > 0
    pool.slot_up("x")
    assert isinstance(pool.submit(2, queue="small")[0], e.AcceptTasks)
    assert isinstance(pool.submit(3, needs=(task_id(1, 2),))[0], e.AcceptTasks)
    (answer,) = pool.submit(4, needs=(task_id(1, 9),))
    assert isinstance(answer, e.DeclineTasks) and not answer.retry_s, "the needed task was never submitted"


def test_a_connected_client_is_not_forgotten_for_newer_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients_of, "CLIENTS_KEPT", 3)
    pool = Bench()
    for i in range(10):
        pool.handle(s.ClientUp(f"{i:016}"))
        pool.handle(s.ClientLost(f"{i:016}"))
    assert len(pool.state.durable.clients) == 3
    assert isinstance(pool.submit(1)[0], e.AcceptTasks)
    assert encode(freeze(pool.fold())) == encode(freeze(pool.state.durable))


def test_a_client_with_unfinished_tasks_is_forgotten_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients_of, "CLIENTS_KEPT", 2)
    pool = Bench()
    pool.submit(1)
    pool.handle(s.ClientUp(BEN))
    pool.restart()
    pool.handle(s.TakeLead(2), s.ClientUp("c" * 16))
    assert set(pool.state.durable.clients) == {ANN, "c" * 16}


def test_a_result_is_kept_until_the_client_that_submitted_the_task_has_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "KEPT", 0)
    monkeypatch.setattr(retention, "BATCH", 1)
    pool = Bench("x")
    pool.submit(1)
    pool.finish("x", 1)
    pool.handle(s.ClientUp(BEN), s.AckResults(BEN, (task_id(1, 1),)))
    assert pool.task(1).state is TaskState.DONE
    pool.handle(s.AckResults(ANN, (task_id(1, 1),)))
    assert not pool.state.durable.tasks.records


def test_many_large_results_are_sent_in_messages_of_bounded_size() -> None:
    pool = Bench("x")
    pool.submit(1, count=6)
    pool.handle(s.ClientLost(ANN))
    ids = tuple(task_id(1, n) for n in range(1, 7))
    pool.handle(s.Finished("x", "1", ids, (bytes(10 << 20),) * 6, 1.0))
    pool.handle(s.ClientUp(ANN))
    tells = [x for x in pool.handle(s.AwaitTasks(ANN, ids)) if isinstance(x, e.SendResults)]
    assert results(tells) == [1, 2, 3, 4, 5, 6]
    assert all(sum(map(len, x.results)) <= 32 << 20 for x in tells)


# -- queues


@pytest.mark.parametrize("rate", [float("inf"), float("nan"), -1.0, 1e300])
def test_an_invalid_rate_is_refused(rate: float) -> None:
    pool = Bench("x")
    pool.handle(s.SetQueue("default", QueueChange(rate_per_s=rate)))
    assert runs(pool.submit(1)) == {"x": [1]}


def test_a_queue_with_a_rate_limit_continues_after_the_clock_went_back() -> None:
    pool = Bench("x")
    pool.now_s = 1000.0
    pool.handle(s.SetQueue("default", QueueChange(rate_per_s=10.0)))
    pool.submit(1, count=5)
    pool.now_s = pool.state.durable.latest_s = 500.0
    pool.finish("x", 1)
    seen: list[int] = []
    for _ in range(10):
        pool.handle(s.NodeUp("node of x", (("x", "1"),)))
        seen += runs(pool.wait(0.2)).get("x", [])
        pool.finish("x", *seen)
    assert len(seen) >= 4


def test_two_priorities_share_the_rate_limit_of_their_queue_and_no_empty_lease_is_made() -> None:
    pool = Bench("x", "y")
    pool.handle(s.SetQueue("default", QueueChange(rate_per_s=1.0)))
    effects = pool.handle(s.Submit(ANN, 1, Recipe(FN), (b"",)), s.Submit(ANN, 2, Recipe(FN, priority=1), (b"",)))
    assert sum(map(len, runs(effects).values())) == 1
    assert all(fact.ids for fact in pool.journal if isinstance(fact, f.TasksLeased))
    assert all(x.batches for x in effects if isinstance(x, e.RunTasks))


def test_a_dead_task_of_a_removed_queue_can_be_revived() -> None:
    pool = Bench("x")
    pool.submit(1, queue="q")
    pool.fail("x", 1)
    pool.handle(s.RemoveQueue("q"))
    assert runs(pool.handle(s.Revive((task_id(1, 1),)))) == {"x": [1]}


def test_a_task_that_needs_an_idle_slot_is_not_starved_by_short_tasks() -> None:
    pool = Bench("x")
    pool.submit(1, count=1, fn="m:short")
    pool.finish("x", 1)
    pool.submit(2, count=200, fn="m:short")
    pool.submit(500, fn="m:long", queue="other")
    running, n = [2], 1000
    for n in range(1000, 1400):
        pool.now_s += 0.001
        effects = pool.submit(n, fn="m:short")
        held = [id & 0xFFFFFFFF for id in pool.state.durable.tasks.leases.get("x", {})]
        if 500 in held:
            return
        effects = pool.finish("x", held[0])
        running = runs(effects).get("x", running)
    raise AssertionError("the long task waits while later tasks run")


@pytest.mark.parametrize(("busy_s", "measured", "held"), [(0.015, 8, 2), (0.015, 7, 1), (0.025, 20, 1), (0.001, 1, 4)])
def test_a_busy_slot_gets_a_next_task_only_if_it_is_known_to_be_short(busy_s: float, measured: int, held: int) -> None:
    pool = Bench("x")
    for n in range(1, measured + 1):
        pool.submit(n)
        pool.finish("x", n, busy_s=busy_s)
    pool.submit(1000, count=40)
    assert len(pool.state.durable.tasks.leases["x"]) == held


# -- dependencies, keys, revival


def test_a_failure_ends_a_long_chain_of_dependent_tasks() -> None:
    pool = Bench("x")
    pool.submit(1)
    for n in range(2, 3001):
        pool.submit(n, needs=(task_id(1, n - 1),))
    pool.fail("x", 1)
    assert all(pool.task(n).state is TaskState.DEAD for n in range(1, 3001))


def test_the_results_that_a_revived_task_needs_are_kept() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.finish("x", 1)
    pool.submit(2, needs=(task_id(1, 1),))
    pool.fail("x", 2)
    pool.handle(s.Revive((task_id(1, 2),)))
    assert task_id(1, 1) in pool.state.durable.tasks.pins
    pool.finish("x", 2)
    assert pool.task(2).state is TaskState.DONE and not pool.state.durable.tasks.pins


def test_a_task_is_not_revived_before_the_dead_task_that_it_needs() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.submit(2, needs=(task_id(1, 1),))
    pool.fail("x", 1)
    pool.handle(s.Revive((task_id(1, 2),)))
    assert pool.task(2).state is TaskState.DEAD
    pool.handle(s.Revive((task_id(1, 1),)))
    pool.finish("x", 1)
    assert runs(pool.handle(s.Revive((task_id(1, 2),)))) == {"x": [2]}


def test_a_dead_task_is_not_revived_if_another_task_has_taken_its_key() -> None:
    pool = Bench("x")
    pool.submit(1, key="k")
    pool.fail("x", 1)
    pool.submit(2, key="k")
    pool.handle(s.Revive((task_id(1, 1),)))
    assert pool.task(1).state is TaskState.DEAD


def test_a_snapshot_keeps_which_task_has_a_key() -> None:
    pool = Bench("x")
    pool.submit(1, key="k")
    pool.fail("x", 1)
    pool.submit(2, key="k")
    pool.fail("x", 2)
    pool.handle(s.Revive((task_id(1, 1),)))
    assert pool.thawed().tasks.keys == pool.state.durable.tasks.keys == {("default", "k"): task_id(1, 1)}


# -- slots


def test_a_slot_keeps_its_task_although_its_node_finds_a_new_leader_seconds_later() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.restart()
    pool.handle(s.SlotUp("x", "node of x", "1", (), (task_id(1, 1),)))
    for _ in range(6):
        pool.wait(1.0)
    assert pool.task(1).state is TaskState.LEASED
    pool.handle(s.NodeUp("node of x", (("x", "1"),)))
    pool.wait(3.0)
    assert pool.task(1).state is TaskState.READY, "after the node's first heartbeat, the usual deadline holds"


@pytest.mark.parametrize(
    ("end", "is_lost"),
    [
        ([], True),
        ([s.SlotLost("x", "1"), s.NodeLost("node of x")], True),
        ([s.NodeLost("node of x"), s.SlotLost("x", "1")], True),
        ([s.SlotLost("x", "1"), s.SlotExited("x", "1", 0, failures.LEFT, ""), s.NodeLost("node of x")], False),
        ([s.SlotExited("x", "1", 0, failures.LEFT, ""), s.NodeLost("node of x"), s.SlotLost("x", "1")], False),
    ],
)
def test_a_host_warns_once_of_a_lost_worker_but_not_of_one_that_leaves(end: list[s.Stimulus], is_lost: bool) -> None:
    pool, warnings, said = Bench(), HostWarnings(), list[str]()
    for _ in range(2):
        pool.slot_up("x")
        pool.handle(*end)
        pool.wait(3.0)
        said += warnings.take(pool.state.volatile)
    assert said == [LOST.format("node of x")] * is_lost


def test_after_a_restart_each_returned_task_is_leased_once() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.finish("x", 1)
    pool.submit(2, count=40)
    pool.handle(s.SlotLost("x", "1"), s.SlotExited("x", "1", 0, failures.CRASHED, ""))
    pool.restart()
    pool.slot_up("y")
    pool.finish("y", 2)
    leased = [id for fact in pool.journal if isinstance(fact, f.TasksLeased) and fact.slot == "y" for id in fact.ids]
    assert len(leased) == len(set(leased)) > 2


def test_after_a_restart_a_failed_task_still_waits_for_its_retry_time() -> None:
    pool = Bench("x")
    pool.submit(1, retries=1)
    pool.fail("x", 1)
    pool.restart()
    pool.slot_up("x")
    assert pool.task(1).state is TaskState.READY
    assert runs(pool.wait(0.3)) == {"x": [1]}


def test_a_slot_that_missed_its_heartbeats_is_disconnected_so_that_it_reconnects() -> None:
    pool = Bench("x")
    pool.submit(1)
    effects = pool.wait(60.0)
    assert "x" not in pool.state.durable.slots
    assert e.Disconnect("x") in effects


def test_a_repeated_report_of_a_failure_counts_once() -> None:
    pool = Bench("x")
    pool.submit(1, retries=1)
    pool.fail("x", 1)
    assert runs(pool.wait(1.0)) == {"x": [1]}, "the task is retried"
    pool.handle(s.SlotLost("x", "1"))
    pool.slot_up("x", task_id(1, 1))
    effects = pool.fail("x", 1)
    assert pool.task(1).state is TaskState.LEASED and pool.task(1).failures == 1
    assert runs(effects) == {"x": [1]}, "the slot may not have received the second attempt"
    pool.fail("x", 1, attempt=1)
    assert pool.task(1).state is TaskState.DEAD


def test_the_slot_of_a_stopped_worker_gets_no_tasks_until_the_worker_continues() -> None:
    pool = Bench("x")
    for _ in range(100):
        pool.now_s += 0.1
        pool.handle(s.Tick())
    assert not pool.state.durable.slots
    pool.handle(s.SlotUp("x", "node of x", "1"))
    assert runs(pool.submit(1)) == {}
    assert "node of x is stopped or hangs" in explain_unmet(pool.state.volatile, ())
    assert runs(pool.handle(s.NodeUp("node of x", (("x", "1"),)))) == {"x": [1]}


@pytest.mark.parametrize("attempts", [100, 5000])
def test_a_task_can_be_retried_without_limit(attempts: int) -> None:
    pool = Bench("x")
    pool.submit(1, retries=1 << 40)
    for attempt in range(attempts):
        pool.fail("x", 1, attempt=attempt)
        pool.now_s += 100.0
        assert runs(pool.handle(s.NodeUp("node of x", (("x", "1"),)))) == {"x": [1]}
    assert pool.task(1).failures == attempts


def with_a_broken_machine(yields_s: float = 0.0) -> Bench:
    """Return a pool whose slot `good` runs task 1, while the tasks 2 to 5 have failed on `full`."""
    pool = Bench("good")
    pool.submit(1, yields_s=yields_s)
    pool.submit(2, 4, retries=1)
    pool.slot_up("full")
    for n in range(2, 6):
        pool.fail("full", n)
    return pool


def started_within(pool: Bench, seconds: int) -> dict[str, list[int]]:
    effects: list[e.Effect] = []
    for _ in range(2 * seconds):
        effects += pool.handle(*(s.NodeUp(f"node of {x}", ((x, "1"),)) for x in ("good", "full"))) + pool.wait(0.5)
    return runs(effects)


def test_a_machine_that_fails_at_once_does_not_use_up_the_retries_of_a_backlog() -> None:
    pool = with_a_broken_machine()
    assert started_within(pool, 30) == {}
    assert [runs(pool.finish("good", n, busy_s=30)) for n in range(1, 5)] == [{"good": [n]} for n in range(2, 6)]


def test_retries_that_avoid_a_machine_say_so_and_do_not_keep_other_tasks_from_it() -> None:
    pool = with_a_broken_machine()
    started_within(pool, 10)
    assert b"m:f keeps failing on node of full" in answer(pool.state, Query(1, "unmet", "1"), False).body
    assert runs(pool.submit(6)) == {"full": [6]}
    assert runs(pool.finish("full", 6, busy_s=30)) == {"full": [2]}


def test_a_machine_that_has_failed_gets_retries_again_after_a_minute_or_if_no_other_is_left() -> None:
    pool = with_a_broken_machine()
    assert started_within(pool, 61) == {"full": [2]}
    pool = with_a_broken_machine()
    started_within(pool, 10)
    assert runs(pool.handle(s.SlotLeaves("good", "1"))) == {"full": [2]}
    assert started_within(with_a_broken_machine(yields_s=5.0), 10) == {"full": [2]}


def test_a_retry_prefers_a_machine_on_which_the_task_has_not_failed() -> None:
    pool = Bench("x", "y", "z")
    pool.state.volatile.slots["x"].speed = 2.0
    tried = list(runs(pool.submit(1, retries=3)))
    for attempt in range(3):
        pool.fail(tried[-1], 1, attempt=attempt)
        tried += runs(pool.wait(pool.task(1).due_s - pool.now_s + 0.01))
    assert sorted(tried[:3]) == ["x", "y", "z"] and len(tried) == 4


def test_a_lost_worker_is_not_a_failure_of_its_task_if_the_node_reports_it() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.handle(s.SlotExited("x", "1", task_id(1, 1), failures.LOST, "its worker left"))
    assert pool.task(1).state is TaskState.READY and pool.task(1).losses == 1


def test_the_last_results_of_a_slot_count_even_if_they_arrive_after_the_report_of_its_end() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.handle(s.SlotExited("x", "1", 0, failures.CRASHED, ""))
    assert runs(pool.submit(2)) == {}, "a slot that ended gets no tasks"
    pool.finish("x", 1)
    assert pool.task(1).state is TaskState.DONE and pool.task(1).losses == 0
    pool.handle(s.SlotLost("x", "1"))
    assert not pool.state.durable.slots


def test_the_tasks_of_a_slot_are_requeued_when_its_process_and_its_connection_have_ended() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.handle(s.SlotExited("x", "1", 0, failures.CRASHED, ""))
    assert pool.task(1).owner == "x"
    pool.handle(s.SlotLost("x", "1"))
    assert pool.task(1).state is TaskState.READY and not pool.state.durable.slots


def test_a_task_dies_if_no_suitable_node_can_import_its_function() -> None:
    pool = Bench("y")
    pool.slot_up("x", gpu=1.0)
    pool.submit(1, requires=(("gpu", 1.0),))
    pool.fail("x", 1, failures.NOT_FOUND)
    assert pool.task(1).state is TaskState.DEAD


def test_nodes_try_again_to_import_a_function_after_the_last_node_with_it_is_gone() -> None:
    pool = Bench("x", "y")
    pool.submit(1)
    first = pool.task(1).owner
    other = "y" if first == "x" else "x"
    pool.fail(first, 1, failures.NOT_FOUND)
    assert pool.task(1).owner == other
    pool.handle(s.SlotLost(other, "1"), s.SlotExited(other, "1", 0, failures.CRASHED, ""))
    assert pool.task(1).owner == first, "the function may have been installed since"
    pool.fail(first, 1, failures.NOT_FOUND)
    assert pool.task(1).state is TaskState.DEAD


def test_a_node_tries_an_import_again_once_another_node_has_the_failed_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.pool.core.workers.IMPORT_AGAIN_S", 0.1)  # shorter than a node may be silent
    pool = Bench("y")
    pool.submit(1, fn="other:function")
    pool.slot_up("x", gpu=1.0)
    pool.submit(2)
    pool.fail("x", 2, failures.NOT_FOUND)
    pool.wait(0.2)
    assert pool.task(2).state is TaskState.READY, "it waits for the busy node"
    pool.finish("y", 1)
    pool.submit(3, requires=(("gpu", 1.0),))
    pool.wait(0.2)
    assert (pool.task(2).owner, pool.task(3).owner) == ("y", "x")


def test_a_task_that_waits_for_a_node_that_may_import_it_blocks_no_other_function() -> None:
    pool = Bench("y")
    pool.submit(1, fn="other:function")
    pool.slot_up("x")
    pool.submit(2, 3)
    pool.submit(5, fn="third:function")
    assert runs(pool.fail("x", 2, failures.NOT_FOUND)) == {"x": [5]}
    assert runs(pool.finish("y", 1)) == {"y": [2]}


@pytest.mark.parametrize("is_late", [False, True])
def test_a_task_that_cannot_be_imported_does_not_wait_for_the_slot_of_a_replica(
    monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    monkeypatch.setattr("plesio.pool.core.workers.IMPORT_AGAIN_S", 0.1)
    pool = Bench()
    pool.slot_up("y", gpu=1.0)
    pool.submit(1, fn="other:function")
    pool.submit(2, fn="serving:replica", priority=1000, yields_s=5.0, requires=(("gpu", 1.0),))
    pool.slot_up("x")
    pool.submit(3)
    if is_late:
        pool.fail("x", 3, failures.NOT_FOUND)
    assert runs(pool.finish("y", 1)) == {"y": [2]}
    pool.wait(0.2)
    pool.fail("x", 3, failures.NOT_FOUND, attempt=pool.task(3).attempt)
    assert pool.task(3).state is TaskState.DEAD


def test_replicas_are_spread_over_the_machines() -> None:
    pool, nodes = Bench(), "abcd"
    for node in nodes:
        pool.handle(s.NodeUp(node, tuple((f"{node}{n}", "1") for n in range(4))))
        pool.handle(*(s.SlotUp(f"{node}{n}", node, "1", (), ()) for n in range(4)))
    started = runs(pool.submit(1, 8, priority=1000, yields_s=5.0))
    assert sorted(slot[0] for slot in started) == sorted(nodes * 2)


def test_a_task_that_is_cancelled_in_the_same_batch_is_not_sent() -> None:
    pool = Bench("x")
    pool.submit(1)
    effects = pool.handle(s.SlotUp("x", "node of x", "1"), s.Cancel((task_id(1, 1),)))
    assert runs(effects) == {}


def test_a_task_that_is_leased_twice_in_the_same_batch_is_sent_once() -> None:
    pool = Bench("x")
    pool.submit(1)
    effects = pool.handle(s.SlotUp("x", "node of x", "1"), s.SlotUp("x", "node of x", "2"))
    assert runs(effects) == {"x": [1]}


def test_the_order_to_stop_a_cancelled_task_is_repeated_while_it_runs() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.handle(s.Cancel((task_id(1, 1),)))
    effects = pool.handle(s.NodeUp("node of x", (("x", "1"),), (task_id(1, 1),)))
    assert e.StopTask("node of x", "x", "1", task_id(1, 1)) in effects
    pool.submit(2)
    assert pool.handle(s.NodeUp("node of x", (("x", "1"),), (task_id(1, 2),))) == []


def with_a_straggler(retries: int = 1, uses_barrier: bool = False) -> Bench:
    """Return a pool in which task 30 has taken far longer than the tasks before it."""
    pool = Bench("x", "y", *"abcdefghij")
    for n in range(1, 30):
        pool.submit(n)
        if uses_barrier:
            pool.handle(s.Acquire(ANN, n, "barrier", "b", "main", True, 1, task=task_id(1, n)))
        pool.finish(pool.task(n).owner, n)
    pool.submit(30, retries=retries)
    for _ in range(8):
        for slot in list(pool.state.durable.slots.values()):
            pool.handle(s.NodeUp(slot.node, ((slot.name, slot.incarnation),)))
        pool.wait(0.2)
    return pool


def test_a_slow_task_gets_no_copy_without_retries_or_if_its_function_uses_barriers() -> None:
    assert not with_a_straggler(retries=0).state.volatile.copies
    assert not with_a_straggler(uses_barrier=True).state.volatile.copies


def test_a_task_and_its_copy_are_one_party_of_a_barrier_and_the_client_is_told_who_waits() -> None:
    pool = with_a_straggler()
    for number, owner in enumerate(("original", "copy"), 1):
        assert not pool.handle(s.Acquire(ANN, number, "barrier", "b", owner, True, 2, task=task_id(1, 30)))
    ((_, text),) = explain_lock_waits(pool.state, 1)
    assert "waits at barrier 'b', where 1 of 2 parties have come" in text
    assert pool.handle(s.Acquire(ANN, 3, "barrier", "b", "other", True, 2)) == [e.SendReply(ANN, n, 0) for n in (1, 2, 3)]


def test_a_second_copy_that_was_lost_with_its_connection_is_forgotten() -> None:
    pool = with_a_straggler()
    ((id, slot),) = pool.state.volatile.copies.items()
    pool.slot_up(slot)
    assert id not in pool.state.volatile.copies


# -- snapshots and the journal


def test_the_order_of_leases_survives_a_snapshot() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.finish("x", 1)
    pool.submit(2)
    pool.submit(3, count=2, priority=0)
    pool.submit(9, priority=5)
    leases = [list(table.leases.get("x", {})) for table in (pool.state.durable.tasks, pool.thawed().tasks)]
    pool.handle(s.ReturnTasks("x", "1", (task_id(1, 2),)))
    leases += [list(table.leases.get("x", {})) for table in (pool.state.durable.tasks, pool.thawed().tasks)]
    assert leases[0] == leases[1] and leases[2] == leases[3] and len(leases[2]) > 1


def test_the_fold_of_the_facts_is_right_for_a_delayed_task_that_started() -> None:
    pool = Bench("x")
    pool.submit(1, delay_s=1.0)
    pool.submit(2, delay_s=1.0)
    assert runs(pool.wait(1.5)) == {"x": [1]}
    assert encode(freeze(pool.fold())) == encode(freeze(pool.state.durable))


def test_empty_ready_queues_are_removed() -> None:
    pool = Bench("x")
    for n in range(1, 20):
        pool.submit(n, requires=(("cpu", -float(n)),))
        pool.finish("x", n)
    assert len(pool.state.durable.tasks.ready_queues) <= 2


def test_messages_that_never_arrived_are_delivered_again() -> None:
    pool = Bench()
    pool.submit(1, 3, fn=MESSAGE, queue="work")

    def take(number: int, count: int) -> tuple[int, ...]:
        [delivery] = [
            x for x in pool.handle(s.TakeMessages(ANN, number, "work", count)) if isinstance(x, e.DeliverMessages)
        ]
        return delivery.ids

    first, second = take(1, 2)
    pool.handle(s.ClientLost(ANN))
    pool.handle(s.ClientUp(ANN, (first,)))  # the connection broke on the way
    assert take(2, 3) == (second, second + 1)
    pool.handle(s.SettleMessages(ANN, 1, (first, second, second + 1), True))
    assert not pool.state.durable.tasks.leases.get("@1") and not pool.fold().tasks.leases.get("@1")


def test_acknowledged_messages_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "KEPT", 5)
    monkeypatch.setattr(retention, "BATCH", 3)
    pool = Bench()
    for number in range(1, 30):
        pool.submit(number, fn=MESSAGE, queue="work")
        pool.handle(s.TakeMessages(ANN, number, "work", 1))
        pool.handle(s.SettleMessages(ANN, number, (task_id(1, number),), True))
    assert len(pool.state.durable.tasks.records) <= 5 + 3


def test_a_slot_cannot_have_the_name_of_a_client() -> None:
    pool = Bench()
    pool.submit(1, fn=MESSAGE, queue="work")
    pool.handle(s.TakeMessages(ANN, 1, "work", 1))
    effects = pool.slot_up("@1")
    assert not runs(effects) and "@1" not in pool.state.volatile.slots


def test_a_change_of_a_queue_keeps_the_other_settings() -> None:
    pool = Bench()
    pool.handle(s.SetQueue("q", QueueChange(capacity=3, paused=True)))
    pool.handle(s.SetQueue("q", QueueChange(rate_per_s=5.0)))
    settings = pool.state.durable.tasks.queues["q"].settings
    assert (settings.capacity, settings.rate_per_s, settings.paused) == (3, 5.0, True)


@pytest.mark.parametrize("declared", [True, False])
def test_a_short_plain_task_does_not_join_a_coroutine_in_its_slot(declared: bool) -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.finish("x", 1)
    pool.submit(2, fn="m:coroutine")
    if declared:
        pool.handle(s.DeclareConcurrent("x", "1", "m:coroutine"))
    assert not runs(pool.submit(3))
    assert runs(pool.finish("x", 2)) == {"x": [3]}


def test_the_pool_forgets_the_client_that_left_first_and_requeues_its_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients_of, "CLIENTS_KEPT", 2)
    pool = Bench()
    pool.handle(s.ClientUp(BEN), s.ClientLost(BEN))
    pool.wait(1.0)
    pool.handle(s.ClientLost(ANN), s.ClientUp("c" * 16))
    assert ANN in pool.state.durable.clients
    pool.handle(s.ClientUp(ANN), s.TakeMessages(ANN, 1, "default", 1))
    pool.submit(1, fn=MESSAGE)
    assert pool.task(1).state is TaskState.LEASED
    pool.handle(s.ClientLost(ANN), s.ClientUp("d" * 16))
    assert ANN not in pool.state.durable.clients and pool.task(1).state is TaskState.READY


@pytest.mark.parametrize("ben", ["answers", "hangs", "leaves"])
def test_room_in_a_full_queue_goes_to_the_client_that_has_waited_longest(ben: str) -> None:
    pool, of_ben = Bench(), s.Submit(BEN, 1, Recipe(FN), (b"x",))
    pool.handle(s.ClientUp(BEN), s.SetQueue("default", QueueChange(capacity=1)))
    pool.submit(1)
    pool.handle(of_ben)
    assert e.InviteRetry(BEN, 1) in pool.handle(s.Cancel((task_id(1, 1),)))
    assert [type(effect) for effect in pool.submit(2)] == [e.DeclineTasks]
    if ben == "answers":
        assert isinstance(pool.handle(of_ben)[0], e.AcceptTasks)
        pool.handle(s.Cancel((task_id(2, 1),)))
    else:
        assert e.InviteRetry(ANN, 2) in (pool.wait(7.0) if ben == "hangs" else pool.handle(s.ClientLost(BEN)))
    assert isinstance(pool.submit(2)[0], e.AcceptTasks)


def test_a_client_that_cannot_wait_may_take_reserved_room() -> None:
    pool = Bench()
    pool.handle(s.ClientUp(BEN, resubmits=False), s.SetQueue("default", QueueChange(capacity=1)))
    pool.submit(1, 2)
    pool.handle(s.Cancel((task_id(1, 1),)))
    assert isinstance(pool.handle(s.Submit(BEN, 1, Recipe(FN), (b"x",)))[0], e.AcceptTasks)
