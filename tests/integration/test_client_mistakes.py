"""Ordinary mistakes with a pool's client are refused or reported. None of them loses work silently, or hangs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.processes import descendants
from chaos.waiting import wait_for, wait_printed
from plesio.errors import TaskFailed, UserError
from plesio.pool.address import running_pool
from plesio.pool.client import Client

WAIT_S = 120.0
NEVER = 2e9  # the pool refuses this delay_s
YEARLY = "0 3 1 1 *"
MODULE = """
import os
import plesio
import its_neighbour

kept = {}

def client(keep):
    if keep and "client" not in kept:
        kept["client"] = plesio.connect()
    return kept["client"] if keep else plesio.connect()

def takes(name, fails, keep=False):
    pool = client(keep)
    pool.lock(name).acquire()
    pool.queue(name).get()
    if fails:
        raise ValueError

@plesio.task(run="thread")
def takes_in_thread(name, fails, keep=False):
    takes(name, fails, keep)

async def takes_in_coroutine(name, fails, keep=False):
    pool = client(keep)
    await pool.lock(name).acquire_async()
    await pool.queue(name).get_async()
    if fails:
        raise ValueError

def keeps(name):
    kept[name] = plesio.connect().lock(name).acquire()

@plesio.task(run="thread")
def holds_until(name):
    pool = client(True)
    with pool.lock(name):
        pool.event(name + " held").set()
        pool.event(name + " go").wait()
    pool.event(name + " released").set()

def moves():
    os.chdir("/")

async def moves_in_coroutine():
    os.chdir("/")

def submits_refused(how):
    future = plesio.connect().submit(abs, 1, delay_s=2e9)
    if how == "reads":
        future.exception()
    if how == "flushes":
        try:
            plesio.connect().flush()
        except plesio.errors.TaskFailed as error:
            return error.kind

def forgets_await():
    return moves_in_coroutine()

def yields():
    yield 1

def returns_future():
    return plesio.connect().submit(abs, 1)
"""


def needs_one(x: object) -> None:
    pass


def without_wraps(function: Callable[[], None]) -> Callable[[], None]:
    def wrapper() -> None:
        function()

    return wrapper


@without_wraps
def decorated() -> None:
    pass


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("mistakes")
    (folder / "careless.py").write_text(MODULE)
    (folder / "its_neighbour.py").touch()
    return folder


@pytest.fixture(scope="module")
def pool(folder: Path) -> Iterator[None]:
    with contextlib.closing(plesio.connect(folder=folder / "pool", workers=1)):
        yield


@pytest.fixture
def client(pool: None, folder: Path) -> Iterator[Client]:
    with contextlib.closing(plesio.connect(folder=folder / "pool")) as client:
        yield client


@pytest.fixture
def run(client: Client, folder: Path) -> Callable[..., plesio.Future]:
    return lambda name, *args, **options: client.submit(f"{folder}/careless.py:{name}", *args, **options)


@pytest.mark.usefixtures("pool")
def test_a_program_that_connects_for_each_request_and_never_closes_is_warned_once(folder: Path) -> None:
    code = "import plesio\nfor _ in range(60):\n    plesio.connect(folder='pool'){}"
    for end, warnings in (("", 1), (".close()", 0)):
        command = [sys.executable, "-c", code.format(end)]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=True)
        assert done.stderr.count("open clients") == warnings


def test_flush_raises_an_unread_refusal_once_so_that_the_message_is_not_acked(client: Client) -> None:
    orders = client.queue("orders")
    orders.put(7)
    with pytest.raises(TaskFailed, match="calls another function"), orders.get(WAIT_S):
        client.submit("math:factorial", 7, key="order-7")
        client.submit("math:sqrt", 7, key="order-7")
        orders.put(8, delay_s=NEVER)
        client.flush(WAIT_S)
    client.flush(WAIT_S)
    assert orders.get(WAIT_S).attempts == 1


def test_a_refusal_that_the_program_has_read_is_not_reported_again(
    client: Client, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plesio.pool.client.refusals.NOTICE_S", 10 * WAIT_S)  # this process may stall before it reads
    assert client.submit(abs, 1, delay_s=NEVER).exception(WAIT_S) is not None
    with pytest.raises(TaskFailed):
        client.queue("never").put_many([1, 2], priority=10**6)
    with pytest.raises(TaskFailed):
        list(client.map(abs, range(50), delay_s=NEVER))
    client.flush(WAIT_S)
    client.close()
    assert "refused" not in capsys.readouterr().err


def test_the_flush_of_another_thread_does_not_hide_a_refusal_from_its_submitter(client: Client) -> None:
    client.submit(abs, 1, delay_s=NEVER)
    with ThreadPoolExecutor(1) as other:
        assert isinstance(other.submit(client.flush, WAIT_S).exception(), TaskFailed)
        other.submit(client.flush, WAIT_S).result()
    with pytest.raises(TaskFailed, match="delay_s"):
        client.flush(WAIT_S)


def test_a_program_that_never_flushes_is_told_of_a_refusal(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    client.queue("late").put(1, delay_s=NEVER)
    wait_printed("the pool refused a message for queue 'late'")
    client.submit("math:sqrt", 1, delay_s=NEVER)
    client.shutdown()
    assert "the pool refused a task of math:sqrt" in capsys.readouterr().err


def test_a_task_fails_if_it_has_not_read_the_refusal_of_its_child(run: Callable[..., plesio.Future]) -> None:
    with pytest.raises(TaskFailed, match="did not store .* delay_s"):
        run("submits_refused", "ignores").result(WAIT_S)
    assert run("submits_refused", "reads").result(WAIT_S) is None
    assert run("submits_refused", "flushes").result(WAIT_S) == "refused"


def test_map_and_reduce_refuse_one_key_for_all_their_tasks(client: Client) -> None:
    with pytest.raises(UserError, match="remove the key"):
        client.map(abs, [1, 2], key="nightly")
    with pytest.raises(UserError, match="remove the key"):
        client.reduce(abs, [1, 2], combine=max, key="nightly")


def test_a_callback_that_waits_for_the_pool_is_refused_and_changes_nothing(client: Client) -> None:
    held, outcomes = client.lock("callback").acquire(), queue.Queue[object]()
    calls: list[Callable[[], object]] = [
        lambda: client.ask("counts"), lambda: client.counter("done").add(1), held.release, client.queue("in").get,
        lambda: client.queue("out").put(1).result(), lambda: (client.submit(abs, 1), client.flush()),
    ]  # fmt: skip

    def callback(_: object) -> None:
        for call in calls:
            try:
                outcomes.put(call())
            except Exception as error:
                outcomes.put(error)

    future = client.submit(abs, 1, delay_s=3600)
    future.add_done_callback(callback)
    future.cancel()
    for _ in calls:
        error = outcomes.get(timeout=WAIT_S)
        assert isinstance(error, UserError) and "another thread" in str(error)
    assert client.counter("done").get() == 0
    held.release()


@pytest.mark.parametrize("ended", [False, True])
@pytest.mark.usefixtures("capsys")
def test_an_async_callback_is_refused_because_it_would_never_run(client: Client, ended: bool) -> None:
    async def callback(_: object) -> None:
        pass

    future = client.submit(abs, 1, delay_s=0 if ended else 3600)
    if ended:
        future.result(WAIT_S)
    with pytest.raises(UserError, match="a callback uses `async def`"):
        future.add_done_callback(callback)
    if ended:  # only its call shows that this function returns a coroutine
        with pytest.raises(UserError, match="a callback uses `async def`"):
            future.add_done_callback(lambda done: callback(done))
    else:
        future.add_done_callback(lambda done: callback(done))
        future.cancel()
        wait_printed("a callback uses `async def`")


@pytest.mark.parametrize("function", ["takes", "takes_in_thread", "takes_in_coroutine"])
@pytest.mark.parametrize(("fails", "keep"), [(True, False), (True, True), (False, False)])
def test_the_end_of_a_task_frees_its_lock_and_its_message(
    client: Client, run: Callable[..., plesio.Future], function: str, fails: bool, keep: bool
) -> None:
    name = f"{function}-{fails}-{keep}"
    client.queue(name).put("order").result(WAIT_S)
    assert isinstance(run(function, name, fails, keep).exception(WAIT_S), ValueError if fails else type(None))
    client.lock(name).acquire(WAIT_S)
    assert client.queue(name).get(WAIT_S).value == "order"


def test_a_lock_that_a_task_keeps_in_a_global_stays_held(client: Client, run: Callable[..., plesio.Future]) -> None:
    client.queue("other").put(1)
    on_one_slot = [run("keeps", "leader"), run("takes", "other", True)]
    assert [type(future.exception(WAIT_S)).__name__ for future in on_one_slot] == ["NoneType", "ValueError"]
    with pytest.raises(TimeoutError):
        client.lock("leader").acquire(0)


def test_a_thread_keeps_its_lock_while_it_runs_on_after_its_task_was_cancelled(
    client: Client, run: Callable[..., plesio.Future]
) -> None:
    future = run("holds_until", "slow")
    assert client.event("slow held").wait(WAIT_S)
    future.cancel()
    future.exception(WAIT_S)
    client.queue("beside").put(1)
    assert isinstance(run("takes_in_thread", "beside", True, True).exception(WAIT_S), ValueError)
    client.event("slow go").set()
    assert client.event("slow released").wait(WAIT_S)  # a lost lock would have raised LeaseLost before


@pytest.mark.parametrize("function", ["moves", "moves_in_coroutine"])
def test_the_working_folder_of_one_task_does_not_stay_for_the_next(
    client: Client, run: Callable[..., plesio.Future], function: str
) -> None:
    run(function).result(WAIT_S)
    assert client.submit("os:getcwd").result(WAIT_S) != "/"


@pytest.mark.parametrize(
    ("call", "options", "reason"),
    [
        ((needs_one,), {}, "missing a required argument: 'x'"),
        ((needs_one, 1), {"retrys": 1}, "did you mean 'retries'"),
        ((needs_one, 1), {"priority": 10**6}, "priority 1000000 is not allowed"),
        ((needs_one, threading.Event()), {}, "cannot be sent"),
        (("math:sqrtt", 1), {}, "did you mean 'sqrt'"),
    ],
)
def test_schedule_refuses_a_call_that_cannot_work(client: Client, call: Any, options: Any, reason: str) -> None:
    with pytest.raises(UserError, match=reason):
        client.schedule(*call, cron=YEARLY, **options)


def test_a_worker_checks_a_scheduled_name_that_the_program_has_not_imported(
    client: Client, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client.submit(abs, 1).result(WAIT_S)  # the worker then no longer looks for modules in `folder`
    client.schedule(f"{folder}/careless.py:keeps", cron=YEARLY)
    wait_printed("missing a required argument: 'name'")


@pytest.mark.usefixtures("capsys")
def test_a_schedule_says_that_it_waits_for_a_slow_task(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.pool.client.periodic.SLOW_S", 0.0)
    schedule = client.schedule(abs, 1, every_s=0.05, delay_s=3600)
    wait_printed("is skipped until task")
    schedule.stop()
    assert schedule.latest is not None and schedule.latest.cancel()


def test_a_program_that_ends_before_the_first_start_of_its_schedule_is_told(pool: None, folder: Path) -> None:
    program = f"""import plesio
client = plesio.connect(folder="pool")
client.schedule(abs, 1, cron={YEARLY!r}).stop()
client.schedule(max, 1, 2, cron={YEARLY!r})
"""
    ended = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, timeout=WAIT_S)
    assert ended.stderr.count("wait()") == 1 and "builtins:max" in ended.stderr


@pytest.mark.parametrize(
    ("function", "mend"),
    [("forgets_await", "await it"), ("yields", "list"), ("returns_future", r"result\(\)"), ("kepps", "mean 'keeps'")],
)
def test_a_wrong_task_names_its_mend(run: Callable[..., plesio.Future], function: str, mend: str) -> None:
    with pytest.raises(TaskFailed, match=mend):
        run(function).result(WAIT_S)


def test_wrong_uses_of_a_client_name_their_mend(client: Client) -> None:
    client.queue("dicts").put({"id": 1})
    mistakes: dict[str, Callable[[], object]] = {
        "without http://": lambda: plesio.connect("http://127.0.0.1:1"),
        "functools.wraps": lambda: client.submit(decorated),
        r"is_set\(\)": lambda: bool(client.event("unset")),
        r"\.write\(\)": lambda: contextlib.ExitStack().enter_context(client.rwlock("x")),
        r"message\.value": lambda: client.queue("dicts").get(WAIT_S)["id"],
        "folder=": lambda: plesio.connect("runs/pool"),
        "workers=": lambda: plesio.connect(4),
        r"every_s is .*total_seconds": lambda: client.schedule("math:gcd", every_s=timedelta(seconds=1)),
        "cron, which is a text": lambda: client.schedule("math:gcd", cron=5),
        r"key=str\(": lambda: client.submit("math:gcd", key=17),
        "also a parameter of nsmallest": lambda: client.submit("heapq:nsmallest", 1, [1], key="k"),
        "send one value with put": lambda: client.queue("letters").put_many("hello"),
        r"future\.name": lambda: client.cancel([client.submit("math:gcd")]),
        r"list\(client\.map": lambda: client.gather(client.map("math:gcd", [1])),
    }
    for mend, mistake in mistakes.items():
        with pytest.raises(UserError, match=mend):
            mistake()


def test_an_empty_queue_is_true(client: Client) -> None:
    assert client.queue("empty") and len(client.queue("empty")) == 0


def test_a_key_from_an_earlier_pool_gives_no_task_of_a_new_pool(tmp_path: Path) -> None:
    names = []
    for user, other in (("alice", "bob"), ("bob", "alice")):
        with plesio.connect(folder=tmp_path / user, workers=1) as client:
            names.append(client.submit("builtins:str", user, key=user, queue="jobs").name)
            assert client.follow_key(user, "jobs").result(WAIT_S) == user
            assert client.follow_key(other, "jobs") is None
    assert names[0] == names[1], "the docs say that a new pool uses the same names"


@pytest.mark.parametrize("command", ["pause", "resume"])
def test_a_misspelt_queue_is_not_created(client: Client, folder: Path, typed_in: Callable[..., Any], command: str) -> None:
    typed_in(folder, "queue", command, "uplods", "--dir", "pool", code=2)
    assert "uplods" not in [row["name"] for row in client.ask("queues")]


def test_plesio_submit_prints_a_refusal_as_json(pool: None, folder: Path, typed_in: Callable[..., Any]) -> None:
    words = ("submit", "--dir", "pool", "--delay-s", str(NEVER), "--wait", "--json", "math:sqrt", "1")
    assert typed_in(folder, *words, code=1) == ""  # the output is on stdout


def send(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def test_if_a_pool_has_lost_its_journal_flush_raises_and_a_consumer_keeps_waiting(tmp_path: Path) -> None:
    with plesio.connect(folder=tmp_path, workers=1):  # so that the next client's number is not the first one
        client = plesio.connect(folder=tmp_path)
    with ThreadPoolExecutor() as threads, contextlib.closing(client):
        waiting = threads.submit(asyncio.run, client.queue("later").get_async())
        wait_for(lambda: client._connection.consumer.is_awaited, "the coroutine waits", WAIT_S)
        host = running_pool(tmp_path).pid
        group = [host, *descendants(host)]
        send(group, signal.SIGSTOP)
        client.queue("orders").put(1)
        with pytest.raises(TimeoutError, match="check that the pool runs at"):
            client.flush(0.01)
        for file in tmp_path.glob("journal*"):
            file.unlink()
        send(group[::-1], signal.SIGKILL)
        with pytest.raises(TaskFailed, match="no longer knows"):
            client.flush(WAIT_S)
        client.queue("later").put(2)
        assert waiting.result(WAIT_S).value == 2


def test_tasks_of_an_embedded_pool_do_not_get_a_databases_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLESIO_STORE", "postgresql://user:secret@db/pool")
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        assert client.submit("os:getenv", "PLESIO_STORE").result(WAIT_S) is None
