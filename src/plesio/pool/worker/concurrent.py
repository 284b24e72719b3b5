"""Run many tasks at a time in one slot: coroutines on an event loop, and functions with `run="thread"` in threads.

While such tasks run, the event loop also reads the slot's connection. If a task with a plain function arrives meanwhile,
it runs on the event loop's thread, and all coroutines pause until it ends. An idle slot also runs the event loop, because
a task may have left a coroutine or a timer behind.

asyncio cannot cancel a coroutine that blocks the event loop. After its timeout, a signal interrupts such a coroutine.
If compiled code ignores the signal, the node kills the process; see culprits.py.
Nothing stops a thread but the end of its process. So a slot with too many abandoned threads ends, and its node restarts it.
So does a slot with a coroutine that catches its timeout or cancellation, and runs on.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from plesio.errors import AccessRefused, CannotSend, TransferFailed, WireError
from plesio.pool import traces
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.worker import context, culprits, leftovers, modules, submitted
from plesio.pool.worker.functions import describe_error
from plesio.pool.worker.interrupts import interrupt
from plesio.pool.worker.settings import QueuedTask
from plesio.pool.worker.slot import OutOfTime, WorkerSlot
from plesio.pool.worker.threads import TaskThreads
from plesio.values import decode, decode_call, encode, segments
from plesio.wire.reconnect import ReconnectPauses

# The largest number of threads for tasks. It equals WINDOW in core/schedule.py, so that no task waits for the thread of its
# own parent.
THREADS = 128
ASYNCIO_THREADS = min(32, (os.cpu_count() or 1) + 4)  # for `asyncio.to_thread`; as many as asyncio itself would use
MAX_ABANDONED = 256  # a slot's process is replaced when it has more abandoned threads than this; see threads.py
FINISH_S = 30.0  # before that, its running tasks get this many seconds to finish
CLEAN_UP_S = 60.0  # it is also replaced if a coroutine runs for so long after its timeout or cancellation
CHECK_S = 0.25  # seconds until the event loop checks again whether the connection is closed or the slot must end
BLOCKED_S = 2 * CHECK_S  # the event loop counts as blocked if it has not done this check for so long
RUNS_ON = (
    "; its thread runs on, because Python cannot stop a thread. A retry can overlap it. Give the blocking call its own "
    "timeout. Or make the task a plain function with run='process', which the timeout stops"
)
UNFINISHED = (
    "ends, and drops unfinished coroutines that its tasks have started: {}; "
    "if such work must not be lost, await it in the task, or submit it as a task"
)
IGNORED = (
    f"an async task still ran {CLEAN_UP_S:g} s after its timeout or cancellation; "
    "do not catch asyncio.CancelledError in a loop, as a bare `except:` does"
)
REPLACED = (
    f"more than {MAX_ABANDONED} threads of timed-out or cancelled tasks still ran, and only the end of their process stops "
    "them; give the blocking calls in thread tasks and in asyncio.to_thread their own timeouts"
)


class ConcurrentTasks:
    """The tasks that run at the same time in a slot. Owned by the slot. Implements `ConcurrentCalls` of slot.py."""

    def __init__(self, slot: WorkerSlot) -> None:
        self.slot = slot
        self.active: dict[int, asyncio.Task[None]] = {}
        self.loop = context.slot_loop = asyncio.new_event_loop()
        self.threads, self._asyncio_threads = TaskThreads(THREADS, "task"), TaskThreads(ASYNCIO_THREADS, "asyncio")
        self.loop.set_default_executor(self._asyncio_threads)
        self.loop.set_task_factory(culprits.marked_task)
        self._items: dict[int, QueuedTask] = {}  # the running tasks, by id
        self._replace_s: float | None = None  # if the process must be replaced: when it stops waiting for its tasks
        self._yielding: set[int] = set()  # ids of the running tasks to cancel when the slot must end
        self._deadlines_s: dict[int, float] = {}  # by id of a running coroutine with a timeout: when the timeout ends
        self._ends_s: dict[int, float] = {}  # likewise, but also for threads
        self._interrupted: set[int] = set()  # ids of the running tasks that have blocked the loop after their timeout
        self._begun: set[int] = set()  # ids of the running tasks whose `_call` has begun
        self._cancelled: set[int] = set()  # ids of the running tasks that this slot has cancelled
        self._overdue_s: dict[int, float] = {}  # by id: how long the loop has run since a task's timeout or cancellation
        self._replace_reason = ""
        self._downloader = TaskThreads(1, "download")
        self._downloading = asyncio.Lock()  # otherwise the thread would fill the memory while a task blocks the loop
        self._connector = TaskThreads(1, "connect")  # the tasks may occupy all other threads
        self._alarm_is_set = False
        self._wake = asyncio.Event()
        self._pauses = ReconnectPauses()
        self._disconnected = False
        self._watched_fd: int | None = None  # file descriptor of the connection, while the event loop reads it

    def run(self, item: QueuedTask) -> None:
        main = self.loop.create_task(self._main(item))
        self._note_turns()
        self.slot.status.set_concurrent(True)
        self._run_until(main)
        self._turn_timer.cancel()
        self.slot.status.set_concurrent(False)
        main.result()

    def run_idle(self, timeout_s: float) -> None:
        assert self.slot.channel is not None
        if (fd := self.slot.channel.sock.fileno()) < 0:
            return
        ended = self.loop.create_future()
        timer = self.loop.call_later(timeout_s, ended.cancel)
        self.loop.add_reader(fd, ended.cancel)
        try:
            self._run_until(self.loop.create_task(asyncio.wait([ended])))
        finally:
            timer.cancel()
            self.loop.remove_reader(fd)

    def warn_of_unfinished(self) -> None:
        left = asyncio.all_tasks(self.loop).difference(self.active.values())
        if names := ", ".join(sorted({getattr(task.get_coro(), "__qualname__", "?") for task in left})):
            print(f"{self.slot.settings.slot} {UNFINISHED.format(names)}", file=sys.stderr, flush=True)

    def _run_until(self, main: asyncio.Task[Any]) -> None:
        asyncio.set_event_loop(self.loop)
        while not main.done():
            # These exceptions stop asyncio's loop when an inner asyncio task raises them. The awaiting task gets them, too.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                self.loop.run_until_complete(main)

    def cancel(self, ids: set[int]) -> None:
        for id in ids & self.active.keys():
            self._cancelled.add(id)
            if id in self._begun:  # otherwise asyncio would skip all of `_call`, also its `finally`
                self.active[id].cancel()

    def on_alarm(self) -> None:
        id, _ = context.concurrent_task.get((0, 0))  # the asyncio tasks that a task has created also have its id
        if id in self._deadlines_s and self._deadlines_s[id] <= time.monotonic():
            self._interrupted.add(id)
            interrupt(OutOfTime(), lambda: id in self._deadlines_s and context.concurrent_task.get((0, 0))[0] == id)

    def _set_alarm(self) -> None:
        """Postpone SIGALRM, so that it arrives only while the event loop is blocked and a timeout has ended."""
        if not self._deadlines_s:
            self._clear_alarm()
            return
        self._alarm_is_set = True
        left_s = min(self._deadlines_s.values()) - time.monotonic()
        signal.setitimer(signal.ITIMER_REAL, min(max(left_s, BLOCKED_S), 1e6), BLOCKED_S)

    def _note_turns(self) -> None:
        """Write a heartbeat now and every CHECK_S seconds. If the heartbeats stop, the node knows the loop is blocked."""
        self.slot.status.note_turn(min(self._ends_s.values(), default=math.inf))
        late = {id for id, end_s in self._deadlines_s.items() if end_s < time.monotonic()}
        late.update(id for id in self._cancelled if not self._items[id].yields)
        self._overdue_s = {id: self._overdue_s.get(id, 0.0) + CHECK_S for id in late}
        self._turn_timer = self.loop.call_later(CHECK_S, self._note_turns)

    def _clear_alarm(self) -> None:
        if self._alarm_is_set:
            self._alarm_is_set = False
            signal.setitimer(signal.ITIMER_REAL, 0.0)

    async def _main(self, item: QueuedTask) -> None:
        self._disconnected = False  # if the last call has lost the connection, the slot has a new one now
        self._start(item)
        self._watch()
        try:
            while self.active:
                if self.slot.channel is not None and self.slot.channel.closed:  # a send failed in another thread
                    self._disconnect()
                if self._disconnected:
                    await self._reconnect()
                with self._using_connection():
                    self._start_queued()
                if self.slot.leaving:
                    self.cancel(self._yielding)
                    self._yielding.clear()  # so that the next turn of this loop does not cancel the tasks again
                self._wake.clear()
                self._set_alarm()
                await self._wait()
                self._flush()
                if self._must_end_now():
                    break
        finally:
            self._clear_alarm()
            self._unwatch()
        if self._disconnected:
            raise WireError("the connection to the pool broke")

    def _abandoned(self) -> list[int]:
        return self.threads.abandoned() + self._asyncio_threads.abandoned()

    def _must_end_now(self) -> bool:
        """Decline new tasks if the process must end. If it must be replaced, fail its tasks after FINISH_S; return True."""
        ignoring = {id for id, overdue_s in self._overdue_s.items() if overdue_s > CLEAN_UP_S and id in self._items}
        if self._replace_s is None and (len(self._abandoned()) > MAX_ABANDONED or ignoring):
            self._replace_reason = IGNORED if ignoring else REPLACED
            print(f"{self.slot.settings.slot} replaces its process: {self._replace_reason}", file=sys.stderr, flush=True)
            self.slot.status.set_replaced(not ignoring)
            self.slot.leaving, self._replace_s = True, time.monotonic() + FINISH_S
        if self.slot.leaving:
            with self._using_connection():
                self.slot.decline_tasks()  # each time, because the pool forgets it when the slot reconnects
        if self._replace_s is None or (time.monotonic() < self._replace_s and self._items.keys() - ignoring):
            return False
        for item in self._items.values():
            if item.id in ignoring - self._cancelled:
                self._fail(item, failures.TIMED_OUT, IGNORED)
            else:  # the pool requeues a lost task without using up one of its retries
                self._fail(item, failures.LOST, f"the task's process was replaced: {self._replace_reason}")
        return True

    async def _wait(self) -> None:
        """Wait until a task ends or a message arrives, but no longer than CHECK_S."""
        waker = asyncio.ensure_future(self._wake.wait())
        waiting = {waker, *self.active.values()}
        await asyncio.wait(waiting, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED)
        waker.cancel()

    def _start_queued(self) -> None:
        while self.slot.queue and not self.slot.leaving:
            item = self.slot.queue.popleft()
            running = next(iter(self._items.values()), item).origin
            if (item.origin.helpers, item.origin.folders) != (running.helpers, running.folders):
                modules.check_later_imports()
            if not self.slot.load(item):
                continue
            if self.slot.is_concurrent(item):
                self._start(item)
            else:
                self._clear_alarm()  # a plain function uses the same timer
                self.slot.run_item(item)

    def _start(self, item: QueuedTask) -> None:
        self.active[item.id] = self.loop.create_task(self._call(item, self.slot.functions.get(item.fn)))
        self._items[item.id] = item
        if item.yields:
            self._yielding.add(item.id)

    async def _call(self, item: QueuedTask, function: Callable[..., Any]) -> None:
        slot, limit = self.slot, asyncio.timeout(None)
        context.concurrent_task.set((item.id, item.depth))
        context.concurrent_execution.set(execution := context.TaskExecution())
        culprits.set_task(item.id, 0.0)
        submitted.of_concurrent_task.set(submissions := submitted.TaskSubmissions())
        submitted.of_running_tasks.add(submissions)
        leftovers.of_concurrent_task.set({})
        self._begun.add(item.id)
        try:
            if item.id in self._cancelled:
                raise asyncio.CancelledError
            args, kwargs = await self._arguments(item)
            if traces.KEYWORD in kwargs:
                function = traces.traced(function, kwargs.pop(traces.KEYWORD), item, slot.settings.slot)
            async with limit:
                if item.timeout_s > 0:
                    limit.reschedule(self._begin_timeout(item))
                value = await self._result(item, function, args, kwargs, limit)
                if submissions.problem or submissions.refused or any(submissions.unstored.values()):
                    submissions.returned = True
                    if inspect.iscoroutinefunction(function):  # another coroutine may change the value during the wait
                        value = decode(encode(value, what="result"))
                    await self.loop.run_in_executor(self.threads, submissions.wait)
            slot.add_result(item.id, encode(value, slot.shares, "result"))
        except TransferFailed as error:
            self._fail(item, failures.LOST, str(error))
        except CannotSend as error:
            self._fail(item, failures.UNSENDABLE, str(error))
        except BaseException as error:  # a task's code can raise anything
            execution.has_failed = True
            if item.id in self._cancelled:
                self._report_stopped(item)
            elif limit.expired() or item.id in self._interrupted:
                reason = f"the task ran for longer than its timeout of {item.timeout_s:g} s"
                if item.id in self._interrupted:
                    reason += "; it blocked the other coroutines of its slot; run blocking calls with asyncio.to_thread"
                elif not submissions.returned and item.id in self._abandoned():
                    reason += RUNS_ON
                self._fail(item, failures.TIMED_OUT, reason)
            else:
                self._fail(item, failures.RAISED, describe_error(error), error)
        finally:
            submissions.returned = submissions.abandoned = True
            submitted.of_running_tasks.discard(submissions)
            self.active.pop(item.id, None)
            self._items.pop(item.id, None)
            self._ends_s.pop(item.id, None)
            for ids in (self._yielding, self._interrupted, self._begun, self._cancelled):
                ids.discard(item.id)
            self._wake.set()

    async def _arguments(self, item: QueuedTask) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode a task's arguments. A thread downloads large ones, so that the other tasks go on meanwhile."""

        def read() -> tuple[tuple[Any, ...], dict[str, Any]]:
            return decode_call(item.args, self.slot.shares, self.slot.inputs_of(item))

        if not self.slot.settings.pool and (segments(item.args) or any(segments(data) for _, data in item.inputs)):
            async with self._downloading:
                return await self.loop.run_in_executor(self._downloader, read)
        return read()

    def _begin_timeout(self, item: QueuedTask) -> float:
        """Show the node when the calling task's timeout ends, and return that time."""
        end_s = self._ends_s[item.id] = time.monotonic() + item.timeout_s
        self.slot.status.note_turn(min(self._ends_s.values()))
        culprits.set_task(item.id, end_s)
        return end_s

    async def _result(
        self, item: QueuedTask, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any],
        limit: asyncio.Timeout,
    ) -> Any:  # fmt: skip
        if not inspect.iscoroutinefunction(function):
            return await self.threads.call_task(function, args, kwargs)
        if item.timeout_s > 0:
            self._deadlines_s[item.id] = time.monotonic() + item.timeout_s
            self._set_alarm()
        failed = True
        try:
            value = await culprits.marked_coroutine(function(*args, **kwargs))
            if failed := limit.expired() or item.id in self._interrupted or item.id in self._cancelled:
                raise asyncio.CancelledError  # the task has caught its interruption, so its result may be incomplete
            return value
        finally:
            self._deadlines_s.pop(item.id, None)
            leftovers.undo(leftovers.of_concurrent_task.get(), failed)

    def _fail(self, item: QueuedTask, kind: str, message: str, error: BaseException | None = None) -> None:
        with self._using_connection():
            self.slot.fail(item, kind, message, error)

    def _report_stopped(self, item: QueuedTask) -> None:
        """Return a stopped task, because the pool may still need it. A task that yields is reported as cancelled."""
        known = self.slot.settings
        if item.yields:
            return self._fail(item, failures.CANCELLED, "the task was stopped")
        with self._using_connection():
            self.slot.send(s.ReturnTasks(known.slot, known.incarnation, (item.id,)))

    def _flush(self) -> None:
        if not self._disconnected:
            with self._using_connection():
                self.slot.flush()

    # -- the connection

    @contextlib.contextmanager
    def _using_connection(self) -> Iterator[None]:
        """If the connection breaks within this block, leave the block, and let `_main` connect again."""
        try:
            yield
        except WireError:
            self._disconnect()

    def _watch(self) -> None:
        assert self.slot.channel is not None
        self._watched_fd = self.slot.channel.sock.fileno()
        if self._watched_fd >= 0:
            self.loop.add_reader(self._watched_fd, self._readable)

    def _unwatch(self) -> None:
        if self._watched_fd is not None and self._watched_fd >= 0:
            # Necessary even if the socket is closed: a new socket can get the same file descriptor.
            self.loop.remove_reader(self._watched_fd)
        self._watched_fd = None

    def _readable(self) -> None:
        with self._using_connection():
            self.slot.receive(0.0)
        self._wake.set()

    def _disconnect(self) -> None:
        if not self._disconnected:
            self._disconnected = True
            self._unwatch()
            if self.slot.channel is not None:
                self.slot.channel.close()
            self._wake.set()

    async def _reconnect(self) -> None:
        """Try once to connect to the pool again. The running tasks go on meanwhile."""
        try:
            await self.loop.run_in_executor(self._connector, self.slot.connect)
        except (OSError, WireError, AccessRefused):
            await asyncio.sleep(self._pauses.next_s())
            return
        self._pauses.reset()
        self._disconnected = False
        self._watch()
