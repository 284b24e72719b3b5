"""Why tasks wait, for example because all slots run coroutines or threads."""

from __future__ import annotations

import json

from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import QueueChange
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from tests.pool_by_hand import ANN, FN, Bench, runs


def busy_pool() -> Bench:
    """Return a pool whose two slots each run a coroutine."""
    pool = Bench("x", "y")
    pool.submit(1, 2, fn="m:forever")
    pool.handle(s.DeclareConcurrent("x", "1", "m:forever"))
    return pool


def asked(pool: Bench, seconds: int) -> list[tuple[str, str]]:
    """Let time pass while the slots live. Return the slot and the function of each question."""
    effects: list[e.Effect] = []
    for _ in range(seconds):
        pool.handle(*(s.NodeUp(f"node of {slot}", ((slot, "1"),)) for slot in "xy"))
        effects += pool.wait(1.0)
    return [(x.slot, batch.fn) for x in effects if isinstance(x, e.RunTasks) for batch in x.batches if not batch.ids]


def said(pool: Bench, client: str = "") -> str:
    return "".join(text for _, text in json.loads(answer(pool.state, Query(1, "unmet", client), False).body))


def test_only_its_client_learns_that_a_task_waits_for_a_retry() -> None:
    pool = Bench("x")
    pool.submit(1, retries=1, backoff_s=100.0)
    pool.submit(2, delay_s=100.0)
    assert not said(pool, "1")
    pool.fail("x", 1)
    assert "task 1-1 has failed, and waits for retry 1" in said(pool, "1") and not said(pool, "2")
    pool.handle(s.Cancel((pool.task(1).id,)))
    assert not said(pool, "1")


def test_only_its_client_learns_that_a_task_waits_for_a_rate_limit() -> None:
    pool = Bench("x", "y")
    pool.handle(s.SetQueue("default", QueueChange(rate_per_s=0.01)))
    pool.submit(1)
    assert not said(pool, "1")
    pool.submit(2)
    assert "queue 'default' starts at most 0.01 per second" in said(pool, "1") and not said(pool, "2")


def test_only_its_client_learns_that_a_task_waits_for_an_event() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.handle(s.Acquire(ANN, 1, "event", "go", "main", task=pool.task(1).id))
    assert "task 1-1 waits until a program or a task sets event 'go'" in said(pool, "1") and not said(pool, "2")


def test_one_busy_slot_is_asked_once_about_a_new_function_and_a_concurrent_one_then_starts() -> None:
    pool = busy_pool()
    assert not runs(pool.submit(3))
    assert asked(pool, 5) == [("x", FN)]
    assert [*runs(pool.handle(s.DeclareConcurrent("x", "1", FN))).values()] == [[3]]
    assert not asked(pool, 40) and not said(pool)


def test_the_user_learns_why_a_plain_task_waits_for_long() -> None:
    pool = busy_pool()
    pool.submit(3)
    asked(pool, 20)
    assert not said(pool)
    asked(pool, 20)
    assert f"{FN} needs a slot of its own" in said(pool)
    pool.handle(s.SetQueue("default", QueueChange(paused=True)))
    assert not said(pool)


def test_a_wait_behind_plain_tasks_needs_no_question_and_no_message() -> None:
    pool = Bench("x", "y")
    pool.handle(s.DeclareConcurrent("x", "1", "m:forever"))
    pool.submit(1, 3)
    assert not asked(pool, 40) and not said(pool)


def test_only_tasks_that_a_slot_has_not_started_are_taken_back() -> None:
    def revoked(slow: int, seconds: int) -> list[int]:
        effects: list[e.Effect] = []
        for _ in range(seconds):
            effects += pool.handle(s.NodeUp("node of x", (("x", "1"),), slow=(slow,))) + pool.wait(1.0)
        return [id for x in effects if isinstance(x, e.Revoke) for id in x.ids]

    pool = Bench("x")
    pool.state.volatile.costs_s[FN] = 1e-5
    first, second, third, fourth = (pool.task(number).id for number in runs(pool.submit(1, 4))["x"])
    assert revoked(0, 2) == [], "the results may be on their way"
    assert revoked(third, 1) == [fourth]
    assert revoked(0, 4) == [second, third], "the slot's process may be stopped"
    assert list(pool.state.volatile.slots["x"].tasks) == [first]


def test_the_user_learns_that_a_task_waits_because_the_idle_worker_cannot_import_it() -> None:
    pool = Bench("y")
    pool.submit(1, fn="other:function")
    pool.slot_up("x")
    pool.submit(2)
    pool.fail("x", 2, "not importable")
    asked(pool, 20)
    assert not said(pool)
    asked(pool, 20)
    assert f"node of x cannot import {FN}, and node of y is too busy to try it; node of x says: it" in said(pool)


def test_a_slot_gets_no_tasks_while_its_event_loop_is_blocked() -> None:
    pool = Bench("x")
    pool.handle(s.DeclareConcurrent("x", "1", FN))
    assert runs(pool.submit(1)) == {"x": [1]}
    pool.handle(s.NodeUp("node of x", (("x", "1"),), slow=(0,), blocked=("x",)))
    assert not runs(pool.submit(2))
    assert runs(pool.handle(s.NodeUp("node of x", (("x", "1"),), slow=(0,)))) == {"x": [2]}
