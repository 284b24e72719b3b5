"""Which results a pool keeps after their clients have dropped them."""

from __future__ import annotations

from pathlib import Path

import numpy
import pytest

from plesio.pool.core import retention
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import Recipe, task_id
from plesio.pool.core.retention import segment_bytes
from plesio.pool.host_warnings import HostWarnings
from plesio.pool.segments import shares_in
from plesio.values import encode
from tests.pool_by_hand import ANN, FN, Bench

MB = 1 << 20


def drop(pool: Bench, number: int, result: bytes, named: bool = False) -> list[int]:
    """Run a task, and release its result. Return the numbers of the tasks that the pool keeps."""
    ids = (task_id(1, number),)
    pool.submit(number)
    pool.handle(s.Finished("x", "1", ids, (result,), 1.0))
    pool.handle(s.AckResults(ANN, ids, ids if named else ()))
    return [n for n in range(1, number + 1) if task_id(1, n) in pool.state.durable.tasks.records]


def test_the_core_knows_the_size_of_a_segment(tmp_path: Path) -> None:
    shares = shares_in(tmp_path)
    assert segment_bytes(encode([numpy.zeros(MB), bytes(2 * MB)], shares)) == 10 * MB
    others = [encode(numpy.zeros(2000), shares), encode(1), b"", b"\xc1", b"\xc1\x05\0\0\0\0\0\0\0abcde"]
    assert [segment_bytes(value) for value in others] == [0] * 5


@pytest.mark.parametrize("value", [numpy.zeros(2000), "x" * 16_000], ids=["array", "text"])
def test_the_oldest_results_go_first_but_not_those_with_a_known_name(monkeypatch: pytest.MonkeyPatch, value: object) -> None:
    monkeypatch.setattr(retention, "UNNAMED_BYTES", 40_000)
    pool = Bench("x")
    assert [drop(pool, n, encode(value), n == 1) for n in range(1, 6)][2:] == [[1, 2, 3], [1, 3, 4], [1, 4, 5]]


def test_named_results_in_segments_are_bounded_but_the_newest_stays(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(retention, "NAMED_BYTES", 5 * MB)
    pool, (small, large) = Bench("x"), (encode(bytes(size * MB), shares_in(tmp_path)) for size in (2, 6))
    assert [drop(pool, n, small, n != 3) for n in range(1, 5)] == [[1], [1, 2], [1, 2], [2, 4]]
    assert drop(pool, 5, large, True) == [5]


def test_a_dead_letter_keeps_the_large_value_that_it_needs_until_its_retry_succeeds(tmp_path: Path) -> None:
    pool, value, letter = Bench("x"), (task_id(1, 1),), (task_id(1, 2),)
    pool.submit(1)
    pool.handle(s.Finished("x", "1", value, (encode(bytes(2 * MB), shares_in(tmp_path)),), 1.0))
    pool.submit(2, needs=value)
    pool.fail("x", 2)
    pool.handle(s.AckResults(ANN, value + letter, ()))
    pool.wait(1.0)
    assert pool.thawed().tasks.pins == pool.fold().tasks.pins == {value[0]: 1}
    pool.handle(s.Revive(letter))
    pool.finish("x", 2)
    pool.wait(1.0)
    assert tuple(pool.state.durable.tasks.records) == letter and pool.task(2).result == b"r"


def test_the_large_values_of_dead_letters_are_bounded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Tasks 1, 3, 5 and 7 make values. The next task needs each, and fails, except that task 2 still runs."""
    monkeypatch.setattr(retention, "DEAD_LETTER_BYTES", 5 * MB, raising=False)
    pool, large = Bench("x", "y"), encode(bytes(2 * MB), shares_in(tmp_path))
    for number in (1, 3, 5, 7):
        value = (task_id(1, number),)
        pool.submit(number)
        pool.handle(s.Finished(pool.task(number).owner, "1", value, (large,), 1.0))
        pool.submit(number + 1, needs=value)
        if number > 1:
            pool.fail(pool.task(number + 1).owner, number + 1)
        pool.handle(s.AckResults(ANN, value, ()))
    pool.wait(1.0)
    letters = tuple(task_id(1, number) for number in (4, 6, 8))
    for tasks in (pool.state.durable.tasks, pool.fold().tasks, pool.thawed().tasks):
        assert set(tasks.records) == {task_id(1, number) for number in (1, 2, 4, 5, 6, 7, 8)}
    pool.handle(s.Revive(letters))
    assert [pool.task(number).ended for number in (4, 6, 8)] == [True, False, False]
    warnings = HostWarnings()
    assert [list(warnings.take(pool.state.volatile)) for _ in range(2)] == [[retention.FREED], []]


def test_a_shared_value_above_the_limit_displaces_no_other(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(retention, "DEAD_LETTER_BYTES", 5 * MB)
    pool, values = Bench("x"), [task_id(1, number) for number in range(1, 4)]
    for number, size in enumerate((6, 2, 2), 1):
        pool.submit(number)
        pool.handle(s.Finished("x", "1", (values[number - 1],), (encode(bytes(size * MB), shares_in(tmp_path)),), 1.0))
    for number, value in enumerate(values[1:], 4):
        pool.submit(number, needs=(values[0], value))
        pool.fail("x", number)
    pool.handle(s.AckResults(ANN, tuple(values), ()))
    pool.wait(1.0)
    assert set(values) <= set(pool.state.durable.tasks.records)


def test_a_value_that_all_dead_letters_share_stays_with_the_newest(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(retention, "DEAD_LETTER_BYTES", 7 * MB)
    pool, large = Bench("x"), encode(bytes(2 * MB), shares_in(tmp_path))
    values = [task_id(1, number) for number in range(1, 5)]
    for number, value in enumerate(values, 1):
        pool.submit(number)
        pool.handle(s.Finished("x", "1", (value,), (large,), 1.0))
    for number, value in enumerate(values[1:], 5):
        pool.submit(number, needs=(values[0], value))
        pool.fail("x", number)
    pool.handle(s.AckResults(ANN, tuple(values), ()))
    pool.wait(1.0)
    pool.handle(s.Revive(tuple(task_id(1, number) for number in (5, 6, 7))))
    assert [pool.task(number).ended for number in (5, 6, 7)] == [True, False, False]


def test_a_put_value_outlasts_a_day_and_a_restart_until_its_client_drops_it_or_leaves() -> None:
    def kept_after(seconds: float) -> list[int]:
        pool.now_s += seconds
        pool.wait(1.0)
        return [n for n in (1, 2) if task_id(1, n) in pool.state.durable.tasks.records]

    pool = Bench("x")
    for number in (1, 2):
        pool.submit(number, fn="plesio.pool.noop:identity")
        pool.finish("x", number)
    pool.restart()
    assert kept_after(retention.RETENTION_S) == [1, 2]
    pool.handle(s.ClientUp(ANN), s.AckResults(ANN, (task_id(1, 1),)))
    assert kept_after(retention.RETENTION_S) == [2]
    pool.handle(s.ClientLost(ANN))
    assert kept_after(retention.RETENTION_S) == []


def test_the_messages_in_a_chain_of_failures_do_not_grow() -> None:
    pool = Bench("x")
    for number in range(1, 9):
        pool.submit(number, needs=(task_id(1, number - 1),) if number > 1 else ())
    pool.fail("x", 1)
    assert pool.task(8).message == pool.task(2).message and "needs task 1-1, which failed" in pool.task(8).message


def fail_and_drop(pool: Bench, number: int, args: bytes = b"x", needs: tuple[int, ...] = ()) -> None:
    pool.handle(s.Submit(ANN, number, Recipe(FN), (args,), needs=needs))
    pool.fail("x", number)
    pool.handle(s.AckResults(ANN, (task_id(1, number),)))


@pytest.fixture
def forgetful(monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setattr(retention, "KEPT", 1)
    monkeypatch.setattr(retention, "BATCH", 1)
    return Bench("x")


def test_successes_do_not_displace_a_dead_letter_or_what_it_needs(forgetful: Bench) -> None:
    drop(forgetful, 1, b"r")
    fail_and_drop(forgetful, 2, needs=(task_id(1, 1),))
    assert [drop(forgetful, n, b"r") for n in range(3, 9)][-1] == [1, 2, 8]
    forgetful.handle(s.Revive((task_id(1, 2),)))
    forgetful.finish("x", 2)
    assert forgetful.task(2).result == b"r" and not forgetful.state.volatile.displaced_letters


def test_old_dead_letters_are_bounded_and_large_ones_displace_no_small_one(
    forgetful: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(retention, "OLD_LETTER_BYTES", 5 * MB, raising=False)
    for number in range(1, 5):
        fail_and_drop(forgetful, number, encode(bytes(2 * MB), shares_in(tmp_path)) if number > 1 else b"x")
    assert not forgetful.state.volatile.displaced_letters
    assert drop(forgetful, 5, b"r") == [1, 3, 4, 5] and forgetful.state.volatile.displaced_letters
    for number in range(6, 13):
        fail_and_drop(forgetful, number, bytes(MB - 2000))
    assert drop(forgetful, 13, b"r") == [3, 4, 8, 9, 10, 11, 12, 13]
