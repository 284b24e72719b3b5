"""Submits a client's tasks and messages, and completes their futures."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from plesio.deferred import check_ran
from plesio.errors import PlesioError, QueueFull, TaskFailed, UserError
from plesio.pool.client import forks, lock_calls, notices
from plesio.pool.client.consumer import MessageConsumer
from plesio.pool.client.error_texts import BLOCKS_LOOP, FULL, IN_HANDLER, SILENT, TOO_MANY
from plesio.pool.client.future import DueCallbacks, Future, followed, in_callback
from plesio.pool.client.link import Link
from plesio.pool.client.refusals import UnreadRefusal, UnreadRefusals, describe_group, independent_threads
from plesio.pool.client.unread_failures import UnreadFailures
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.client_submissions import ClientSubmissions, Group, is_message
from plesio.pool.core.options import Recipe, check_timeout, name_of
from plesio.pool.core.postponed import TOO_EARLY
from plesio.pool.transfers.client_values import ClientValues
from plesio.pool.worker import context, submitted
from plesio.signal_safe import guarded, is_called_within, is_held_here

MAX_UNCONFIRMED = 50_000  # how many submitted tasks may wait for the pool's answer; if there are more, `submit` waits
MAX_RECIPES = 10_000  # how many recipes `intern` remembers
PER_RELEASE = 500  # when the client no longer needs this many results, it tells the pool so in one message
NONE = b"\xc0"  # None in encoded form; it is the result of a message's Future


class TaskSubmitter:
    """Submits tasks and messages for all threads of one client.

    `resubmit`: if a task's queue is full, submit the task again later. With resubmit=False, its Future raises QueueFull.
    """

    def __init__(self, link: Link, session: str, large: ClientValues, consumer: MessageConsumer, resubmit: bool) -> None:
        self._large, self.shares, self._consumer = large, large.shares, consumer
        self.submissions = ClientSubmissions(session)
        self.refusals, self.failures = UnreadRefusals(), UnreadFailures()
        self._link, self._session, self._resubmit = link, session, resubmit
        self.first_term = 0  # see WelcomeClient; 0: not known
        self.lock = guarded(threading.RLock())  # guards `submissions`, `_futures`, `_on_durable` and `_by_task`
        self._futures: dict[int, Future] = {}  # futures of tasks that have not ended, by task id
        self._on_durable: dict[int, Callable[[], object]] = {}  # task id -> the `on_durable` of Client.submit
        self._due = DueCallbacks()
        self._unflushed: set[int] = set()  # the threads that have submitted something since their last `confirm`
        self._in_slot = context.in_slot()
        self._by_task: dict[int, list[submitted.TaskSubmissions]] = {}  # by id of a task's unconfirmed submission
        self._recipes: dict[Recipe, Recipe] = {}
        self._released = deque[int](), deque[int]()  # ids of the small, and of the large results that are no longer needed
        self.releases_now = False  # whether the next flush must send `_released`
        self.abandoned: set[tuple[Future, ...]] = set()  # see `cancel_abandoned`
        self.named: set[int] = set()  # ids of unreleased tasks whose names the program knows
        self.inherited: UserError | None = None  # set if this object belongs to the parent of this forked process
        self.confirms_each = False  # whether `submit` waits for the pool's answer, because the process may be killed

    def leave_to_parent(self) -> None:
        """In a forked process, end the unfinished futures with an error. The tasks and the parent's futures go on."""
        mend = "wait for its results before the fork, or submit it in this process"
        self.inherited, self.lock = forks.inherited("this unfinished task or map", mend), guarded(threading.RLock())
        futures, self._futures, self._due = self._futures, {}, DueCallbacks()
        for future in futures.values():
            future.leave_to_parent(self.inherited)

    def intern(self, recipe: Recipe) -> Recipe:
        """Return the same object for equal recipes. Consecutive tasks with the same recipe object are sent together."""
        if len(self._recipes) > MAX_RECIPES:
            self._recipes.clear()
        return self._recipes.setdefault(recipe, recipe)

    def submit(
        self,
        recipe: Recipe,
        args: bytes,
        needs: tuple[int, ...] = (),
        key: str = "",
        delay_s: float = 0.0,
        block: bool = True,
        on_durable: Callable[[], object] | None = None,
        inputs: Sequence[Future] = (),
    ) -> Future:
        """Give a task an id and send it soon. `needs`: ids of tasks whose results are its arguments. See Client.submit."""
        if not self.submissions.number:
            self._link.ensure_open()
        if is_held_here(self.lock) and is_called_within(ClientSubmissions.__module__):
            raise UserError(IN_HANDLER)
        if self.submissions.unconfirmed > MAX_UNCONFIRMED or self.submissions.has_postponed:
            self._wait_for_room(recipe, args, needs, block)
        with self.lock:
            self._link.check()
            for needed in inputs:
                needed.check_journal(self.first_term)
            id = self.submissions.add(recipe, args, delay_s, key, needs)
            future = self._futures[id] = Future(self, id, recipe.fn)
            self._unflushed.add(future.thread)
            self._consumer.add_submission(id, recipe.queue)
            future.inputs = inputs or ()
            if self._in_slot and (tasks := submitted.current()):
                self._by_task[id] = tasks
                for task in tasks:
                    task.unstored[self._link] = task.unstored.get(self._link, 0) + 1
            if on_durable is not None:
                self._on_durable[id] = on_durable
        if on_durable is not None or self.confirms_each:
            self._link.flush()
            if self.confirms_each and block and not (context.in_coroutine() or in_callback()):
                self._wait(lambda: not self.submissions.any_unconfirmed([id]))
        else:
            self._link.flush_soon()
        return future

    def _wait_for_room(self, recipe: Recipe, args: bytes, needs: tuple[int, ...], block: bool) -> None:
        """Wait until the client may take this task. A coroutine or a callback does not wait for room in a queue."""
        waiting, reason = self.submissions, "the queue is full; try again in {wait_s:.2f} s, or submit with block=True"
        if block and (context.in_coroutine() or in_callback()):
            self._wait(lambda: waiting.unconfirmed <= MAX_UNCONFIRMED or waiting.has_postponed)
            if waiting.unconfirmed <= MAX_UNCONFIRMED:
                return
            reason = TOO_MANY
        elif self._wait(lambda: waiting.unconfirmed <= MAX_UNCONFIRMED and not waiting.must_wait(recipe, needs), block):
            return
        self._large.release([args])
        wait_s = max(0.0, waiting.next_retry_s() - time.monotonic())
        raise QueueFull(reason.format(wait_s=wait_s, count=waiting.unconfirmed), wait_s)

    def _wait(self, condition: Callable[[], bool], block: bool = True, timeout: float | None = None) -> bool:
        """Wait until a condition on `submissions` is true, and return whether it is. With block=False, only check it."""

        def is_true() -> bool:
            with self.lock:
                return condition()

        if (done := is_true()) or not block:
            return done
        self._link.flush()
        return self._link.wait_until(is_true, timeout)

    def wait_stored(self, messages: Sequence[Future]) -> None:
        """Wait until the pool has stored these messages. In a coroutine, raise UserError if they must wait for room."""
        if messages and context.in_coroutine():
            last = messages[-1]
            self._wait(lambda: last.done() or self.submissions.is_postponed(last.id))
            if not last.done():
                raise UserError(BLOCKS_LOOP)
        if errors := [error for future in messages if (error := future.exception()) is not None]:
            raise errors[0]

    def confirm(self, timeout: float) -> None:
        """Wait until the pool has accepted or refused the tasks for which this thread is responsible. See Client.flush."""
        check_timeout(timeout)
        waiting, thread = self.submissions, threading.get_ident()
        with self.lock:
            others = independent_threads() if thread in self._unflushed else set()
            ids = sorted(id for id in waiting.unconfirmed_ids() if self._in_slot or self._thread_of(id) not in others)
        self._link.flush()
        if not self._wait(lambda: not waiting.any_unconfirmed(ids), timeout=timeout):
            with self.lock:
                count = len(set(ids).intersection(waiting.unconfirmed_ids()))
            why = FULL if waiting.has_postponed else SILENT.format(self._link.address)
            raise TimeoutError(f"the pool did not accept {count} tasks or messages within {timeout:g} s; {why}")
        self._link.flush()  # for the acks that have waited
        self._unflushed.discard(thread)
        self.refusals.raise_first(others)

    def _thread_of(self, id: int) -> int:
        return future.thread if (future := self._futures.get(id)) is not None else 0

    def print_refusals(self) -> None:
        """Print the refusals that the program has not learned of."""
        with self.lock:  # another thread may still be recording the last refusal
            self.refusals.print_due(float("inf"))

    def follow(self, ids: Sequence[int]) -> list[Future]:
        """Return the futures of the tasks with these ids. Any client may have submitted them."""
        self._link.ensure_open()
        with self.lock:
            self.named.update(self._futures.keys() & ids)
            futures = [self._futures.setdefault(id, followed(self, id, self.submissions.number)) for id in ids]
        self._link.send(s.AwaitTasks(self._session, tuple(ids)))
        return futures

    def cancel(self, ids: Sequence[int]) -> None:
        """Cancel these tasks, except those that have ended."""
        if ids and self.inherited is None:  # a forked process must not cancel its parent's map when it drops the iterator
            with self.lock:
                for future in filter(None, map(self._futures.get, ids)):
                    future.thread = 0
                self.refusals.forget(ids)
                self.failures.forget(*ids)
                self.submissions.cancel(ids)
            self._link.command(s.Cancel(tuple(ids)))

    def wait(self, future: Future, timeout: float | None) -> None:
        """Wait until the task of a future has ended. Raises TimeoutError after `timeout` seconds."""
        if self.inherited is not None:
            raise self.inherited
        if self._link.address.in_task and timeout != 0 and future.submitted_by is not None:
            context.refuse_blocking()
        self._link.flush()
        if timeout is None and lock_calls.has_used_locks():
            lock_calls.wait_for_task(self._link, self.submissions.number, future)
        elif not self._link.wait_until(future.done, timeout):
            name, within = name_of(future.id), f"within {timeout:g} s"
            if future.submitted_by is None and self._wait(lambda: self.submissions.any_unconfirmed([future.id]), False):
                raise TimeoutError(f"the pool has not stored message {name} {within}; the client keeps sending it")
            raise TimeoutError(f"task {name} has not ended {within}; it is still waiting or running")

    def wait_any(self, futures: Iterable[Future], timeout: float | None) -> None:
        """Wait until the task of at least one of these futures has ended. Raises TimeoutError after `timeout` seconds."""
        if self._link.address.in_task and timeout != 0:
            context.refuse_blocking()
        self._link.flush()
        if not self._link.wait_until(lambda: any(future.done() for future in futures), timeout):
            raise TimeoutError(f"no task has ended within {timeout:g} s")

    @property
    def token(self) -> str:
        """The pool's token, which distinguishes this pool from other pools."""
        return self._link.address.token

    def ask(self, what: str, argument: str) -> Any:
        """Return the pool's answer to a query."""
        return self._link.ask(what, argument)

    def unfinished(self, submitted_by: object) -> list[Future]:
        """Return the futures of one client's tasks that have not ended."""
        return [future for future in self._futures.copy().values() if future.submitted_by is submitted_by]

    def note_waiting(self) -> None:
        """Record that the program has asked for a task that has not ended."""
        self._link.note_waiting()

    @property
    def is_awaited(self) -> bool:
        """Whether the program waits for a future without reading the connection, for example in a coroutine."""
        with self.lock:
            return any(map(Future.has_waiters, self._futures.values()))

    def add_callback(self, future: Future, callback: Callable[[Future], object]) -> None:
        """Call `callback(future)` when the future's task ends, or immediately if it has ended."""
        with self.lock:
            if pending := not future.done():
                future.callbacks = (*future.callbacks, callback)
        if pending:
            self._link.wake()
        else:
            check_ran("a callback", callback(future))

    def remove_callbacks(self, future: Future, matches: Callable[[object], bool]) -> None:
        """Remove the matching callbacks of a future whose task has not ended."""
        with self.lock:
            if not future.done():
                future.callbacks = tuple(callback for callback in future.callbacks if not matches(callback))

    def releaser(self, id: int, large: bool) -> Callable[[], None]:
        """Return a function that records that a task's result is no longer needed. It runs no Python code."""
        return partial(self._released[large].append, id)

    @property
    def must_release(self) -> bool:
        """Whether it is time to tell the pool which results this client no longer needs."""
        return bool(self.releases_now or self._released[1] or self._large.released or len(self._released[0]) >= PER_RELEASE)

    # -- called by the connection

    def unsent(self) -> Sequence[msgspec.Struct]:
        """Return the messages that submit new tasks, and that tell the pool which results this client no longer needs."""
        with self.lock:
            groups = self.submissions.take_unsent()
        if not self.must_release:
            return groups
        self.releases_now = False
        ids = tuple([released.popleft() for released in self._released for _ in range(len(released))])
        named = self.named.intersection(ids)
        self.named.difference_update(named)
        return [*groups, s.AckResults(self._session, ids, tuple(named)), *self._large.unsent(ids)]

    def due(self) -> Sequence[msgspec.Struct]:
        """Return the messages that are due now: they resubmit the tasks that a full queue has refused."""
        with self.lock:
            return [*self.submissions.with_cancellations(self.submissions.take_due(time.monotonic()))]

    def begin(self, welcome: e.WelcomeClient) -> None:
        """Name new tasks as the pool's first message on a connection says."""
        with self.lock:
            self.submissions.begin(welcome.client, welcome.task_offset)
        self._consumer.begin(welcome.first_term)

    def resend(self) -> list[msgspec.Struct]:
        """Return what a new connection sends first: unconfirmed tasks, and a request for the results of accepted tasks."""
        with self.lock:
            awaited = tuple(sorted(set(self._futures).difference(self.submissions.unconfirmed_ids())))
            messages: list[msgspec.Struct] = [*self.submissions.with_cancellations(self.submissions.resend())]
            return [*messages, s.AwaitTasks(self._session, awaited)] if awaited else messages

    def receive(self, message: Any) -> bool:
        """Handle a message from the pool if it is about submitted tasks or messages. Return whether it was handled."""
        is_handled = True
        with self.lock:
            if isinstance(message, e.SendResults):
                self._succeed(message)
            elif isinstance(message, e.SendFailure):
                if (future := self._futures.get(message.id)) is not None:
                    future.fail(message.kind, message.message, message.exception)
                    self._forget(future)
            elif isinstance(message, e.DeclineTasks) and message.retry_s > 0 and self._resubmit:
                self.submissions.postpone(message.first, time.monotonic() + message.retry_s, message.reason != TOO_EARLY)
            elif isinstance(message, e.AcceptTasks | e.DeclineTasks):
                self._confirm(message)
            elif isinstance(message, e.InviteRetry):
                self.submissions.retry_now(message.first)
                self._link.wake()
            else:
                is_handled = False
        self._due.run()
        return is_handled

    def _forget(self, ended: Future) -> None:
        self._due.take_from(ended)
        del self._futures[ended.id]  # not earlier: after Ctrl-C, the client must ask for the result again

    def _succeed(self, message: e.SendResults) -> None:
        for id, data in zip(message.ids, message.results, strict=True):
            if (future := self._futures.get(id)) is not None:
                future.succeed(data)
                self._forget(future)

    def _confirm(self, message: e.AcceptTasks | e.DeclineTasks) -> None:
        """Handle the pool's answer to submissions.

        The futures of messages and of refused tasks end now. The future of an accepted task waits for the task's result.
        """
        if (group := self.submissions.answered(message.first, message.count)) is None:
            return
        if isinstance(message, e.AcceptTasks) and (message.differs_from or message.older_code):
            notices.note_other_call(group, message.differs_from, message.older_code)
        ends = isinstance(message, e.DeclineTasks) or is_message(group)
        needed = ends or self._on_durable or self._by_task or self._consumer.messages.submissions
        ids = self.submissions.task_ids(group.first, len(group.args)) if needed else []
        futures = [self._futures[id] for id in ids if id in self._futures] if ends else []
        for future in futures:
            if isinstance(message, e.AcceptTasks):
                future.succeed(NONE)
            else:
                self._end_refused(future, group, message)
            self._forget(future)
        flushes = [self._link.flush] if self._consumer.answer_submissions(ids) else []
        self.submissions.confirm(message.first, message.count)  # not earlier: after Ctrl-C, the client must ask again
        self._large.release(group.args)
        if self._by_task:
            problem = message.reason if isinstance(message, e.DeclineTasks) and not message.retry_s else ""
            self._count_answered(ids, problem if is_message(group) else "")  # a task may handle the refusal of its child
        self._due.appendleft(deque([*flushes, *(self._on_durable.pop(id) for id in ids if id in self._on_durable)]))

    def _end_refused(self, future: Future, group: Group, message: e.DeclineTasks) -> None:
        error: PlesioError = TaskFailed("refused", message.reason)
        if message.retry_s > 0:
            error = QueueFull(f"{message.reason}; try again in {message.retry_s:.2f} s", message.retry_s)
        self._keep_refusal(future, error, describe_group(group))
        future.end(error)

    def _keep_refusal(self, future: Future, error: PlesioError, what: str) -> None:
        if future.thread:
            tasks = self._by_task.get(future.id, ())
            self.refusals.add(future.id, UnreadRefusal(error, what, future.thread, tasks, time.monotonic()))

    def drop_unconfirmed(self, error: PlesioError) -> None:
        """Count all unconfirmed tasks as refused, because the pool no longer knows this client."""
        with self.lock:
            for future in filter(None, map(self._futures.get, self.submissions.unconfirmed_ids())):
                self._keep_refusal(future, error, "a task or message")
            self._consumer.lose_submissions()
            self.submissions.forget()

    def _count_answered(self, ids: Iterable[int], problem: str) -> None:
        """Let the running tasks that submitted these ids end. `problem`: why the pool has not stored them, if it has not."""
        for id in ids:
            for task in self._by_task.pop(id, ()):
                task.problem = task.problem or problem
                task.unstored[self._link] -= 1

    def end_all(self, error: PlesioError) -> None:
        """End all futures with this error, because the pool will not send the results of their tasks."""
        with self.lock:
            futures, self._futures = [*self._futures.values()], {}
            self._count_answered([*self._by_task], str(error))
            for future in futures:
                future.end(error)
                self._due.take_from(future)
            self._due.append(deque(self._on_durable.values()))
            self._on_durable = {}
        self._due.run()
