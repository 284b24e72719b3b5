"""The log of a pool, whole and for one task."""

from __future__ import annotations

from typing import get_args

from plesio.pool import history
from plesio.pool.core import facts as f
from plesio.pool.core.lock_table import COUNTER, LOCK, LockHold
from plesio.pool.core.options import Recipe, task_id

A, B = task_id(3, 1), task_id(3, 2)
FACTS = [
    f.ClientJoined(3, "s" * 16),
    f.TasksSubmitted(3, 1, Recipe("m:f"), (b"", b""), 1.0),
    f.TasksLeased("n.0", (A, B)),
    f.AttemptFailed(B, "n.0", "raised", "Traceback\nValueError: no", 0.0),
    f.TasksReturned("n.0", (A,), "lost", A),
    f.TasksLeased("n.1", (A,)),
    f.TasksDone("n.1", (A,), (b"\xc0",), 2.0),
    f.TaskDied(B, "n.1", "raised", "ValueError: no", 3.0),
]
BATCHES = [(i + 1, 1000.0 + i, [fact]) for i, fact in enumerate(FACTS)]


def test_the_log_of_one_task_lists_its_facts_in_order() -> None:
    found = [line.partition(" ")[2].partition(" ")[2] for line in history.lines(BATCHES, task=A)]
    assert found == [
        "task 3-1 submitted: m:f in queue 'default'",
        "task 3-1 leased to n.0",
        "task 3-1 requeued from n.0: lost; 3-1 was running",
        "task 3-1 leased to n.1",
        "task 3-1 done by n.1, 1 bytes of results",
    ]
    assert "ValueError: no" in list(history.lines(BATCHES, task=B))[-1]


def test_the_log_can_be_limited_to_a_time() -> None:
    assert len(list(history.lines(BATCHES))) == len(FACTS)
    [line] = history.lines(BATCHES, since=1002.0, until=1003.0)
    assert "tasks 3-1, 3-2 leased to n.0" in line


def test_every_fact_has_a_description() -> None:
    assert set(history._DESCRIPTIONS) == set(get_args(f.AnyFact))


def test_locks_and_values_are_described() -> None:
    hold = LockHold(7, 3, 1, LOCK, "report", "host:1 MainThread#1", False, 1)
    facts = [
        f.LockAcquired(hold),
        f.LockReleased(7, 2),
        f.LocksLost(3, (8, 9), "nothing was heard of it"),
        f.ValueSet(3, 4, COUNTER, "rows", 5),
        f.BarrierPassed("epoch", 2, ((3, 5), (4, 1)), 1.0),
        f.BarriersForgotten(("epoch",)),
        f.RepliesAcknowledged(3, 100, ()),
    ]
    assert [history.describe(fact) for fact in facts] == [
        "lock 'report' acquired by client 3 (host:1 MainThread#1), token 7",
        "token 7 released",
        "client 3 lost its locks, tokens 8, 9: nothing was heard of it",
        "counter 'rows' set to 5 by client 3",
        "barrier 'epoch' opened for 2 waiting threads, generation 2",
        "barriers 'epoch' forgotten: unused for too long",
        "client 3 acknowledged all replies up to 100",
    ]


def test_a_name_with_a_line_break_adds_no_line() -> None:
    [line] = history.lines([(1, 0.0, [f.SlotJoined("a\nplesio: forged", "node", "", ())])])
    assert "\n" not in line and "forged" in line
