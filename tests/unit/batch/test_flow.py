"""How many batches are in flight, for both functions, and in which order their tasks are submitted. Without a pool."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from plesio.batch import flow, work
from plesio.batch.flow import MapCall, MapStage, TasksInFlight
from plesio.batch.spans import RecordBatch, cut

BATCH = 4


class Task:
    """A future of a task that the test runs itself."""

    def __init__(self, stage: int, requires: dict[str, float], priority: int, call: Callable[[], Any]) -> None:
        self.stage, self.requires, self.priority = stage, requires, priority
        self._call = call
        self._result: list[Any] | None = None

    def run(self) -> None:
        self._result = self._call()

    def done(self) -> bool:
        return self._result is not None

    def exception(self) -> None:
        return None

    def result(self) -> Any:
        return self._result

    def add_done_callback(self, _: Any) -> None:
        """Do nothing: the test runs all tasks before it continues."""


class Pool:
    """Stands for a client, and keeps the tasks until the test runs them."""

    def __init__(self) -> None:
        self.tasks: list[Task] = []

    def ask(self, what: str) -> list[dict[str, int]]:
        return [{"connected": 1}] if what == "workers" else []

    def submit(self, name: str, *args: Any, queue: str, priority: int, retries: int, requires: Any) -> Task:
        task = Task(work.APPLY.index(name), requires, priority, lambda: work.apply(*args))
        self.tasks.append(task)
        return task

    def waiting(self, stage: int) -> list[Task]:
        return [task for task in self.tasks if task.stage == stage and not task.done()]


def one(record: Any) -> Any:
    return [record, 1]


def two(record: Any) -> Any:
    return [*record, 2]


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> Pool:
    monkeypatch.setattr(flow, "WAIT_S", 0.0)
    monkeypatch.setattr(flow, "TASK_S", 0.0)  # one batch in each task
    monkeypatch.setattr(work, "prepare", lambda fn, *_: work.Prepared({"one": one, "two": two}[fn]))
    return Pool()


def start(pool: Pool, count: int) -> tuple[TasksInFlight, Iterator[Any]]:
    stages = (MapStage("one", requires={"gpu": 1.0}), MapStage("two", requires={"cpu": 1.0}))
    in_flight = TasksInFlight(pool, MapCall(stages, "q", BATCH, 1000))  # type: ignore[arg-type]
    lines = [b"%d\n" % i for i in range(count)]
    chunks = (lines[i : i + BATCH] for i in range(0, count, BATCH))
    batches: Iterator[list[RecordBatch]] = cut(chunks, 0, int, BATCH, False, in_flight.batches_per_task)
    return in_flight, in_flight.run(batches)


def test_a_slow_second_function_slows_the_first_one_down(pool: Pool) -> None:
    _, spans = start(pool, 10_000)
    for _ in range(50):
        assert next(spans) is None
        for task in pool.waiting(0):
            task.run()
    assert len(pool.waiting(1)) == flow.MIN_IN_FLIGHT and not pool.waiting(0)
    pool.waiting(1)[0].run()
    assert next(spans) is not None and len(pool.waiting(1)) == flow.MIN_IN_FLIGHT - 1
    for _ in range(5):
        assert next(spans) is None
    assert len(pool.waiting(0)) == 1, "one batch follows the one that has ended"


def test_the_results_of_both_functions_are_in_order(pool: Pool) -> None:
    _, spans = start(pool, 1000)
    out = b""
    for span in spans:
        out += span.out if span is not None else b""
        for stage in (1, 0):
            for task in reversed(pool.waiting(stage)):
                task.run()
    assert out == b"".join(b"[%d,1,2]\n" % i for i in range(1000))


def test_tasks_require_their_functions_workers_and_the_second_function_goes_first(pool: Pool) -> None:
    _, spans = start(pool, 100)
    for span in spans:
        assert span is None or not span.dead
        for task in pool.tasks:
            task.run()
    assert {(a.stage, *a.requires, a.priority) for a in pool.tasks} == {(0, "gpu", 0), (1, "cpu", 1)}
    assert len(pool.tasks) == 2 * 25


def test_the_slower_function_decides_how_many_batches_share_a_task(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    in_flight, _ = start(pool, 0)
    monkeypatch.setattr(flow, "TASK_S", 0.1)
    in_flight._record_s = [0.0001, 0.0]
    assert in_flight.batches_per_task() == 1, "the second function has not been measured yet"
    in_flight._record_s = [0.0001, 0.005]
    assert in_flight.batches_per_task() == 5


def test_an_error_inside_a_library_names_the_users_line() -> None:
    with pytest.raises(ValueError) as raised:
        json.loads("{")
    assert f"({__file__}:" in work.describe(raised.value)
