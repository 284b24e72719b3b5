"""One request retries a whole chain of dead letters, and a key finds its task in every state."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import json

from plesio.core.task_states import TaskState
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import task_id
from plesio.pool.core.retention import RETENTION_S
from plesio.pool.core.transaction import PoolState
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from tests.pool_by_hand import Bench, runs


def ids(*numbers: int) -> tuple[int, ...]:
    return tuple(task_id(1, n) for n in numbers)


def ask(pool: Bench, what: str, argument: str) -> Any:
    return json.decode(answer(pool.state, Query(1, what, argument), False).body)


def dead_chain() -> Bench:
    pool = Bench("x")
    pool.submit(1)
    pool.submit(2, needs=ids(1))
    pool.submit(3, needs=ids(2))
    pool.fail("x", 1)
    return pool


def test_one_request_retries_a_chain_in_any_order() -> None:
    pool = dead_chain()
    assert ask(pool, "dead", "") == {"names": ["1-1", "1-2", "1-3"], "others": 0}
    assert runs(pool.handle(s.Revive(ids(3, 2, 1)))) == {"x": [1]}
    for restored in (pool.fold(), pool.thawed()):
        assert [restored.tasks.records[id].unmet for id in ids(1, 2, 3)] == [0, 1, 1]
        assert {need: list(tasks) for need, tasks in restored.tasks.dependents.items()} == {
            task_id(1, n): [task_id(1, n + 1)] for n in (1, 2)
        }
    assert runs(pool.finish("x", 1)) == {"x": [2]}
    assert runs(pool.finish("x", 2)) == {"x": [3]}


def test_a_retried_chain_fails_again_with_its_first_task() -> None:
    pool = dead_chain()
    pool.handle(s.Revive(ids(1, 2, 3)))
    assert pool.task(3).state is TaskState.WAITING
    pool.fail("x", 1, attempt=1)
    assert pool.task(3).state is TaskState.DEAD and pool.state.durable.tasks.pins == dict.fromkeys(ids(1, 2), 1)
    pool.wait(2 * RETENTION_S)
    assert not pool.state.durable.tasks.records and not pool.state.durable.tasks.pins


def test_a_retried_task_waits_for_all_tasks_that_it_needs() -> None:
    pool = Bench("x", "y")
    pool.submit(1, 2)
    pool.submit(3, needs=ids(1, 2))
    pool.fail(pool.task(1).owner, 1)
    pool.handle(s.Revive(ids(1, 3)))
    pool.finish(pool.task(2).owner, 2)
    assert pool.task(3).state is TaskState.WAITING
    pool.finish(pool.task(1).owner, 1)
    assert pool.task(3).state is TaskState.LEASED


@pytest.mark.parametrize("end", ["done", "dead", "cancelled"])
def test_a_key_finds_its_task_until_the_pool_deletes_it(end: str) -> None:
    pool, key = Bench("x"), '["default", "k"]'
    assert ask(pool, "key", key) is None
    pool.submit(1, key="k")
    assert ask(pool, "key", key) == "1-1" and ask(pool, "key", '["other", "k"]') is None
    if end == "cancelled":
        pool.handle(s.Cancel(ids(1)))
    else:
        (pool.finish if end == "done" else pool.fail)("x", 1)
    assert pool.task(1).state == end and ask(pool, "key", key) == "1-1"
    assert pool.thawed().tasks.failed_keys == pool.state.durable.tasks.failed_keys
    pool.wait(2 * RETENTION_S)
    assert ask(pool, "key", key) is None


def test_a_key_finds_the_task_that_has_taken_it_from_a_dead_one() -> None:
    pool = Bench("x")
    pool.submit(1, key="k")
    pool.fail("x", 1)
    pool.submit(2, key="k")
    assert ask(pool, "key", '["default", "k"]') == "1-2"


@pytest.mark.parametrize(("cancelled", "states"), [(1, ["cancelled"] * 2), (2, ["leased", "cancelled"])])
def test_only_cancelling_the_older_task_of_a_key_ends_both(cancelled: int, states: list[str]) -> None:
    pool = Bench("x")
    pool.submit(1, key="k")
    pool.submit(2, key="k")
    pool.handle(s.Cancel(ids(cancelled)))
    assert [pool.task(n).kind or pool.task(n).state for n in (1, 2)] == states


@pytest.mark.parametrize("restored", [Bench.fold, Bench.thawed])
def test_a_new_coordinator_ignores_a_repeated_retry(restored: Any) -> None:
    pool, retry = dead_chain(), s.Revive(ids(1), request_id=77)
    assert runs(pool.handle(retry)) == {"x": [1]}
    pool.fail("x", 1, attempt=1)
    pool.state = PoolState(restored(pool))
    pool.handle(retry)
    assert pool.task(1).state is TaskState.DEAD
    pool.handle(s.Revive(ids(1), request_id=78))
    assert pool.task(1).state is TaskState.READY
