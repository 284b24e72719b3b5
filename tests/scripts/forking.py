"""Uses one client in a process and in its forks. Arguments: the pool's folder, and the name of a function below."""

import _thread
import concurrent.futures
import multiprocessing
import os
import sys
import threading
import warnings
from collections.abc import Callable

import pytest

import plesio
from plesio.errors import UserError

WAIT_S = 100.0
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python 3.12 warns of what this script does
forks = multiprocessing.get_context("fork")


def in_process(function: Callable[[], object]) -> None:
    """Call the function in a child of multiprocessing, which ends without `atexit`."""
    child = forks.Process(target=function)
    child.start()
    child.join(WAIT_S)
    child.kill()
    assert child.exitcode == 0


def own_results() -> None:
    counter, lock = client.counter("forks"), client.lock("forks")

    def child() -> None:
        with lock:
            counter.add()
        assert client.submit(str, "alice").result(WAIT_S) == "alice"

    in_process(child)
    assert client.submit(str, "bob").result(WAIT_S) == "bob" and counter.add() == 2


def send(number: int) -> None:
    for part in range(20):
        client.queue("sent").put(20 * number + part)


def all_messages() -> None:
    def with_own_client() -> None:
        queue = plesio.connect(folder=sys.argv[1]).queue("sent")
        for number in range(20, 40):
            queue.put(number)

    in_process(lambda: send(0))
    in_process(with_own_client)
    with forks.Pool(2) as pool:  # the end of the block kills the processes
        pool.map_async(send, range(2, 6)).get(WAIT_S)
    assert sorted(client.queue("sent").drain()) == list(range(120))
    queue = client.queue("full", capacity=1)
    queue.put(0).result(WAIT_S)
    child = forks.Process(target=lambda: (queue.put(1), os._exit(0)), daemon=True)
    child.start()
    child.join(1.0)  # a child that does not wait for room ends now, and loses its message
    for expected in (0, 1):
        with queue.get(WAIT_S) as value:
            assert value == expected


def work_of_the_parent() -> None:
    client.set_queue("later", paused=True)
    pending, results = client.submit(abs, -1, queue="later"), client.map(abs, [1, 2, 3], window=1, queue="later")
    ended = client.put(-5)
    ended.result(WAIT_S)
    queue, lock = client.queue("held"), client.lock("held")
    queue.put("x")
    message, held = queue.get(WAIT_S), lock.acquire()
    assert message is not None
    if (pid := os.fork()) == 0:
        assert concurrent.futures.wait([pending], 0).done
        for use in (
            lambda: pending.result(0), lambda: client.submit(abs, pending), lambda: next(results), message.ack,
            lambda: queue.ack_many([message]), held.release, held.check, lock.release,
            lambda: client.counter("fenced").add(fence=held),
        ):  # fmt: skip
            with pytest.raises(UserError, match="belongs to the parent process"):
                use()
        assert client.submit(abs, ended).result(WAIT_S) == 5
        with message:
            sys.exit(0)  # also closes the client
    assert os.waitpid(pid, 0)[1] == 0
    held.check()
    assert client.ask("task", pending.name)["state"] == "ready" and len(queue) == 0
    client.set_queue("later", paused=False)
    assert pending.result(WAIT_S) == 1 and list(results) == [1, 2, 3]
    message.ack(wait=True)


def with_joblib() -> None:
    import joblib

    from plesio.integrations.joblib import PoolBackend

    def negated(number: int) -> list[int]:
        return joblib.Parallel(n_jobs=2)([joblib.delayed(int.__neg__)(number)])

    with joblib.parallel_config(PoolBackend(client)):
        assert negated(1) == [-1]
        if (pid := os.fork()) == 0:
            sys.exit(negated(2) != [-2])
        assert negated(3) == [-3] and os.waitpid(pid, 0)[1] == 0 and negated(4) == [-4]


def with_greenlets() -> None:
    def child() -> None:
        threading.get_ident = lambda: _thread.get_ident()  # gevent's patch also puts its own function here
        for use in (lambda: client.submit(abs, -1), client.counter("greenlets").add, lambda: client.queue("q").get(0)):
            with pytest.raises(UserError, match="without --preload"):
                use()
        with plesio.connect(folder=sys.argv[1]) as own:
            assert own.submit(abs, -1).result(WAIT_S) == 1

    in_process(child)


def fork_in_task() -> int:
    with plesio.connect() as inner:
        counter = inner.counter("in a task")
        in_process(counter.add)
        return counter.add()


def in_a_task() -> None:
    assert client.submit(fork_in_task).result(WAIT_S) == 2


if __name__ == "__main__":
    with plesio.connect(folder=sys.argv[1]) as client:
        globals()[sys.argv[2]]()
