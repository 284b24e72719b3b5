"""The client of a pool: submits functions as tasks, and opens queues, locks and counters by name."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from plesio.errors import UserError
from plesio.pool.client.connection import PoolConnection
from plesio.pool.client.counters import Barrier, Counter, Event
from plesio.pool.client.dial import Address
from plesio.pool.client.functions import recipe_of
from plesio.pool.client.future import Future
from plesio.pool.client.locks import Lock, ReadWriteLock
from plesio.pool.client.queues import MessageQueue, Topic
from plesio.pool.core import stimuli as s
from plesio.pool.core.lock_table import LOCK, SEMAPHORE
from plesio.pool.core.options import Recipe, id_of
from plesio.values import Ref, Shares, encode_call

WINDOW = 1000  # the default `window` of Client.map


class Client:
    """A client of a pool. Create it with `plesio.connect`. Threads may share it. The end of a `with` block closes it."""

    def __init__(self, connection: PoolConnection) -> None:
        self._connection = connection
        self._submitter = connection.submitter
        self._recipes: dict[Any, Recipe] = {}  # by function: its name and its default options

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self, *, keep_results: bool = False) -> None:
        """Release all locks and disconnect. Submitted tasks still run, unless this was an embedded pool's last client.

        The pool deletes the large results that this client has received, unless `keep_results` is true.
        """
        self._connection.close(keep_results)

    def submit(
        self,
        fn: str | Callable[..., Any],
        *args: Any,
        queue: str | None = None,
        priority: int | None = None,
        key: str = "",
        delay_s: float = 0.0,
        timeout_s: float | None = None,
        retries: int | None = None,
        requires: dict[str, float] | None = None,
        yields_s: float | None = None,
        block: bool = True,
        kwargs: dict[str, Any] | None = None,
        on_durable: Callable[[], object] | None = None,
    ) -> Future:
        """Submit one call of a function as a task. If an argument is a Future, the function gets the Future's result.

        `fn`: a function at the top level of a module, or its name 'package.module:function'.
        `kwargs`: keyword arguments of the function.
        `queue`: the name of the queue in which the task waits.
        `priority`: tasks with a higher priority start earlier. A waiting task's priority grows, so no task waits forever.
        `key`: if an older task of this queue has the same key and has not failed, no new task runs. The Future then
        gets the older task's result.
        `delay_s`: how many seconds the task must wait before it may start.
        `timeout_s`: how many seconds one attempt to run the function may take; 0: no limit.
        `retries`: how many more times to run the function if it raises an exception or takes longer than `timeout_s`.
        `requires`: tags that the worker must have, for example {'gpu': 1}.
        `yields_s`: if it is set, tasks of a higher priority may interrupt this task. The function then gets the exception
        `errors.Stopped`, and must end within `yields_s` seconds. The pool runs the task again later.
        `block`: if earlier tasks still wait for room in a full queue, wait for them. With block=False, raise QueueFull.
        `on_durable`: a function to call once the pool has stored or refused the task. It should return quickly.

        If an option is None, the function's default applies, which `plesio.task` sets.
        Raises UserError if workers cannot import the function, and CannotSend if an argument cannot be sent.
        """
        recipe = self._recipe(fn, queue, priority, timeout_s, retries, requires, yields_s)
        if any(type(arg) is Future for arg in args) or kwargs:
            args = tuple(_refer(arg) for arg in args)
            kwargs = {name: _refer(arg) for name, arg in (kwargs or {}).items()}
        data, needs = encode_call(args, kwargs or {}, self._submitter.shares)
        return self._submitter.submit(recipe, data, needs, key, delay_s, block, on_durable)

    def _recipe(self, fn: Any, *options: Any) -> Recipe:
        plain = all(option is None for option in options)
        recipe = self._recipes.get(fn) if plain else None
        if recipe is None:
            names = ("queue", "priority", "timeout_s", "retries", "requires", "yields_s")
            recipe = self._submitter.intern(recipe_of(fn, dict(zip(names, options, strict=True))))
            if plain:
                self._recipes[fn] = recipe
        return recipe

    def flush(self, timeout: float = 60.0) -> None:
        """Wait until the pool has stored or refused all submitted tasks. Raises TimeoutError after `timeout` seconds."""
        self._submitter.confirm(timeout)

    def map(
        self,
        fn: str | Callable[..., Any],
        items: Iterable[Any],
        *,
        window: int = WINDOW,
        ordered: bool = True,
        **options: Any,
    ) -> Iterator[Any]:
        """Yield fn(item) for each item, in the order of the items. With ordered=False, yield each result when it arrives.

        `window`: how many tasks to submit ahead of the last yielded result. `options`: options of `submit` for each task.
        If a task fails, the iterator raises the task's error and cancels the remaining tasks.
        """
        pending: deque[Future] = deque()
        try:
            for item in items:
                pending.append(self.submit(fn, item, **options))
                while len(pending) >= window:
                    yield self._next(pending, ordered)
            while pending:
                yield self._next(pending, ordered)
        finally:
            if pending:
                self._submitter.cancel([future.id for future in pending])

    def _next(self, pending: deque[Future], ordered: bool) -> Any:
        while not ordered:
            for index, future in enumerate(pending):
                if future.done():
                    del pending[index]
                    return future.result()
            self._submitter.wait_any(pending)
        return pending.popleft().result()

    def gather(self, futures: Iterable[Future], timeout: float | None = None) -> list[Any]:
        """Wait up to `timeout` seconds for each future in turn. Return all results, or raise the first error."""
        # `futures` can be a generator that submits tasks. `list` makes it submit all tasks before `result` waits for one.
        return [future.result(timeout) for future in list(futures)]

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
        level = [self.submit(fn, item, **options) for item in items]
        if not level:
            raise UserError("reduce needs at least one item")
        if not tree:
            return functools.reduce(lambda a, b: self.submit(combine, a, b, **options), level).result()
        while len(level) > 1:
            pairs = [level[i : i + 2] for i in range(0, len(level), 2)]
            level = [self.submit(combine, *pair, **options) if len(pair) == 2 else pair[0] for pair in pairs]
        return level[0].result()

    def follow(self, names: Sequence[str]) -> list[Future]:
        """Return the futures of the tasks with these names ('3-17'). The pool must have stored the tasks; see `flush`."""
        return self._submitter.follow([id_of(name) for name in names])

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel the tasks with these names. Any client may have submitted them. Tasks that have ended stay as they are."""
        self._submitter.cancel([id_of(name) for name in names])

    def retry(self, names: Sequence[str]) -> None:
        """Run the tasks with these names again if they failed and have no attempt left. Other tasks stay as they are."""
        for name in names:
            self._connection.send(s.Revive(id_of(name)))

    def ask(self, what: str, argument: str = "", timeout: float = 10.0) -> Any:
        """Return the pool's answer to a query: 'counts', 'tasks', 'task', 'queues', 'workers' or 'locks'.

        `argument`: for 'task' the task's name; for 'tasks' a state such as 'dead', or '' for tasks in all states.
        Raises UserError if the query or the task is unknown, and TimeoutError if the pool does not answer in time.
        """
        return self._connection.ask(what, argument, timeout)

    def report_refusal(self, peer: str, reason: str) -> None:
        """Record in the pool's journal that this program refused a request. `peer`: the address that sent the request."""
        self._connection.send(s.refused(peer, reason))

    def queue(self, name: str, *, capacity: int | None = None) -> MessageQueue:
        """Return a queue of messages. The pool creates it at its first use. `capacity`: how many messages may wait in it."""
        queue = MessageQueue(self._connection, name)
        if capacity is not None:
            queue.set(capacity)
        return queue

    def set_queue(
        self, name: str, *, capacity: int | None = None, rate_per_s: float | None = None, paused: bool | None = None
    ) -> None:
        """Create a queue, or change its settings. See MessageQueue.set."""
        self.queue(name).set(capacity, rate_per_s, paused)

    def remove_queue(self, name: str) -> None:
        """Remove a queue and cancel all of its tasks and messages."""
        self.queue(name).remove()

    def topic(self, name: str) -> Topic:
        """Return a topic, which delivers each message to all of its subscriptions."""
        return Topic(self._connection, name)

    def lock(self, name: str) -> Lock:
        """Return a lock for one thread at a time, across all programs. Use: `with client.lock("x") as held: ...`."""
        return Lock(self._connection.locks, LOCK, name, shared=False, limit=1)

    def rwlock(self, name: str) -> ReadWriteLock:
        """Return a lock for many readers or one writer. Use: `with client.rwlock("x").read(): ...`."""
        return ReadWriteLock(self._connection.locks, name)

    def semaphore(self, name: str, n: int) -> Lock:
        """Return a lock that up to `n` threads can hold at the same time, across all programs."""
        return Lock(self._connection.locks, SEMAPHORE, name, shared=True, limit=n)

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


def _refer(arg: Any) -> Any:
    return Ref(arg.id) if type(arg) is Future else arg
