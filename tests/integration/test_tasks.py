"""Results, failures, retries, cancellation and dependencies of tasks, with real processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import numpy
import pytest

import plesio
from chaos.pool_processes import PoolProcesses
from chaos.waiting import wait_for
from plesio.errors import CannotSend, TaskCancelled, TaskFailed, UserError
from plesio.pool.client import Client
from plesio.pool.core.options import name_of

CALLS = str(Path(__file__).parents[1] / "scripts" / "calls.py")
WAIT_S = 150.0
SLOW_MODULE = """
import builtins, os, pathlib, select, signal
assert not hasattr(builtins, "half")  # like torch, it cannot be imported again after an incomplete import
builtins.half = 1
told, teller = os.pipe2(os.O_NONBLOCK)
signal.set_wakeup_fd(teller)
pathlib.Path({begun!r}).touch()
assert select.select([told], [], [], 60)[0], "told to stop"
signal.set_wakeup_fd(-1)
def value():
    return 7
"""
CALLER = """
import sys, threading, time
sys.path.insert(0, {folder!r})
def call():
    threading.Thread(target=time.sleep, args=(60,), daemon=True).start()  # it may receive the signal
    from plesio.pool.worker.functions import Functions
    return Functions().get("slow_module:value")()
"""


def fn(name: str) -> str:
    return f"{CALLS}:{name}"


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with plesio.connect(folder=tmp_path_factory.mktemp("pool"), workers=2) as client:
        yield client


def test_results_of_all_types_come_back(client: Client) -> None:
    assert client.submit(fn("add"), 1, 2).result(WAIT_S) == 3
    assert client.submit(fn("add"), [1, "a"], kwargs={"b": [{"x": None}]}).result(WAIT_S) == [1, "a", {"x": None}]
    assert (client.submit(fn("add"), numpy.arange(5), 1).result(WAIT_S) == numpy.arange(1, 6)).all()
    assert client.gather([client.submit(fn("add"), i, i) for i in range(500)]) == [2 * i for i in range(500)]


@pytest.mark.parametrize(
    ("name", "args", "kind", "says"),
    [
        ("boom", ("my words",), "raised", "my words"),
        ("leave", (), "crashed", "exit code 3"),
        ("crash", (), "crashed", "SIGSEGV"),
        ("unsendable", (), "unsendable", "result"),
        ("missing", (), "not importable", "missing"),
        ("nap", ("x",), "raised", "TypeError"),
    ],
)
def test_each_failure_has_its_kind_and_the_worker_goes_on(
    client: Client, name: str, args: tuple[object, ...], kind: str, says: str
) -> None:
    with pytest.raises(TaskFailed, match=says) as failure:
        client.submit(fn(name), *args).result(WAIT_S)
    assert failure.value.kind == kind
    assert client.gather([client.submit(fn("add"), i) for i in range(10)], WAIT_S) == list(range(10))


def test_results_are_sent_while_a_later_long_task_still_runs(tmp_path: Path) -> None:
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        client.gather(
            [client.submit(fn("passes")) for _ in range(200)], WAIT_S
        )  # the pool learns that these tasks are short
        for number in range(3):
            gate = tmp_path / str(number)
            short = [client.submit(fn("passes")) for _ in range(20)]
            long = client.submit(fn("passes"), str(gate))
            assert client.gather(short, WAIT_S) == [""] * 20 and not long.done()
            gate.touch()
            assert long.result(WAIT_S) == str(gate)


def test_a_hanging_task_ends_with_its_timeout(client: Client) -> None:
    with pytest.raises(TaskFailed, match="timeout of 0.3 s") as failure:
        client.submit(fn("nap"), 60, timeout_s=0.3).result(WAIT_S)
    assert failure.value.kind == "timed out"


def test_a_failed_task_is_retried_as_often_as_its_option_says(client: Client, tmp_path: Path) -> None:
    assert client.submit(fn("once"), str(tmp_path / "a"), retries=1).result(WAIT_S) == "the second time"
    with pytest.raises(TaskFailed, match="the first time"):
        client.submit(fn("once"), str(tmp_path / "b")).result(WAIT_S)


def test_a_task_is_cancelled_while_it_waits_and_while_it_runs(client: Client) -> None:
    running = [client.submit(fn("nap"), 60) for _ in range(2)]
    waiting = client.submit(fn("add"), 1)
    wait_for(lambda: client.ask("counts")["running"] >= 2, "both tasks run")
    waiting.cancel()
    with pytest.raises(TaskCancelled):
        waiting.result(WAIT_S)
    for future in running:
        future.cancel()
        with pytest.raises(TaskCancelled):
            future.result(WAIT_S)
    assert client.submit(fn("add"), 7).result(WAIT_S) == 7, "the workers are free again"


def test_a_future_as_an_argument_stands_for_its_result(client: Client) -> None:
    first = client.submit(fn("add"), 1, 2)
    second = client.submit(fn("add"), first, 10)
    third = client.submit(fn("add"), first, second)
    assert third.result(WAIT_S) == 16
    failed = client.submit(fn("boom"), "at the root")
    with pytest.raises(TaskFailed, match="at the root") as failure:
        client.submit(fn("add"), client.submit(fn("add"), failed), 1).result(WAIT_S)
    assert failure.value.kind == "needed"


def test_tasks_with_the_same_key_run_once(client: Client, tmp_path: Path) -> None:
    path = str(tmp_path / "effects")
    futures = [client.submit(fn("note"), path, "x", 0.2, key="k") for _ in range(3)]
    assert client.gather(futures, WAIT_S) == ["x"] * 3
    assert client.submit(fn("note"), path, "y", key="k").result(WAIT_S) == "x"
    assert Path(path).read_text() == "x\n"


@pytest.mark.parametrize("name", ["meet", "meet_in_threads"])
def test_coroutines_and_thread_tasks_run_many_at_a_time(client: Client, name: str, tmp_path: Path) -> None:
    futures = (client.submit(fn(name), str(tmp_path), i, 40) for i in range(40))
    assert client.gather(futures, WAIT_S) == list(range(40)), "each task waits for all others, and there are two slots"
    assert client.submit(fn("add"), 1, 2).result(WAIT_S) == 3


def test_a_coroutine_fails_stops_and_times_out_like_any_task(client: Client) -> None:
    with pytest.raises(TaskFailed, match="in a coroutine"):
        client.submit(fn("aboom")).result(WAIT_S)
    with pytest.raises(TaskFailed, match="its own words") as failure:
        client.submit(fn("late")).result(WAIT_S)
    assert failure.value.kind == "raised", "a TimeoutError that the task raises is no timeout of the task"
    with pytest.raises(TaskFailed, match="timeout of 0.2 s"):
        client.submit(fn("doze"), 60, timeout_s=0.2).result(WAIT_S)
    stopped = client.submit(fn("doze"), 60)
    with pytest.raises(TimeoutError):
        stopped.result(0.3)
    stopped.cancel()
    with pytest.raises(TaskCancelled):
        stopped.result(WAIT_S)
    assert client.submit(fn("doze"), 0.01).result(WAIT_S) == 0.01


def test_a_task_does_not_start_before_its_delay(client: Client) -> None:
    began_s = time.monotonic()
    assert client.submit(fn("add"), 1, delay_s=0.5).result(WAIT_S) == 1
    assert time.monotonic() - began_s >= 0.5


def test_map_reduce_and_await(client: Client) -> None:
    assert list(client.map(fn("add"), range(50), window=7)) == list(range(50))
    assert sorted(client.map(fn("add"), range(50), ordered=False)) == list(range(50))
    assert client.reduce(fn("same"), "abcde", combine=fn("add")) == "abcde"
    with pytest.raises(UserError, match="at least one item"):
        client.reduce(fn("add"), [], combine=fn("add"))

    async def main() -> list[int]:
        return await asyncio.gather(*[client.submit(fn("add"), i) for i in range(5)])

    assert asyncio.run(main()) == list(range(5))


def test_invalid_input_raises_a_clear_error(client: Client) -> None:
    with pytest.raises(CannotSend):
        client.submit(fn("add"), object())
    with pytest.raises(UserError, match="while the program runs"):
        client.submit(lambda: 1)
    with pytest.raises(UserError, match=r"package\.module:function"):
        client.submit("nothing")
    with pytest.raises(TaskFailed, match="priority"):
        client.submit(fn("add"), 1, priority=10**6).result(WAIT_S)
    with pytest.raises(UserError, match="HOST:PORT"):
        plesio.connect("nowhere")


def test_a_decorated_function_is_the_plain_function_when_called() -> None:
    @plesio.task(retries=3)
    def double(x: int) -> int:
        return 2 * x

    assert double(4) == 8


def test_large_arrays_go_through_shared_memory_and_leave_nothing_behind(tmp_path: Path) -> None:
    segments = tmp_path / "segments"

    def files() -> list[str]:
        return [path.name for path in segments.iterdir() if path.is_file() and len(path.name) == 32]

    with plesio.connect(folder=tmp_path, workers=2) as client:
        array = numpy.arange(1 << 20, dtype="float32")

        def compute(x: int) -> bool:
            total = client.submit(fn("add"), array, x)
            assert total.result(WAIT_S)[1] == 1 + x
            chained = client.submit(fn("add"), total, array)  # the pool keeps `total` as long as its Future exists
            return bool((chained.result(WAIT_S) == 2 * array + x).all() and (total.result(WAIT_S) == array + x).all())

        assert all(compute(x) for x in range(3))
        assert client.ask("counts")["done"] == 6
        wait_for(lambda: not files(), "segments that no task needs are deleted")
        dead = client.submit(fn("leave"), array)
        with pytest.raises(TaskFailed):
            dead.result(WAIT_S)
        assert len(files()) == 1, "a dead letter keeps its arguments for a retry"


def test_a_client_that_cannot_read_the_shared_memory_receives_the_bytes(tmp_path: Path) -> None:
    array = numpy.arange(1 << 19, dtype="float64")
    with plesio.connect(folder=tmp_path, workers=1) as near:
        url = f"127.0.0.1:{near._connection.address.port}"
        with plesio.connect(url, token_file=str(tmp_path / "token")) as far:
            task = near.submit(fn("add"), array, 1)
            near.flush()  # otherwise the other client may ask before the task exists
            [same] = far.follow([task.name])
            assert (same.result(WAIT_S) == array + 1).all() and (task.result(WAIT_S) == array + 1).all()
            assert (far.submit(fn("add"), array, 2).result(WAIT_S) == array + 2).all()


def test_a_task_that_uses_too_much_memory_is_killed_and_the_others_go_on(tmp_path: Path) -> None:
    with PoolProcesses(tmp_path) as crew:
        crew.start_node("small", memory_bytes=200 << 20)
        client = crew.client()
        eater, other = client.submit(fn("eat"), 400), client.submit(fn("add"), 1, 2)
        with pytest.raises(TaskFailed, match="200 MiB") as failure:
            eater.result(WAIT_S)
        assert failure.value.kind == "memory" and other.result(WAIT_S) == 3
        client.close()


def test_a_task_runs_on_a_worker_with_the_tags_that_it_requires(tmp_path: Path) -> None:
    with PoolProcesses(tmp_path) as crew:
        crew.start_node("plain")
        client = crew.client()
        crew.wait_for_slots(client, 1)
        picky = client.submit(fn("add"), 1, requires={"gpu": 2})
        assert client.submit(fn("add"), 2).result(WAIT_S) == 2 and not picky.done()
        crew.start_node("equipped", gpu=2)
        assert picky.result(WAIT_S) == 1
        client.close()


def test_a_task_that_is_stopped_while_it_imports_leaves_a_working_process(tmp_path: Path) -> None:
    folder = tmp_path / "modules"
    folder.mkdir()
    begun = tmp_path / "begun"
    (folder / "slow_module.py").write_text(SLOW_MODULE.format(begun=str(begun)))
    script = tmp_path / "caller.py"
    script.write_text(CALLER.format(folder=str(folder)))
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        first = client.submit(f"{script}:call")
        wait_for(begun.exists, "the import has begun")
        first.cancel()
        assert isinstance(first.exception(WAIT_S), TaskCancelled)
        assert client.submit(f"{script}:call").result(WAIT_S) == 7
        assert client.ask("counts")["done"] == 1


@pytest.mark.parametrize("in_children", [False, True])
def test_a_coroutine_that_blocks_is_stopped_by_its_timeout(client: Client, in_children: bool) -> None:
    blocking = client.submit(fn("block"), 10 * WAIT_S, in_children, timeout_s=0.2)
    others = [client.submit(fn("doze"), 0.3, timeout_s=10 * WAIT_S) for _ in range(6)]
    with pytest.raises(TaskFailed, match="longer than its timeout of 0.2 s") as failure:
        blocking.result(WAIT_S)
    assert failure.value.kind == "timed out" and client.gather(others, WAIT_S) == [0.3] * 6


def test_the_timeout_of_one_coroutine_does_not_interrupt_another_one(tmp_path: Path) -> None:
    with plesio.connect(folder=tmp_path, workers=1) as client:
        client.submit(fn("doze"), 0).result(WAIT_S)
        limited = client.submit(fn("doze"), 10 * WAIT_S, timeout_s=0.3)
        assert client.submit(fn("block"), 1.2, timeout_s=10 * WAIT_S).result(WAIT_S) is None
        assert "timed out" in str(limited.exception(WAIT_S))


def test_a_result_that_the_program_can_name_outlasts_its_future(client: Client) -> None:
    sizes = [2000, 2000, 200_000, 200_000, 200_000]
    futures = [client.submit("numpy:ones", size, key="kept array" * (n == 3)) for n, size in enumerate(sizes)]
    client.gather(futures, WAIT_S)
    *kept, dropped = (future.name if n in (1, 2) else name_of(future.id) for n, future in enumerate(futures))
    del futures
    wait_for(lambda: dropped not in [row["id"] for row in client.ask("tasks", "done")], "one result is deleted", WAIT_S)
    assert "without a `key`" in str(client.follow([dropped])[0].exception(WAIT_S))
    for _ in range(2):  # to drop a followed Future deletes nothing, either
        assert [future.result(WAIT_S).sum() for future in client.follow(kept)] == sizes[:4]


def test_the_followed_future_of_an_ended_task_is_done_at_once(client: Client) -> None:
    future = client.submit(fn("add"), 1, 2)
    future.result(WAIT_S)
    assert all(client.follow([future.name])[0].done() for _ in range(20))


def test_one_name_in_place_of_a_list_is_refused(client: Client) -> None:
    for method in (client.follow, client.cancel, client.retry):
        with pytest.raises(UserError, match=r"write \['63-2'\]"):
            method("63-2")


def test_a_key_of_another_function_is_refused(client: Client) -> None:
    first = client.submit(fn("add"), 4, 6, key="doc-7")
    with pytest.raises(TaskFailed, match="calls another function, .*calls.py:add; use another key"):
        client.submit("math:gcd", 4, 6, key="doc-7").result(WAIT_S)
    assert client.submit("math:gcd", 4, 6, key="doc-7", queue="second stage").result(WAIT_S) == 2
    assert client.submit("scripts.calls:add", 0, 0, key="doc-7").result(WAIT_S) == first.result(WAIT_S) == 10


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("images.tasks:process", "audio.tasks:process"),
        ("tasks:process", "audio.tasks:process"),
        ("/srv/images/tasks.py:process", "audio.tasks:process"),
        ("/srv/images/tasks.py:process", "/srv/audio/tasks.py:process"),
    ],
)
def test_a_key_of_a_function_with_the_same_name_in_another_package_is_refused(client: Client, one: str, other: str) -> None:
    first = client.submit(one, key=one + other, delay_s=1e6)
    with pytest.raises(TaskFailed, match="calls another function"):
        client.submit(other, key=one + other).result(WAIT_S)
    client.cancel([first.name])


def test_the_attempts_of_a_dead_task_include_the_last_one(client: Client) -> None:
    failed = client.submit("math:sqrt", -1, retries=2, backoff_s=0.01)
    never_run = client.submit("math:sqrt", failed)
    assert never_run.exception(WAIT_S) is not None
    assert [client.ask("task", future.name)["attempts"] for future in (failed, never_run)] == [3, 0]
