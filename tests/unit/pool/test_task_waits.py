"""What a pool tells a program whose task waits for a lock, or whose key has other arguments."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import json

from chaos.waiting import wait_for
from plesio.pool.client import notices
from plesio.pool.client.requirements import LOCK_REPLIES, RequirementWatch
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import CodeOrigin, Recipe, task_id
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from tests.pool_by_hand import ANN, FN, Bench

IN_TASK, OTHER = "t" * 16, "o" * 16


def waiting_task(limit: int = 1, blocks: bool = True, **options: Any) -> Bench:
    """Client 1 holds a semaphore, and client 3 holds the rest of it. Task 1-1 waits for it. Task 1-2 needs task 1-1."""
    pool = Bench("x")
    pool.handle(s.ClientUp(IN_TASK), s.ClientUp(OTHER))
    pool.submit(1, **options)
    pool.submit(2, needs=(task_id(1, 1),))
    for session in (ANN, OTHER)[:limit]:
        pool.handle(s.Acquire(session, 1, "semaphore", "s", "main", True, limit))
    pool.handle(s.Acquire(IN_TASK, 1, "semaphore", "s", "slot", True, limit, True, task_id(1, 1), blocks))
    return pool


def ask(pool: Bench, what: str, argument: str) -> Any:
    return json.decode(answer(pool.state, Query(1, what, argument), False).body)


def test_only_the_holder_is_refused_its_wait_for_the_task_or_for_a_dependent_task() -> None:
    pool = waiting_task()
    pool.submit(3)
    assert "holds semaphore 's' and waits for task 1-1" in ask(pool, "deadlock", "1-1 1 main")
    assert "task 1-2, which needs task 1-1" in ask(pool, "deadlock", "1-2 1 main")
    assert [ask(pool, "deadlock", wait) for wait in ("1-3 1 main", "1-1 1 another", "1-1 3 main")] == [""] * 3


@pytest.mark.parametrize("way_out", [{"limit": 2}, {"blocks": False}, {"timeout_s": 60.0}], ids=str)
def test_a_wait_that_may_end_is_not_refused_but_the_submitter_is_told(way_out: dict[str, Any]) -> None:
    pool = waiting_task(**way_out)
    assert ask(pool, "deadlock", "1-1 1 main") == ""
    assert "task 1-1 waits for semaphore 's', held by main" in ask(pool, "unmet", "1")[0][1]
    assert ask(pool, "unmet", "9") == ask(pool, "unmet", "") == []


def test_a_client_prints_only_a_long_wait_for_a_lock_and_only_once(capsys: pytest.CaptureFixture[str]) -> None:
    watch = RequirementWatch()
    for text in ["short"] * (LOCK_REPLIES - 1) + ["long"] * LOCK_REPLIES + ["later"] * LOCK_REPLIES:
        watch.receive(json.encode([("lock 'x'", text)]))
    assert capsys.readouterr().err == "plesio: long\n"


def test_a_pool_notices_other_arguments_of_a_key_after_the_task_has_ended_and_after_a_snapshot() -> None:
    pool = Bench("x")
    pool.submit(1, key="k")
    pool.finish("x", 1)
    assert pool.thawed().tasks.records[task_id(1, 1)].checksum == pool.task(1).checksum
    found = []
    for n, args in enumerate([b"x", b"y", b"\xc1 a segment"], 2):
        effects = pool.handle(s.Submit(ANN, n, Recipe(FN), (args,), key="k"))
        found += [effect.differs_from for effect in effects if isinstance(effect, e.AcceptTasks)]
    assert found == [0, task_id(1, 1), 0]


def test_a_client_hears_that_a_key_gives_the_result_of_older_code(capsys: pytest.CaptureFixture[str]) -> None:
    pool = Bench("x")
    pool.submit(1, fn="edited:f", key="k", origin=CodeOrigin(digest="old"))
    pool.finish("x", 1)
    for n, digest in enumerate(["old", "", "new"], 2):
        group = s.Submit(ANN, n, Recipe("edited:f", origin=CodeOrigin(digest=digest)), (b"x",), key="k")
        [accepted] = [effect for effect in pool.handle(group) if isinstance(effect, e.AcceptTasks)]
        assert accepted.older_code == (task_id(1, 1) if digest == "new" else 0)
    notices.note_other_call(group, accepted.differs_from, accepted.older_code)
    wait_for(lambda: "before the file of edited:f was edited" in capsys.readouterr().err, "the warning")
    notices.note_other_call(group, task_id(1, 1), task_id(1, 1))
    wait_for(lambda: "with other arguments" in capsys.readouterr().err, "the second warning")
