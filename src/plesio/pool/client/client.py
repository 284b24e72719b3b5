"""The client of a pool: submits functions as tasks, and opens queues, locks and counters by name."""

from __future__ import annotations

import contextlib
import functools
import json
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from plesio.errors import CannotSend, NotStored, PlesioError, UserError, WireError
from plesio.pool import traces
from plesio.pool.client.arguments import check_keywords, ids_of, refuse_key, results_of, seconds_of, with_references
from plesio.pool.client.async_executor import AsyncExecutor
from plesio.pool.client.averaging import average
from plesio.pool.client.connection import PoolConnection
from plesio.pool.client.counters import Barrier, Counter, Event
from plesio.pool.client.dial import Address
from plesio.pool.client.error_texts import CLOSED, NOT_A_KEY, WAITS_FOR_TASKS
from plesio.pool.client.functions import ExceptionClasses, imported, recipe_of
from plesio.pool.client.future import Future
from plesio.pool.client.locks import Lock, ReadWriteLock
from plesio.pool.client.map_results import MappedTasks, cancel_abandoned, combine_all, discards_result
from plesio.pool.client.periodic import PeriodicTask, check_call, timetable
from plesio.pool.client.queues import MessageQueue, Topic
from plesio.pool.core import stimuli as s
from plesio.pool.core.lock_table import LOCK, SEMAPHORE
from plesio.pool.core.options import DEFAULT_QUEUE, RECIPE_OPTIONS, Recipe, check_timeout
from plesio.pool.worker import context
from plesio.values import Ref, Shares, encode_call

WINDOW = 1000  # the default `window` of Client.map
NOTICE_S = 10.0  # `shutdown` tells the user when it has waited this long for one task
NO_OPTIONS = (None,) * len(RECIPE_OPTIONS)


class Client(AsyncExecutor):
    """A client of a pool, and a `concurrent.futures.Executor`. Create it with `plesio.connect`. Threads may share it.

    A forked process may use it, too, and then gets its own connection. Unfinished futures stay with the parent.

    A `with` block closes the client (in a coroutine, use `async with`). An embedded pool stops with its last client.
    So the client of an embedded pool first waits for its tasks, unless the block has raised an exception.
    """

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: object = None, *_: object) -> None:
        if kind is not None:
            self.close()
        elif self._connection.address.embedded or self._closing:
            self.shutdown()
        else:
            with contextlib.closing(self):
                self._end_submissions(cancel=False)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Wait for this client's tasks, and close it. `cancel_futures`: first cancel them, even those that are running.

        With wait=False, the call returns at once. The futures still get their results, and the program ends only after that.
        """
        with contextlib.ExitStack() as on_return:
            on_return.callback(self.close)
            self._end_submissions(cancel_futures)
            if wait:
                self._wait_for_tasks()
            elif self._submitter.unfinished(self) and not self._connection.address.in_task:  # see TaskClient.close
                self._closing = True
                self._recipes.clear()
                threading.Thread(target=self._close_later, name="plesio-shutdown", daemon=False).start()
                on_return.pop_all()

    def _end_submissions(self, cancel: bool) -> None:
        self._stop_schedules()
        if cancel:
            self._submitter.cancel([future.id for future in self._submitter.unfinished(self)])
        elif not self._closing:
            for tasks in tuple(self._unread):
                tasks.submit_rest()

    def _close_later(self) -> None:
        with contextlib.closing(self), contextlib.suppress(PlesioError):  # the futures report such an error
            self._wait_for_tasks()

    def _wait_for_tasks(self) -> None:
        timeout: float | None = NOTICE_S
        while futures := self._submitter.unfinished(self):
            try:
                while futures:
                    self._submitter.wait(futures.pop(), timeout)  # `exception` would count as reading a refusal
            except TimeoutError:
                count, timeout = len(self._submitter.unfinished(self)), None
                print(f"plesio: {WAITS_FOR_TASKS.format(count)}", file=sys.stderr)

    def close(self, *, keep_results: bool = False) -> None:
        """Release all locks and disconnect. Tasks go on, but a pool that `connect` started ends with its last client.

        The pool deletes received results of 1 MiB or more, unless `keep_results` is true, or you know their key or name.
        Without `keep_results`, the client prints a line about failed tasks whose futures the program never reads.
        """
        self._stop_schedules()
        self._connection.close(keep_results)

    def submit(  # type: ignore[override]
        self,
        fn: str | Callable[..., Any],
        /,
        *args: Any,
        queue: str | None = None,
        priority: int | None = None,
        key: str = "",
        delay_s: float = 0.0,
        timeout_s: float | None = None,
        retries: int | None = None,
        retry_for: ExceptionClasses | None = None,
        backoff_s: float | None = None,
        requires: dict[str, float] | None = None,
        yields_s: float | None = None,
        block: bool = True,
        kwargs: dict[str, Any] | None = None,
        on_durable: Callable[[], object] | None = None,
        **keywords: Any,
    ) -> Future:
        """Submit one call of a function as a task. Each Future in the arguments is replaced by its result.

        `fn`: a function at the top level of a module, or its name 'package.module:function'.
        `keywords`, `kwargs`: keyword arguments of the function. Use `kwargs` for arguments that are named like an option.
        `queue`: the name of the queue in which the task waits.
        `priority`: with the pool's default `--order`, higher priorities start earlier. A waiting task's priority grows.
        `key`: if an older task of this queue has the same key and has not failed, no new task runs. The Future then
        gets the older task's result, or fails if that task calls another function. The pool keeps the key and the result,
        however large, for a day. It may delete them sooner if the Future is dropped and 10,000 newer tasks or messages end.
        The client warns if the function's file or the arguments differ. It cannot compare futures or large values.
        Cancelling the older task cancels both. Cancelling the newer Future leaves the older task running.
        `delay_s`: how many seconds the task must wait before it may start.
        `timeout_s`: an attempt to run the function fails with TaskFailed after this many seconds; 0: no limit.
        A threaded task keeps running, even during its retry. A coroutine may fail late if it blocks or catches the timeout.
        `retries`: how many more times to run the function if it raises an exception or takes longer than `timeout_s`.
        `retry_for`: retry only after these classes of exceptions, also within a group. TimeoutError covers `timeout_s`.
        `backoff_s`: the mean pause before the first retry. It doubles each time, up to `max(60, 32 * backoff_s)` seconds.
        `requires`: the worker's resources (tags) that the task uses while it runs, for example {'gpu': 1} or {'gpu': 0.5}.
        `yields_s`: if it is set, tasks of a higher priority may interrupt this task. The function then gets the exception
        `errors.Stopped`, and must end within `yields_s` seconds. The pool runs the task again, even if it returns.
        `block`: if earlier tasks wait for room in the queue, True waits and False raises QueueFull. In a coroutine, True
        does not wait for room, but raises QueueFull once 50,000 tasks wait. A stalled link can block even with False.
        `on_durable`: a function to call once the pool has stored or refused the task. It should return quickly.

        If an option is None, the function's default from `plesio.task` applies, even if `fn` is given as a string.
        Raises UserError if workers cannot import the function, and CannotSend if an argument cannot be sent.
        """
        if kwargs:
            keywords = dict(**kwargs, **keywords)
        while isinstance(fn, functools.partial):
            args, keywords = (*fn.args, *args), fn.keywords | keywords
            fn = fn.func
        options = (queue, priority, timeout_s, retries, retry_for, backoff_s, requires, yields_s)
        plain = options == NO_OPTIONS
        if (not plain or keywords or key != "" or delay_s or block is not True) and (function := imported(fn)):
            given = [name for name, value in zip(RECIPE_OPTIONS, options, strict=True) if value is not None]
            others = {"key": key != "", "delay_s": bool(delay_s), "block": block is not True}
            check_keywords(function, len(args), keywords, [*given, *filter(others.get, others)], function is not fn)
        if not isinstance(key, str):
            raise UserError(NOT_A_KEY.format(key))
        recipe = self._recipe(fn, options, plain and type(fn).__hash__ is not None)
        if traces.LIBRARY in sys.modules:
            traces.record_submission(recipe, keywords)
        delay_s = seconds_of(delay_s) if delay_s else 0.0
        inputs: list[Future] = []
        data, needs = self._encode(args, keywords, inputs)
        future = self._connection.submitter.submit(recipe, data, needs, key, delay_s, block, on_durable, inputs)
        future.submitted_by = self
        return future

    def _encode(self, args: tuple[Any, ...], kwargs: dict[str, Any], inputs: list[Future]) -> tuple[bytes, tuple[int, ...]]:
        """Return what `encode_call` returns. Append the futures in the arguments to `inputs`."""
        if Future in map(type, args):
            args = tuple(self._refer(inputs, arg) if type(arg) is Future else arg for arg in args)
        try:
            return encode_call(args, kwargs, self._connection.large.shares)
        except NotStored:  # a second upload would find no room either
            raise
        except CannotSend:  # search the arguments only now, because most have no futures inside
            with contextlib.suppress(RecursionError):  # `encode_call` explains this
                args, kwargs = with_references((args, kwargs), functools.partial(self._refer, inputs))
        return encode_call(args, kwargs, self._submitter.shares)

    def _refer(self, inputs: list[Future], future: Future) -> Ref:
        inputs.append(future)
        return future.reference(self._submitter.token)

    def _recipe(self, fn: Any, options: tuple[Any, ...], cache: bool) -> Recipe:
        recipe = self._recipes.get(fn) if cache else None
        if recipe is None:
            if self._closing:
                raise WireError(CLOSED)
            recipe = self._submitter.intern(recipe_of(fn, dict(zip(RECIPE_OPTIONS, options, strict=True))))
            self._connection.requirements.watch_tasks(recipe)
            if cache:
                self._recipes[fn] = recipe
        if self._connection.address.in_task:
            return self._submitter.intern(replace(recipe, **context.child_options()))
        return recipe

    def put(self, value: Any, **options: Any) -> Future:
        """Send a value to the pool once. Give the Future to any number of tasks instead of the value.

        It submits a task that returns the value, with `options` as in `submit`. The value is kept while the Future exists.
        """
        return self.submit("plesio.pool.noop:identity", value, **options)

    def flush(self, timeout: float = 60.0) -> None:
        """Wait until the pool has stored all tasks, messages and commands, such as `cancel`. Raises TimeoutError.

        If the pool refused tasks and you have not read their futures, raises one error for all of them: the oldest.
        Without this call, the client prints such a refusal to stderr after 3 seconds, or when it closes.
        A background thread with new submissions skips those of other live background threads, unless it runs in a task.
        """
        cancel_abandoned(self._submitter)
        self._submitter.confirm(timeout)
        self._connection.requests.confirm(timeout)

    def map(
        self,
        fn: str | Callable[..., Any],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        window: int = WINDOW,
        ordered: bool = True,
        **options: Any,
    ) -> Iterator[Any]:
        """Like the built-in `map`, but each call of `fn` is a task. Return an iterator over the results.

        `ordered`: with ordered=False, yield each result when it arrives. `timeout`: seconds for all results together.
        `window`: how many tasks to submit ahead of the last yielded result. As a statement of its own, the call submits
        all tasks. If the program never reads an assigned iterator, only `shutdown` or the end of `with` submits the rest.
        `chunksize` is ignored, because the pool groups short tasks itself. `options`: those of `submit`, except `key`.
        If a task fails, the iterator raises the task's error and cancels the remaining tasks.
        """
        if not iterables:
            raise UserError("map got no iterable; write client.map(function, items)")
        refuse_key("map", options)
        check_timeout(timeout)
        until_s = None if timeout is None else time.monotonic() + timeout
        futures = (self.submit(fn, *items, **options) for items in zip(*iterables, strict=False))
        tasks = MappedTasks(self._submitter, futures, max(1, window), self._unread)
        return tasks.start(ordered, until_s, at_once=discards_result(sys._getframe(1)))

    def schedule(
        self, fn: str | Callable[..., Any], /, *args: Any, every_s: float | None = None, cron: str | None = None,
        **options: Any,
    ) -> PeriodicTask:  # fmt: skip
        """Submit a call again and again, until the schedule is stopped or this client is closed.

        `every_s`: seconds between starts, and at most until the first. `cron`: local times, such as '30 6 * * MON'.
        `options`: see `submit`. A start is skipped if the previous task has not ended. Failures are printed to stderr.
        Raises UserError if the call cannot work. A worker checks a name whose module this program has not imported.
        """
        schedule = PeriodicTask(fn, lambda: self.submit(fn, *args, **options), *timetable(every_s, cron))
        schedule.start(check_call(self.submit, fn, args, options))
        self._schedules.append(schedule)
        return schedule

    def gather(self, futures: Iterable[Future], timeout: float | None = None) -> list[Any]:
        """Wait up to `timeout` seconds for each future in turn. Return all results, or raise the first error."""
        return results_of(futures, timeout)

    def reduce(
        self,
        fn: str | Callable[..., Any],
        items: Iterable[Any],
        *,
        combine: str | Callable[..., Any],
        tree: bool = True,
        **options: Any,
    ) -> Any:
        """Run `fn` on every item, and combine the results with combine(a, b). Workers run both functions.

        `combine` must be associative. It gets the results in the order of the items. `tree`: combine many pairs of results
        in parallel. With tree=False, combine one result after the other. Raises UserError if there are no items.
        """
        refuse_key("reduce", options)
        futures = (self.submit(fn, item, **options) for item in items)
        return combine_all(futures, lambda a, b: self.submit(combine, a, b, **options), tree).result()

    def average(
        self, name: str, value: Any, *, rank: int, parties: int, step: int = 0, weight: float = 1.0,
        timeout: float | None = None,
    ) -> Any:  # fmt: skip
        """Return the weighted mean of all callers' values. Each caller has its own `rank`, from 0 to `parties` - 1.

        `value`: a number, an array, a tensor, or a dict or list of them. `step`: raise it each time that you reuse `name`.
        A repeated task must pass the same value. Raises TimeoutError after `timeout` seconds, or later if the pool is slow.
        """
        return average(self, name, value, rank, parties, step, weight, timeout)

    def follow(self, names: Sequence[str]) -> list[Future]:
        """Return the futures of the tasks with these names ('3-17'). The pool must have stored the tasks; see `flush`.

        Waits up to 10 s for the pool. The Future of an ended task is then done, unless it must download a large result.
        A pool with a new folder or database reuses names. To find a task later, use `key=` and `follow_key` instead.
        """
        futures = self._submitter.follow(ids_of(names))
        self._connection.requirements.watch_queue(None)
        with contextlib.suppress(TimeoutError):
            self.ask("waiting")  # the pool sends the outcomes that it knows before this answer
        return futures

    def follow_key(self, key: str, queue: str = DEFAULT_QUEUE) -> Future | None:
        """Return the Future of the task with this `key` in this queue, or None if the pool has none. See `follow`."""
        name = self.ask("key", json.dumps([queue, str(key)]))
        return self.follow([name])[0] if name else None

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel the named tasks that have not ended. Another client's task can be cancelled once its queue has taken it."""
        self._connection.check()
        self._submitter.cancel(ids_of(names))

    def retry(self, names: Sequence[str]) -> None:
        """Run the tasks with these names again if they failed and have no attempt left. Other tasks stay as they are.

        A task is not retried if another task now has its `key`, or if it depends on a failed task that is not in `names`.
        """
        self._connection.command(s.Revive(tuple(ids_of(names))))

    def ask(self, what: str, argument: str = "", timeout: float = 10.0) -> Any:
        """Return the pool's answer to a query: 'counts', 'tasks', 'task', 'queues', 'workers' or 'locks'.

        `argument`: for 'task' the task's name; for 'tasks' a state such as 'dead', or '' for tasks in all states.
        'tasks' returns only the newest 200 tasks, and 'locks' at most 200 rows. 'counts' counts all tasks.
        Raises UserError if the query or the task is unknown, and TimeoutError if the pool does not answer in time.
        """
        check_timeout(timeout)
        return self._connection.ask(what, argument, timeout)

    def report_refusal(self, peer: str, reason: str) -> None:
        """Record in the pool's journal that this program refused a request. `peer`: the address that sent the request."""
        self._connection.send(s.refused(peer, reason))

    def queue(self, name: str, *, capacity: int | None = None, hold_s: float = 0.0) -> MessageQueue:
        """Return a queue of messages. The pool creates it at its first use. `capacity`: how many messages may wait in it.

        `hold_s`: your program may keep a message for at least this many seconds before the pool treats the program as hung.
        """
        queue = MessageQueue(self._connection, self._unsettled, name)
        queue.hold_s = hold_s
        if capacity is not None:
            queue.set(capacity)
        return queue

    def set_queue(
        self, name: str, *, capacity: int | None = None, rate_per_s: float | None = None, paused: bool | None = None
    ) -> None:
        """Create a queue, or change its settings. See MessageQueue.set."""
        self.queue(name).set(capacity, rate_per_s, paused)

    def remove_queue(self, name: str) -> None:
        """Remove a queue and cancel all of its tasks and messages. See MessageQueue.remove."""
        self.queue(name).remove()

    def topic(self, name: str) -> Topic:
        """Return a topic, which delivers each message to all of its subscriptions."""
        return Topic(self._connection, self._unsettled, name)

    def lock(self, name: str) -> Lock:
        """Return a lock for one thread at a time, across all programs. Use: `with client.lock("x") as held: ...`."""
        return Lock(self._connection.locks, self._held, LOCK, name, shared=False, limit=1)

    def rwlock(self, name: str) -> ReadWriteLock:
        """Return a lock for many readers or one writer. Use: `with client.rwlock("x").read(): ...`."""
        return ReadWriteLock(self._connection.locks, self._held, name)

    def semaphore(self, name: str, n: int) -> Lock:
        """Return a lock that up to `n` threads can hold at the same time, across all programs."""
        return Lock(self._connection.locks, self._held, SEMAPHORE, name, shared=True, limit=n)

    def counter(self, name: str) -> Counter:
        """Return a durable integer that all programs can read and change. It starts at 0."""
        return Counter(self._connection.locks, name)

    def barrier(self, name: str, n: int) -> Barrier:
        """Return a barrier, at which threads wait for each other. It opens whenever `n` threads wait at it."""
        return Barrier(self._connection.locks, name, n)

    def event(self, name: str) -> Event:
        """Return a durable flag that programs set, clear and wait for."""
        return Event(self._connection.locks, name)


def open_client(address: Address, shares: Shares | None = None, resubmit: bool = True) -> Client:
    """Connect to the pool at this address and return the client. Parameters: see PoolConnection. Errors: see its `open`."""
    connection = PoolConnection(address, shares, resubmit)
    connection.open()
    return Client(connection)
