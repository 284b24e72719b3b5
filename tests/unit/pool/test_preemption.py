"""Preemption: long tasks leave their slots for tasks of a higher priority, and resume later."""

from __future__ import annotations

import pytest

from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import MAX_PRIORITY, task_id
from plesio.pool.core.preemption import ASK_AGAIN_S, MIN_RUN_S, MIN_WAIT_S
from plesio.pool.core.resources import explain_unmet
from plesio.pool.core.transaction import Policies
from plesio.pool.policies.fifo import Fifo
from tests.pool_by_hand import ANN, Bench, results, runs

LONG = {"fn": "m:learner", "yields_s": 30.0}


def stops(effects: list[e.Effect]) -> list[tuple[str, int, float]]:
    return [(x.slot, x.id & 0xFFFFFFFF, x.grace_s) for x in effects if isinstance(x, e.StopTask)]


def pool_of_long_tasks(count: int) -> Bench:
    """A pool whose slots have all run tasks that can yield, for long enough to be asked to leave."""
    bench = Bench(*[f"s{i}" for i in range(count)])
    for n in range(1, count + 1):
        bench.submit(n, **LONG)
    bench.now_s += MIN_RUN_S
    for i in range(count):
        bench.handle(s.NodeUp(f"node of s{i}", ((f"s{i}", "1"),)))
    return bench


def test_a_long_task_leaves_for_one_of_a_higher_priority_and_resumes_later() -> None:
    bench = pool_of_long_tasks(2)
    assert not runs(bench.submit(3, priority=1))
    effects = bench.wait(MIN_WAIT_S)
    [(slot, n, grace_s)] = stops(effects)
    assert grace_s == 30.0 and bench.task(n).state is TaskState.LEASED
    assert runs(bench.fail(slot, n, failures.CANCELLED)) == {slot: [3]}
    assert bench.task(n).state is TaskState.READY and not bench.task(n).failures
    assert runs(bench.finish(slot, 3)) == {slot: [n]}


def test_a_long_task_leaves_although_its_slot_has_not_reconnected_after_a_restart() -> None:
    bench, effects = Bench(), []
    bench.slot_up("s0", gpu=1)
    bench.submit(1, **LONG, requires=(("gpu", 1.0),))
    bench.restart()
    bench.handle(s.ClientUp(ANN))
    bench.submit(2, priority=1, requires=(("gpu", 1.0),))
    for _ in range(7):
        effects += bench.handle(s.NodeUp("node of s0", (("s0", "1"),), (task_id(1, 1),))) + bench.wait(1.0)
    assert stops(effects) == [("s0", 1, 30.0)]
    assert not explain_unmet(bench.state.volatile, (("gpu", 1.0),))


@pytest.mark.parametrize("priority", [0, -1])
def test_no_task_leaves_for_one_that_has_no_higher_priority(priority: int) -> None:
    bench = pool_of_long_tasks(1)
    bench.submit(2, priority=priority)
    assert not stops(bench.wait(MIN_WAIT_S)) and not stops(bench.wait(1.0))


def test_a_task_that_cannot_yield_stays() -> None:
    bench = Bench("s0")
    bench.submit(1)
    bench.submit(2, priority=9)
    assert not stops(bench.wait(1.0))


def test_a_task_that_has_just_started_is_not_asked_to_leave() -> None:
    bench = Bench("s0")
    bench.submit(1, **LONG)
    bench.submit(2, priority=1)
    assert not stops(bench.wait(MIN_WAIT_S + 0.1))


def test_as_many_tasks_leave_as_slots_are_needed_the_least_urgent_first() -> None:
    bench = Bench("s0", "s1", "s2")
    for n, priority in enumerate((2, 0, 1), 1):
        bench.submit(n, priority=priority, **LONG)
    bench.now_s += MIN_RUN_S
    for i in range(3):
        bench.handle(s.NodeUp(f"node of s{i}", ((f"s{i}", "1"),)))
    bench.submit(4, 2, priority=5)
    asked = stops(bench.wait(MIN_WAIT_S))
    assert sorted(n for _, n, _ in asked) == [2, 3]
    assert not stops(bench.wait(0.2))  # the same two are still leaving
    assert stops(bench.wait(ASK_AGAIN_S)) and len(bench.state.volatile.yield_requests) == 2


def test_many_short_tasks_do_not_need_all_slots() -> None:
    bench = Bench("s0")
    bench.submit(1, priority=5)
    bench.finish("s0", 1, busy_s=1e-3)
    for i in (1, 2):
        bench.slot_up(f"s{i}")
    for n in (2, 3, 4):
        bench.submit(n, **LONG)
    bench.now_s += MIN_RUN_S
    for i in range(3):
        bench.handle(s.NodeUp(f"node of s{i}", ((f"s{i}", "1"),)))
    bench.submit(5, 100, priority=5)
    assert len(stops(bench.wait(MIN_WAIT_S))) == 1


def test_only_a_task_on_a_suitable_slot_is_asked_to_leave() -> None:
    bench = Bench()
    bench.slot_up("plain")
    bench.slot_up("with", gpu=1.0)
    bench.submit(1, **LONG)
    bench.submit(2, **LONG)
    bench.now_s += MIN_RUN_S
    for slot in ("plain", "with"):
        bench.handle(s.NodeUp(f"node of {slot}", ((slot, "1"),)))
    bench.submit(3, priority=1, requires=(("gpu", 1.0),))
    assert [slot for slot, _, _ in stops(bench.wait(MIN_WAIT_S))] == ["with"]


def test_a_task_that_yielded_does_not_overtake_the_tasks_that_it_made_room_for() -> None:
    bench = pool_of_long_tasks(1)
    bench.now_s += 1e6
    bench.handle(s.NodeUp("node of s0", (("s0", "1"),)))
    bench.submit(2, 3, priority=1, fn="m:other")
    [(slot, n, _)] = stops(bench.wait(MIN_WAIT_S))
    assert runs(bench.fail(slot, n, failures.CANCELLED)) == {slot: [2]}
    assert runs(bench.finish(slot, 2, busy_s=1.0)) == {slot: [3]}


@pytest.mark.parametrize("kind", [failures.CANCELLED, failures.CRASHED, failures.LOST])
def test_the_end_of_its_slot_is_never_a_failure_of_a_long_task(kind: str) -> None:
    bench = Bench("s0")
    bench.submit(1, **LONG)
    for life in range(1, 30):
        bench.handle(s.SlotExited("s0", str(life), task_id(1, 1), kind, "killed"))
        assert runs(bench.slot_up("s0", incarnation=str(life + 1))) == {"s0": [1]}
    assert results(bench.finish("s0", 1, incarnation="30")) == [1]


@pytest.mark.parametrize("kind", [failures.CANCELLED, failures.CRASHED, failures.LOST])
def test_a_long_task_whose_slot_ends_stays_ahead_of_later_tasks(kind: str) -> None:
    bench = pool_of_long_tasks(1)
    bench.submit(2, 3, queue="backlog")
    bench.now_s += 1.0
    bench.handle(s.SlotExited("s0", "1", task_id(1, 1), kind, "killed"))
    bench.restart()
    assert runs(bench.slot_up("s1")) == {"s1": [1]}


@pytest.mark.parametrize("policies", [Policies(), Policies(order=Fifo())])
def test_a_long_task_of_the_highest_priority_starts_before_any_backlog(policies: Policies) -> None:
    bench = Bench()
    bench.state.policies = policies
    bench.submit(1, 3)
    bench.submit(4, priority=MAX_PRIORITY)
    bench.now_s += 1e6
    bench.submit(5, queue="replicas", priority=MAX_PRIORITY, **LONG)
    assert runs(bench.slot_up("s0")) == {"s0": [5]}


def test_an_exception_is_a_failure_of_a_long_task() -> None:
    bench = Bench("s0")
    bench.submit(1, **LONG)
    bench.fail("s0", 1)
    assert bench.task(1).state is TaskState.DEAD


def test_a_long_task_gets_no_second_copy_and_no_task_waits_behind_it() -> None:
    bench = Bench("s0")
    bench.submit(1)
    bench.finish("s0", 1, busy_s=1e-4)
    bench.submit(2, **LONG)
    assert not runs(bench.submit(3))
    bench.slot_up("s1")
    bench.finish("s1", 3)
    for _ in range(100):
        bench.handle(s.NodeUp("node of s0", (("s0", "1"),)), s.NodeUp("node of s1", (("s1", "1"),)))
        assert not runs(bench.wait(1.0))


def test_a_cancelled_long_task_has_time_to_end_by_itself() -> None:
    bench = Bench("s0")
    bench.submit(1, **LONG)
    assert stops(bench.handle(s.Cancel((task_id(1, 1),)))) == [("s0", 1, 30.0)]


def test_a_slot_with_a_reserved_tag_only_runs_tasks_that_require_it() -> None:
    bench = Bench()
    bench.slot_up("own", **{"@host": 1.0, "gpu": 1.0})
    assert not runs(bench.submit(1)) and not runs(bench.submit(2, requires=(("gpu", 1.0),)))
    assert runs(bench.submit(3, requires=(("@host", 1.0),))) == {"own": [3]}


def test_a_task_that_yielded_is_still_queued_after_a_restart() -> None:
    bench = pool_of_long_tasks(1)
    bench.submit(2, priority=1)
    [(slot, n, _)] = stops(bench.wait(MIN_WAIT_S))
    bench.fail(slot, n, failures.CANCELLED)
    bench.restart()
    assert bench.task(1).state is TaskState.READY and bench.task(1).attempt == 1 and bench.task(1).queued_s > 1.0
