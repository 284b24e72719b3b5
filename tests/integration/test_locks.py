"""Locks, semaphores, counters, barriers and events, with real processes."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from itertools import count, takewhile
from pathlib import Path
from typing import Any

import pytest

from chaos import locks
from chaos.pool_processes import PoolProcesses
from chaos.waiting import wait_for
from plesio.errors import LeaseLost, UserError, WireError, WouldDeadlock
from plesio.pool.client import Client
from plesio.pool.client.counters import Barrier
from plesio.pool.client.locks import HeldLock, Lock
from tests.pages import blocks

WAIT_S = 150.0
HOLDER = """
import sys
from pathlib import Path
from plesio.errors import LeaseLost
from plesio.pool.client.client import open_client
from plesio.pool.client.dial import Address

port, token, name = sys.argv[1:]
client = open_client(Address("127.0.0.1", int(port), token))
held = client.lock(name).acquire()
print(held.token, flush=True)
for word in sys.stdin:
    try:
        if word == "check\\n":
            held.check()
        elif word == "add\\n":
            client.counter(name).add(1, fence=held)
        elif word == "put\\n":
            client.counter(name).compare_and_set(0, 100, fence=held)
        elif word == "release\\n":
            held.release()
        print("done", flush=True)
    except LeaseLost:
        print("lost", flush=True)
"""
SCHEDULER = """
import sys, types
from plesio.pool.client.client import open_client
from plesio.pool.client.dial import Address

client = open_client(Address("127.0.0.1", int(sys.argv[1]), sys.argv[2]))
jobs = types.SimpleNamespace(convert="math:sqrt")
schedule = client.schedule
client.schedule = lambda *args, **options: (schedule(*args, **options), open(sys.argv[3], "w").close())[0]
"""


class Holder:
    """Another process that holds a lock and runs the commands that it is sent."""

    def __init__(self, crew: PoolProcesses, name: str) -> None:
        words = [sys.executable, "-c", HOLDER, str(crew.port), crew.token, name]
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.token = int(self._heard())

    def ask(self, word: str) -> str:
        assert self.process.stdin is not None
        self.process.stdin.write(word + "\n")
        self.process.stdin.flush()
        return self._heard()

    def _heard(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def __enter__(self) -> Holder:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.kill()
        self.process.communicate()


@pytest.fixture(scope="module")
def crew(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoolProcesses]:
    with PoolProcesses(tmp_path_factory.mktemp("pool")) as crew:
        yield crew


@pytest.fixture
def client(crew: PoolProcesses) -> Iterator[Client]:
    with crew.client() as client:
        yield client


def in_thread(work: Callable[[], object]) -> Callable[[], object]:
    """Run `work` in a thread. Return a function that waits for it and returns its result or exception."""
    got: list[object] = []

    def run() -> None:
        try:
            got.append(work())
        except Exception as error:
            got.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()

    def result() -> object:
        thread.join(WAIT_S)
        assert got, "the thread did not end"
        return got[0]

    return result


def waiting(client: Client, name: str) -> int:
    return sum(len(row["waiting"]) for row in client.ask("locks") if row["name"] == name)


def test_threads_of_a_program_exclude_each_other(client: Client) -> None:
    inside, most, lock = [0], [0], client.lock("threads")

    def work() -> None:
        for _ in range(20):
            with lock:
                inside[0] += 1
                most[0] = max(most[0], inside[0])
                inside[0] -= 1

    for result in [in_thread(work) for _ in range(4)]:
        assert result() is None
    assert most == [1]


def test_a_lock_is_granted_in_the_order_of_requests_with_growing_tokens(client: Client, crew: PoolProcesses) -> None:
    first = client.lock("order").acquire()
    with crew.client() as other:
        order: list[str] = []

        def work(who: Client, name: str) -> int:
            with who.lock("order") as held:
                order.append(name)
                return held.token

        results = []
        for i, who in enumerate((other, client, other)):
            results.append(in_thread(lambda who=who, i=i: work(who, str(i))))
            wait_for(lambda i=i: waiting(client, "order") == i + 1, "the request waits")
        first.release()
        tokens = [result() for result in results]
    assert order == ["0", "1", "2"] and [first.token, *tokens] == sorted([first.token, *tokens])


def test_a_timeout_ends_the_wait_for_a_held_lock(client: Client) -> None:
    with client.lock("busy"):
        for timeout in (0, 0.05):
            result = in_thread(lambda timeout=timeout: client.lock("busy").acquire(timeout))()
            assert isinstance(result, TimeoutError) and "lock 'busy'" in str(result)
        assert waiting(client, "busy") == 0
    client.lock("busy").acquire(0).release()


def test_an_acquire_that_does_not_block_works_as_in_threading(client: Client) -> None:
    lock = client.lock("try")
    assert lock.acquire(blocking=False)
    assert lock.acquire(blocking=False) is False and lock.acquire(False) is False  # type: ignore[comparison-overlap]
    assert asyncio.run(lock.acquire_async(blocking=False)) is False and waiting(client, "try") == 0
    with pytest.raises(WouldDeadlock):  # True does not mean a timeout of one second
        lock.acquire(True)
    with pytest.raises(UserError, match="takes no timeout"):
        lock.acquire(timeout=1, blocking=False)
    lock.release()


def test_readers_share_a_lock_and_a_waiting_writer_precedes_later_readers(client: Client) -> None:
    lock = client.rwlock("rw")
    reads = [in_thread(lambda: lock.read().acquire()), in_thread(lambda: lock.read().acquire())]
    held = [result() for result in reads]
    write = in_thread(lambda: lock.write().acquire())
    wait_for(lambda: waiting(client, "rw") == 1, "the writer waits")
    late = in_thread(lambda: lock.read().acquire())
    wait_for(lambda: waiting(client, "rw") == 2, "the reader waits behind it")
    for one in held:
        assert isinstance(one, HeldLock)
        one.release()
    writer = write()
    assert isinstance(writer, HeldLock) and waiting(client, "rw") == 1
    writer.release()
    reader = late()
    assert isinstance(reader, HeldLock)
    reader.release()


def test_a_semaphore_admits_as_many_holders_as_its_limit(client: Client) -> None:
    parts = client.semaphore("parts", 2)
    with parts, parts:
        assert isinstance(in_thread(lambda: client.semaphore("parts", 2).acquire(0))(), TimeoutError)
        with pytest.raises(UserError, match="limit of 2"):
            client.semaphore("parts", 3).acquire()
    client.semaphore("parts", 3).acquire().release()


def test_each_change_of_a_counter_happens_once(client: Client) -> None:
    counter = client.counter("n")
    for result in [in_thread(lambda: [counter.add() for _ in range(50)]) for _ in range(4)]:
        result()
    assert counter.get() == 200 and counter.compare_and_set(200, 7) and not counter.compare_and_set(200, 8)
    assert counter.add(-7) == 0
    with pytest.raises(UserError, match="the limit is"):
        counter.add(1 << 62)
        counter.add(1)


def test_a_counter_cannot_be_mistaken_for_its_value(client: Client) -> None:
    with pytest.raises(UserError, match=r"compare counter\.get"):
        assert client.counter("new") == 0


def test_all_parties_leave_a_barrier_together(client: Client, crew: PoolProcesses) -> None:
    with crew.client() as other:
        for generation in range(3):
            first = in_thread(lambda: client.barrier("bar", 2).wait(WAIT_S))
            assert other.barrier("bar", 2).wait(WAIT_S) == generation == first()
    with pytest.raises(TimeoutError):
        client.barrier("bar", 2).wait(0.05)
    assert waiting(client, "bar") == 0


def test_a_barrier_counts_a_thread_if_and_only_if_its_wait_succeeds(client: Client, crew: PoolProcesses) -> None:
    def times(passed: list[int]) -> Iterator[int]:
        """Yield 150 numbers, and more until the two threads have met once. Both know when they have."""
        until_s = time.monotonic() + WAIT_S
        return takewhile(lambda i: i < 150 or (not passed and time.monotonic() < until_s), count())

    def visit(barrier: Barrier) -> list[int]:
        passed: list[int] = []
        for i in times(passed):
            with contextlib.suppress(TimeoutError):
                passed.append(barrier.wait(0.0002 * (i % 5 + 1)))
        return passed

    async def visit_async(barrier: Barrier) -> list[int]:
        passed: list[int] = []
        for i in times(passed):
            with contextlib.suppress(TimeoutError):
                passed.append(await barrier.wait_async(0.0002 * (i % 5 + 1)))
        return passed

    with crew.client() as other:
        for name, work in (("hasty", visit), ("looped", lambda barrier: asyncio.run(visit_async(barrier)))):
            first = in_thread(lambda name=name, work=work: work(client.barrier(name, 2)))  # type: ignore[misc]
            assert visit(other.barrier(name, 2)) == first() != []
    assert waiting(client, "hasty") == waiting(client, "looped") == 0


def test_an_event_wakes_all_waiting_threads(client: Client) -> None:
    event = client.event("go")
    assert not event.is_set() and not event.wait(0) and not event.wait(0.05)
    results = [in_thread(lambda: client.event("go").wait(WAIT_S)) for _ in range(3)]
    wait_for(lambda: waiting(client, "go") == 3, "all of them wait")
    event.set()
    assert [result() for result in results] == [True] * 3 and event.wait(0) and event.is_set()
    event.clear()
    assert not event.wait(0)


def test_an_event_loop_is_not_blocked_while_it_waits(client: Client) -> None:
    inside = 0

    async def work(lock: Lock) -> int:
        nonlocal inside
        async with lock as held:
            await held.check_async()
            inside += 1
            assert inside == 1
            await asyncio.sleep(0)
            inside -= 1
            return await client.counter("loop").add_async(1, fence=held)

    async def main() -> None:
        values = await asyncio.gather(*(work(client.lock("loop")) for _ in range(10)))
        assert sorted(values) == list(range(1, 11)) and await client.counter("loop").get_async() == 10
        assert await client.counter("loop").compare_and_set_async(10, 11)
        waits = [client.barrier("loop", 2).wait_async() for _ in range(2)]
        assert await asyncio.gather(*waits) == [0, 0]
        event = client.event("loop")
        waiter = asyncio.create_task(event.wait_async())
        assert not await event.wait_async(0.02)
        await event.set_async()
        assert await asyncio.wait_for(waiter, WAIT_S) and await event.is_set_async()
        await event.clear_async()

    asyncio.run(main())


def test_a_cancelled_event_loop_task_holds_no_lock_and_waits_for_none(client: Client) -> None:
    async def main() -> None:
        lock = client.lock("cancelled")
        held = await lock.acquire_async()
        waiter = asyncio.create_task(lock.acquire_async())
        await asyncio.to_thread(wait_for, lambda: waiting(client, "cancelled") == 1, "the request waits")
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter
        await held.release_async()
        await (await lock.acquire_async(WAIT_S)).release_async()

    for _ in range(3):
        asyncio.run(main())


def test_a_request_that_would_deadlock_is_refused_with_the_whole_cycle(client: Client, crew: PoolProcesses) -> None:
    def crossing() -> None:
        with client.lock("a"), client.rwlock("b").write():
            pass

    with crew.client() as other:
        read = other.rwlock("b").read().acquire()
        thread = in_thread(crossing)
        wait_for(lambda: waiting(client, "b") == 1, "the other thread holds a and waits for b")
        with pytest.raises(WouldDeadlock, match=r"for lock 'a', which .* holds; .* for rwlock 'b', which .*MainThread"):
            other.lock("a").acquire()
        assert isinstance(in_thread(lambda: other.lock("a").acquire(0.05))(), TimeoutError)  # another thread may
        read.release()
        assert thread() is None


def test_coroutines_that_share_a_lock_with_a_plain_with_are_told_to_use_async_with(client: Client) -> None:
    async def handle() -> None:
        with client.lock("handlers"):
            await asyncio.sleep(0)

    async def main() -> None:
        await asyncio.gather(handle(), handle())

    with pytest.raises(WouldDeadlock, match="write `async with`"):
        asyncio.run(main())


def test_a_thread_cannot_wait_for_a_lock_that_it_holds(client: Client) -> None:
    lock = client.rwlock("mine")
    with lock.read(), pytest.raises(WouldDeadlock, match=r"'mine', which client .* holds"):
        lock.write().acquire()
    with client.lock("mine") as held, pytest.raises(WouldDeadlock):
        client.lock("mine").acquire()
    with pytest.raises(UserError, match="already"):
        held.release()
    with pytest.raises(UserError, match="does not hold"):
        client.lock("mine").release()


def test_the_token_of_a_suspended_holder_is_refused_after_its_lease_ended(client: Client, crew: PoolProcesses) -> None:
    with Holder(crew, "paused") as holder:
        assert holder.ask("check") == "done" and holder.ask("add") == "done"
        holder.process.send_signal(signal.SIGSTOP)
        with client.lock("paused") as held:
            assert held.token > holder.token
            assert client.counter("paused").compare_and_set(1, 0, fence=held)
            holder.process.send_signal(signal.SIGCONT)
            assert [holder.ask(word) for word in ("check", "add", "put", "release")] == ["lost"] * 4
            held.check()
        assert client.counter("paused").get() == 0


def test_the_lock_of_a_killed_process_goes_to_the_next_request(client: Client, crew: PoolProcesses) -> None:
    with Holder(crew, "killed") as holder:
        waiter = in_thread(lambda: client.lock("killed").acquire())
        wait_for(lambda: waiting(client, "killed") == 1, "the request waits")
        holder.process.kill()
        held = waiter()
        assert isinstance(held, HeldLock) and held.token > holder.token
        held.release()


def test_locks_values_and_requests_survive_a_killed_coordinator(client: Client, crew: PoolProcesses) -> None:
    client.counter("kept").add(41)
    client.event("kept").set()
    lock = client.lock("kept")
    held = lock.acquire()
    waiter = in_thread(lambda: client.lock("kept").acquire())
    wait_for(lambda: waiting(client, "kept") == 1, "the request waits")
    crew.kill_coordinator()
    held.check()
    assert client.counter("kept").add() == 42 and client.event("kept").wait(0)
    wait_for(lambda: waiting(client, "kept") == 1, "the request waits again")
    crew.kill_coordinator()
    held.release()
    after = waiter()
    assert isinstance(after, HeldLock) and after.token > held.token
    after.release()


def test_waits_for_barriers_and_events_survive_a_killed_coordinator(client: Client, crew: PoolProcesses) -> None:
    party = in_thread(lambda: client.barrier("again", 2).wait(WAIT_S))
    waiter = in_thread(lambda: client.event("again").wait(WAIT_S))
    wait_for(lambda: waiting(client, "again") == 2, "all of them wait")
    crew.kill_coordinator()
    with crew.client() as other:
        assert other.barrier("again", 2).wait(WAIT_S) == 0 == party()
        other.event("again").set()
    assert waiter() is True


def test_waits_for_a_lock_end_with_an_error_when_the_client_closes(client: Client, crew: PoolProcesses) -> None:
    other = crew.client()
    with client.lock("never"):
        waiter = in_thread(lambda: other.lock("never").acquire())
        looped = in_thread(lambda: asyncio.run(other.lock("never").acquire_async()))
        wait_for(lambda: waiting(client, "never") == 2, "all of them wait")
        other.close()
        for result in (waiter(), looped()):
            assert isinstance(result, WireError) and "closed" in str(result)


def test_closing_a_client_hands_no_lock_to_its_own_waiting_threads(client: Client, crew: PoolProcesses) -> None:
    for name in map(str, range(10)):
        other = crew.client()
        other.lock(name).acquire()
        waiter = in_thread(other.lock(name).acquire)
        wait_for(lambda: waiting(client, name) == 1, "the thread waits")  # noqa: B023
        other.close()
        assert isinstance(result := waiter(), WireError) and "closed" in str(result)
        client.lock(name).acquire(60).release()


def test_a_lock_that_is_granted_just_after_a_timeout_is_released(client: Client) -> None:
    def work() -> None:
        for i in range(100):
            with contextlib.suppress(TimeoutError):
                client.lock("crossing").acquire(0.0002 * (i % 5 + 1)).release()

    for result in [in_thread(work) for _ in range(4)]:
        assert result() is None
    with client.lock("crossing"):
        assert waiting(client, "crossing") == 0


def test_a_client_releases_its_locks_when_it_closes(client: Client, crew: PoolProcesses) -> None:
    other = crew.client()
    other.lock("closed").acquire()
    other.close()
    client.lock("closed").acquire(0).release()


def test_a_with_block_raises_if_its_lock_was_lost(crew: PoolProcesses) -> None:
    with crew.client() as client:
        lock = client.lock("block")
        with pytest.raises(ZeroDivisionError), lock:
            raise ZeroDivisionError
        with pytest.raises(LeaseLost, match="check the data"), lock as held:
            # release it behind the block's back, as if the pool had ended the lease
            client._connection.send(held._lock.requests._requests.release(held.number))
        with pytest.raises(ZeroDivisionError), lock as held:
            client._connection.send(held._lock.requests._requests.release(held.number))
            raise ZeroDivisionError


def test_plesio_locks_lists_holders_and_waiting_requests(
    client: Client, crew: PoolProcesses, tmp_path: Path, typed_in: Callable[..., Any]
) -> None:
    token = tmp_path / "token"
    token.write_text(crew.token)
    token.chmod(0o600)
    where = ["--to", f"127.0.0.1:{crew.port}", "--token-file", str(token)]
    client.counter("shell").add(3)
    with client.lock("shell") as held:
        waiter = in_thread(lambda: client.lock("shell").acquire(WAIT_S))
        wait_for(lambda: waiting(client, "shell") == 1, "the request waits")
        told = typed_in(tmp_path, "locks", *where, "--json")["locks"]
        lines = typed_in(tmp_path, "locks", *where).splitlines()
    rows = {row["kind"]: row for row in told if row["name"] == "shell"}
    assert rows["lock"]["holders"][0]["token"] == held.token and "MainThread" in rows["lock"]["holders"][0]["owner"]
    assert len(rows["lock"]["waiting"]) == 1 and rows["counter"]["value"] == 3
    assert any(line.startswith("lock\tshell\t-\t[client") and f"token {held.token}]" in line for line in lines)
    after = waiter()
    assert isinstance(after, HeldLock)
    after.release()


@pytest.mark.slow
def test_under_kills_and_pauses_the_histories_are_linearizable(tmp_path: Path) -> None:
    report = locks.run(0, tmp_path, 1)
    assert report["troubles"] == [], report
    assert min(report["operations"].values()) > 0, report


def test_the_guides_schedule_stops_with_its_lock(crew: PoolProcesses, client: Client, tmp_path: Path) -> None:
    (loop,) = (x for x in blocks("docs/guides/more-tasks.md", "python") if 'lock("schedule")' in x)
    words = [sys.executable, "-c", SCHEDULER + loop, str(crew.port), crew.token, str(tmp_path / "begun")]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as program:
        try:
            wait_for((tmp_path / "begun").exists, "the program's schedule", WAIT_S)
            program.send_signal(signal.SIGSTOP)
            with contextlib.suppress(LeaseLost), client.lock("schedule") as held:  # on a busy machine, this lease can end
                (begun := tmp_path / "begun").unlink()
                program.send_signal(signal.SIGCONT)
                wait_for(lambda: waiting(client, "schedule") or begun.exists(), "the program's new request", WAIT_S)
                has_begun = begun.exists()
                held.check()
                assert not has_begun, "the schedule must not begin while another client holds its lock"
            wait_for(begun.exists, "the program's new schedule", WAIT_S)
        finally:
            program.kill()
            print(said := program.communicate()[1])
        assert "the schedule of math:sqrt has stopped, because it has lost" in said


def test_a_schedule_runs_although_the_holders_of_its_lock_change_often(client: Client) -> None:
    def hold_briefly() -> bool:
        with client.lock("recycled"):
            due_s = time.monotonic() + 3.0
            schedule = client.schedule(abs, 1, every_s=3.0)
            time.sleep(0.5)
            schedule.stop()
            schedule.wait()
        return schedule.latest is not None and time.monotonic() < due_s

    wait_for(hold_briefly, "a holder starts the task before a whole period has passed", WAIT_S)


def test_a_schedule_goes_on_after_its_lock_is_released(client: Client) -> None:
    with client.lock("setup"):
        schedule = client.schedule(abs, 1, every_s=0.05)

    def await_next_task() -> None:
        if (last := schedule.latest) is not None:
            last.cancel()  # this pool has no worker, and a schedule waits for its newest task
        wait_for(lambda: schedule.latest is not last, "a further task", WAIT_S)

    await_next_task()
    await_next_task()  # the first one may have been due before the release
    schedule.stop()
    schedule.wait()


def test_habits_from_threading_work_or_name_their_mend(client: Client) -> None:
    with pytest.raises(UserError, match="fence=held"):
        client.counter("habits").add(1, fence=client.lock("habits"))  # type: ignore[arg-type]
    client.lock("habits").acquire(timeout=-1).release()
